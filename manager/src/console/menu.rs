//! The navigation: the menu has an entry for each kind of work, and pages about the same work are its tabs.

use darner_api::users::UserRole;
use maud::{Markup, Render, html};

use super::icons::Icon;
use super::layout::PageVisit;

/// Path, name and icon of a page, and the role that it needs.
type MenuEntry = (&'static str, &'static str, Icon, UserRole);
/// Paths and names of pages. The first one is in the menu.
type MenuTabs = &'static [(&'static str, &'static str)];

/// First the most used pages, then groups.
const MENU: &[(&str, &[MenuEntry])] = &[
    (
        "",
        &[
            ("/", "Overview", Icon::Swarm, UserRole::Viewer),
            ("/nodes", "Nodes", Icon::Node, UserRole::Viewer),
            ("/images", "Images", Icon::Image, UserRole::Viewer),
            ("/pulls", "Pulls", Icon::Pull, UserRole::Viewer),
            ("/savings", "Savings", Icon::Savings, UserRole::Viewer),
            ("/jobs", "Preheating", Icon::Preheat, UserRole::Viewer),
        ],
    ),
    (
        "Configuration",
        &[
            ("/upstreams", "Registries", Icon::Registry, UserRole::Viewer),
            ("/clusters", "Clusters", Icon::Cluster, UserRole::Viewer),
            ("/settings", "About", Icon::Info, UserRole::Viewer),
        ],
    ),
    (
        "Access",
        &[
            ("/account", "Your account", Icon::Account, UserRole::Viewer),
            ("/tokens", "Tokens", Icon::Token, UserRole::Viewer),
            ("/join-tokens", "Join tokens", Icon::Join, UserRole::Admin),
            ("/users", "Users", Icon::Users, UserRole::Admin),
            ("/audit", "Audit log", Icon::Log, UserRole::Admin),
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
                    @for (path, name, icon, role) in *pages {
                        @if visit.has_role(*role) { li { (page_link(path, html! { (icon) (name) }, current)) } }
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

fn page_link(path: &str, name: impl Render, current: &str) -> Markup {
    html! { a href=(path) aria-current=[(path == current).then_some("page")] { (name) } }
}
