//! Line icons on a grid of 24 units. Each stands beside its name, so screen readers skip it.

use maud::{Output, ToHtml, html};

#[derive(Debug, Clone, Copy)]
pub(super) enum Icon {
    Swarm,
    Node,
    Image,
    Pull,
    Savings,
    Preheat,
    Registry,
    Cluster,
    Info,
    Account,
    Token,
    Join,
    Users,
    Log,
    Seed,
    Arrow,
    Search,
    Check,
    Alert,
}

impl Icon {
    fn path(self) -> &'static str {
        match self {
            Self::Swarm => {
                "M9.5 5.5a2.5 2.5 0 1 0 5 0a2.5 2.5 0 1 0-5 0M2.5 18a2.5 2.5 0 1 0 5 0a2.5 2.5 0 1 0-5 0M16.5 18a2.5 2.5 0 1 0 5 0a2.5 2.5 0 1 0-5 0M10.5 8l-4 7.5M13.5 8l4 7.5M8 18h8"
            }
            Self::Node => "M4 4.5h16v6H4zM4 13.5h16v6H4zM7.5 7.5h1M7.5 16.5h1",
            Self::Image => "M12 3l8 4.5v9L12 21l-8-4.5v-9zM4 7.5l8 4.5 8-4.5M12 12v9",
            Self::Pull => "M12 4v11M7.5 10.5L12 15l4.5-4.5M4.5 16v4h15v-4",
            Self::Savings => "M4 20h16M6.5 16.5v-3M12 16.5V9M17.5 16.5v-12",
            Self::Preheat => {
                "M12 3c0 4.5 6 6.5 6 12a6 6 0 0 1-12 0c0-2 .8-3.5 2-5l2 2.5c1.5-3-.5-6 2-9.5z"
            }
            Self::Registry => {
                "M5 6a7 2.8 0 1 0 14 0A7 2.8 0 1 0 5 6v12a7 2.8 0 0 0 14 0V6M5 12a7 2.8 0 0 0 14 0"
            }
            Self::Cluster => "M4 4h6v6H4zM14 4h6v6h-6zM4 14h6v6H4zM14 14h6v6h-6z",
            Self::Info => "M3 12a9 9 0 1 0 18 0a9 9 0 1 0-18 0M12 11v5.5M12 7.5v.3",
            Self::Account => {
                "M8.5 7.5a3.5 3.5 0 1 0 7 0a3.5 3.5 0 1 0-7 0M5 20c.5-7.5 13.5-7.5 14 0"
            }
            Self::Token => "M3 12a3.5 3.5 0 1 0 7 0a3.5 3.5 0 1 0-7 0M10 12h11v4M16.5 12v3",
            Self::Join => "M4.5 4.5h15v15h-15zM12 8.5v7M8.5 12h7",
            Self::Users => {
                "M6 8a3 3 0 1 0 6 0a3 3 0 1 0-6 0M3 19c.5-6.5 11.5-6.5 12 0M15.5 5a3 3 0 0 1 0 6M17.5 14.5q3 1 3.5 4.5"
            }
            Self::Log => "M5.5 3.5h13v17h-13zM9 8h6M9 12h6M9 16h3",
            Self::Seed => {
                "M12 21v-9c0-5 3-7.5 8-7.5 0 5-3 7.5-8 7.5M12 15.5c-5 0-7.5-2.5-7.5-7 5 0 7.5 2.5 7.5 7"
            }
            Self::Arrow => "M4 12h16M16 8l4 4-4 4",
            Self::Search => "M4 10.5a6.5 6.5 0 1 0 13 0a6.5 6.5 0 1 0-13 0M15.5 15.5L20 20",
            Self::Check => "M3 12a9 9 0 1 0 18 0a9 9 0 1 0-18 0M8 12.5l3 3 5-6.5",
            Self::Alert => "M12 3.5l9.5 16.5h-19zM12 10v4M12 17v.2",
        }
    }
}

impl ToHtml for Icon {
    fn append_html_to(&self, output: &mut Output) {
        output.push(html! {
            svg.icon viewBox="0 0 24 24" aria-hidden="true" { path d=(self.path()) {} }
        });
    }
}
