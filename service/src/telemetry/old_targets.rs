//! Lets a log filter name crates by the paths that they have as modules in released versions.

/// Each old path, and the target that its lines have.
const TARGETS: [(&str, &str); 9] = [
    (
        "darner_service::gossip::join",
        "darner_service_kubernetes::endpoint_slices",
    ),
    ("darner_service::kubernetes", "darner_service_kubernetes"),
    ("darner_service::traces::export", "darner_service_otlp"),
    (
        "darner_mirror::content::downloads::state",
        "darner_mirror_exchange::download",
    ),
    ("darner_mirror::content::store", "darner_mirror_store"),
    ("darner_mirror::http_server", "darner_mirror_http"),
    ("darner_mirror::sources::relay", "darner_mirror::relay"),
    ("darner_mirror::sources::swarm", "darner_mirror_swarm"),
    ("darner_mirror::sources::upstream", "darner_mirror_upstream"),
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
        TARGETS.iter().filter_map(move |(old, target)| {
            let whole = old.starts_with(path).then_some("");
            let below = path.strip_prefix(old).or(whole)?;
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
        assert_eq!(translate("darner_mirror=debug"), "darner_mirror=debug");
    }
}
