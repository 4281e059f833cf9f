//! The navigation: the menu has an entry for each kind of work, and pages about the same work are
//! its tabs.

use maud::{Html, ToHtml, html};

use super::icons::Icon;
use super::layout::PageVisit;

/// Path, name and icon of a page.
type MenuEntry = (&'static str, &'static str, Icon);
/// Paths and names of pages. The first one is in the menu.
type MenuTabs = &'static [(&'static str, &'static str)];

/// First the most used pages, then groups.
const MENU: &[(&str, &[MenuEntry])] = &[
    (
        "",
        &[
            ("/", "Overview", Icon::Swarm),
            ("/nodes", "Nodes", Icon::Node),
            ("/images", "Images", Icon::Image),
            ("/pulls", "Pulls", Icon::Pull),
            ("/savings", "Savings", Icon::Savings),
            ("/jobs", "Preheating", Icon::Preheat),
        ],
    ),
    (
        "Configuration",
        &[
            ("/upstreams", "Registries", Icon::Registry),
            ("/clusters", "Clusters", Icon::Cluster),
            ("/settings", "About", Icon::Info),
        ],
    ),
    (
        "Access",
        &[
            ("/account", "Your account", Icon::Account),
            ("/tokens", "Tokens", Icon::Token),
            ("/join-tokens", "Join tokens", Icon::Join),
            ("/users", "Users", Icon::Users),
            ("/audit", "Audit log", Icon::Log),
        ],
    ),
];

const TABS: [MenuTabs; 2] = [
    &[
        ("/pulls", "Pulls"),
        ("/bypasses", "Bypassed"),
        ("/tasks", "Tasks"),
    ],
    &[
        ("/jobs", "Jobs"),
        ("/pins", "Pins"),
        ("/schedules", "Schedules and webhooks"),
    ],
];

fn tabs_of(visit: &PageVisit) -> Option<MenuTabs> {
    TABS.into_iter()
        .find(|tabs| tabs.iter().any(|(path, _)| *path == visit.at))
}

/// The menu: always there on wide screens, behind its button on phones.
pub(super) fn sidebar(visit: &PageVisit) -> Html {
    let current = tabs_of(visit).map_or(visit.at, |tabs| tabs[0].0);
    html! {
        nav #menu popover aria-label="Pages" {
            @for (group, pages) in MENU {
                @if !group.is_empty() { p.group { (group) } }
                ul {
                    @for (path, name, icon) in *pages {
                        @if super::may_open(visit, path) { li { (page_link(path, html! { (icon) (name) }, current)) } }
                    }
                }
            }
        }
    }
}

pub(super) fn tabs(visit: &PageVisit) -> Html {
    html! {
        @if let Some(tabs) = tabs_of(visit) {
            nav.tabs aria-label="Related pages" { @for (path, name) in tabs { (page_link(path, name, visit.at)) } }
        }
    }
}

fn page_link(path: &str, name: impl ToHtml, current: &str) -> Html {
    html! { a href=(path) aria-current=[(path == current).then_some("page")] { (name) } }
}
