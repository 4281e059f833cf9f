//! Lets a log filter name crates by the paths that they have as modules in released versions.

/// For each crate its old modules, and what follows the crate's name in the target that their lines have.
const TARGETS: [(&str, &[(&str, &str)]); 2] = [
    (
        "darner_service",
        &[
            ("gossip::join", "_kubernetes::endpoint_slices"),
            ("kubernetes", "_kubernetes"),
            ("traces::export", "_otlp"),
        ],
    ),
    (
        "darner_mirror",
        &[
            ("content::access", "_resolve::access"),
            ("content::bases", "_relay::bases"),
            ("content::blocked", "_resolve::blocked"),
            ("content::downloads", "_download"),
            ("content::downloads::relayed", "_relay::source"),
            ("content::downloads::state", "_exchange::download"),
            ("content::holdings", "::control::holdings"),
            ("content::imports", "_imports"),
            ("content::names", "_resolve::names"),
            ("content::patches", "_relay::patches"),
            ("content::removal", "::control::removal"),
            ("content::repair", "_content::repair"),
            ("content::runtime", "::runtime"),
            ("content::service", "_content"),
            ("content::service::files", "_files::service"),
            ("content::service::relay", "_relay::service"),
            ("content::sharing", "_download::sharing"),
            ("content::store", "_store"),
            ("frontends::accounting", "_frontend::layers"),
            ("frontends::files", "_files"),
            ("frontends::imports", "_imports::routes"),
            ("frontends::models", "_models"),
            ("frontends::peers", "_peers"),
            ("frontends::proxy", "_files::proxy"),
            ("frontends::records", "_frontend::operator"),
            ("frontends::registry", "_registry"),
            ("frontends::respond", "_frontend::respond"),
            ("http_server", "_http"),
            ("relay", "_relay::client"),
            ("sources::relay", "_relay::client"),
            ("sources::swarm", "_swarm"),
            ("sources::upstream", "_upstream"),
        ],
    ),
];

/// Adds a directive for each target that the filter names by its old path.
pub(super) fn translate(filter: &str) -> String {
    let mut given: Vec<(&str, &str)> = filter
        .split(',')
        .filter(|directive| directive.contains("::"))
        .filter(|directive| !directive.contains('['))
        .map(|directive| directive.split_once('=').unwrap_or((directive, "trace")))
        .collect();
    // The last directive for a target wins, so that must come from the longest path.
    given.sort_by_key(|(path, _)| path.len());
    let added = given.into_iter().flat_map(|(path, level)| {
        let moves = TARGETS.iter().flat_map(|(name, modules)| {
            modules
                .iter()
                .map(move |(old, new)| (format!("{name}::{old}"), format!("{name}{new}")))
        });
        moves.filter_map(move |(old, target)| {
            let whole = old.starts_with(path).then_some("");
            let below = path.strip_prefix(&old).or(whole)?;
            Some(format!("{target}{below}={level},"))
        })
    });
    added.collect::<String>() + filter
}

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    use super::*;

    #[test]
    fn a_filter_of_an_earlier_version_selects_the_same_lines() {
        let filter = "info,darner_mirror::sources::swarm=warn,darner_mirror::sources=debug,\
                      darner_mirror::content::store::scrub";
        let filter: Targets = translate(filter).parse().unwrap();
        let shows_debug = |target| filter.would_enable(target, &Level::DEBUG);
        assert!(shows_debug("darner_mirror_upstream::token"));
        assert!(shows_debug("darner_mirror_store::scrub"));
        assert!(!shows_debug("darner_mirror_swarm::link"));
        assert!(!shows_debug("darner_mirror_store::ledger"));
        let filter: Targets = translate("info,darner_mirror::content=debug")
            .parse()
            .unwrap();
        assert!(filter.would_enable("darner_mirror_download::read", &Level::DEBUG));
        assert!(!filter.would_enable("darner_mirror_registry::serve", &Level::DEBUG));
        assert_eq!(translate("darner_mirror=debug"), "darner_mirror=debug");
    }
}
