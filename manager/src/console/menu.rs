//! The navigation: the menu has an entry for each kind of work, and pages about the same work are its tabs.

use darner_api::users::UserRole;
use maud::{Markup, html};

use super::layout::PageVisit;

/// Path and name of a page, and the role that it needs.
type MenuEntry = (&'static str, &'static str, UserRole);
/// Paths and names of pages. The first one is in the menu.
type MenuTabs = &'static [(&'static str, &'static str)];

/// First the most used pages, then groups.
const MENU: &[(&str, &[MenuEntry])] = &[
    (
        "",
        &[
            ("/", "Overview", UserRole::Viewer),
            ("/nodes", "Nodes", UserRole::Viewer),
            ("/images", "Images", UserRole::Viewer),
            ("/pulls", "Pulls", UserRole::Viewer),
            ("/savings", "Savings", UserRole::Viewer),
            ("/jobs", "Preheating", UserRole::Viewer),
        ],
    ),
    (
        "Configuration",
        &[
            ("/upstreams", "Registries", UserRole::Viewer),
            ("/clusters", "Clusters", UserRole::Viewer),
            ("/settings", "About", UserRole::Viewer),
        ],
    ),
    (
        "Access",
        &[
            ("/account", "Your account", UserRole::Viewer),
            ("/tokens", "Tokens", UserRole::Viewer),
            ("/join-tokens", "Join tokens", UserRole::Admin),
            ("/users", "Users", UserRole::Admin),
            ("/audit", "Audit log", UserRole::Admin),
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
pub(super) fn sidebar(visit: &PageVisit) -> Markup {
    let current = tabs_of(visit).map_or(visit.at, |tabs| tabs[0].0);
    html! {
        nav #menu popover aria-label="Pages" {
            @for (group, pages) in MENU {
                @if !group.is_empty() { p.group { (group) } }
                ul {
                    @for (path, name, role) in *pages {
                        @if visit.has_role(*role) { li { (page_link(path, name, current)) } }
                    }
                }
            }
        }
    }
}

pub(super) fn tabs(visit: &PageVisit) -> Markup {
    html! {
        @if let Some(tabs) = tabs_of(visit) {
            nav.tabs aria-label="Related pages" { @for (path, name) in tabs { (page_link(path, name, visit.at)) } }
        }
    }
}

fn page_link(path: &str, name: &str, current: &str) -> Markup {
    html! { a href=(path) aria-current=[(path == current).then_some("page")] { (name) } }
}
