//! Changes that cannot be undone. They happen only after the user has confirmed them on a page of
//! its own, which works without scripts.

use axum::extract::Request;
use axum::response::Response;
use maud::{Html, html};

use super::gate::SubmittedForm;
use super::layout::{ConsolePage, PageVisit};

/// The field with the name of what the change is about.
const WHAT: &str = "what";
const CONFIRMED: &str = "confirmed";

/// A change that is confirmed first.
#[derive(Debug)]
struct ConfirmedAction {
    /// The route of its form.
    path: &'static str,
    /// What the button does; `{}` stands for the name of the object.
    title: &'static str,
    /// The consequences, shown on the confirmation page.
    result: &'static str,
}

const CONFIRMED_ACTIONS: &[ConfirmedAction] = &[
    ConfirmedAction {
        path: "/users/{name}/remove",
        title: "Remove the account {}",
        result: "Its sessions and tokens end at once. The pins, schedules and webhooks that it has created go on.",
    },
    ConfirmedAction {
        path: "/tokens/{id}/revoke",
        title: "Revoke the token {}",
        result: "Programs that use it are refused at once.",
    },
    ConfirmedAction {
        path: "/join-tokens/{id}/revoke",
        title: "Revoke the join token {}",
        result: "No process can join the cluster with it any more. Those that have joined stay.",
    },
    ConfirmedAction {
        path: "/revocations",
        title: "Revoke the certificates of {}",
        result: "Every process refuses the node within a minute. It can join again with a join token that is created afterwards.",
    },
    ConfirmedAction {
        path: "/images/{digest}/remove",
        title: "Remove the image {} from every node",
        result: "Each node removes the image and the layers that no other image needs, at once or when it returns. The next pull reads the image from the registry again. If a pin has the image, remove that pin first, or nodes load the image again at once.",
    },
    ConfirmedAction {
        path: "/pins/{name}/remove",
        title: "Remove the pin {}",
        result: "Nodes may evict its images, and new nodes no longer load them.",
    },
    ConfirmedAction {
        path: "/schedules/{name}/remove",
        title: "Remove the schedule {}",
        result: "It starts no further jobs. The jobs that it has started stay.",
    },
    ConfirmedAction {
        path: "/webhooks/{name}/remove",
        title: "Remove the webhook {}",
        result: "The registry's notifications are refused from now on.",
    },
    ConfirmedAction {
        path: "/clusters/{name}/registries/remove",
        title: "Remove the settings of the registry {}",
        result: "Nodes use it as their own settings say.",
    },
    ConfirmedAction {
        path: "/clusters/{name}/remove",
        title: "Remove the settings of the cluster {}",
        result: "Its nodes belong to the next cluster that they match. The default cluster stays, without settings.",
    },
];

/// The button for a change that is confirmed first. `what` names the object.
pub(super) fn confirm_button(visit: &PageVisit, action: &str, button: &str, what: &str) -> Html {
    confirm_button_with(visit, action, button, what, &html! {})
}

/// A confirmation button with extra form fields.
pub(super) fn confirm_button_with(
    visit: &PageVisit,
    action: &str,
    button: &str,
    what: &str,
    fields: &Html,
) -> Html {
    html! {
        form method="post" action=(action) {
            (visit.csrf())
            input type="hidden" name=(WHAT) value=(what);
            (fields)
            button.danger aria-label={ (button) " " (what) } { (button) }
        }
    }
}

/// The page that asks whether to do what `request` is for; `None` if it is confirmed or harmless.
pub(super) fn confirmation_page(path: &str, request: &Request) -> Option<Response> {
    let danger = CONFIRMED_ACTIONS
        .iter()
        .find(|danger| danger.path == path)?;
    let submitted: &SubmittedForm = request.extensions().get()?;
    if submitted.sent(CONFIRMED).is_some() {
        return None;
    }
    let visit: &PageVisit = request.extensions().get()?;
    let what = ["what", "id"].map(|name| submitted.get(name));
    let what = what.into_iter().find(|what| !what.is_empty());
    let title = danger.title.replace("{}", what.unwrap_or_default());
    Some(visit.page(&ConsolePage {
        title: format!("{title}?"),
        main: html! {
            p { (danger.result) }
            form.row method="post" action=(request.uri().path()) {
                @for (name, value) in submitted.all() { input type="hidden" name=(name) value=(value); }
                input type="hidden" name=(CONFIRMED) value="yes";
                button.danger { (title) }
                a.button.quiet href=(visit.at) { "Cancel" }
            }
        },
        ..ConsolePage::default()
    }))
}
