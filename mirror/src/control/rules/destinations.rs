//! Where a node sends clients' credentials, so that its log can name each change. Pure.

use darner_mirror_upstream::UpstreamSetup;
use darner_proto::pattern::RegistryPattern;

/// The registries whose credentials go elsewhere with the setups `after`, each with its old and its
/// new destination.
pub(super) fn changes<'a>(
    before: &'a [UpstreamSetup],
    after: &'a [UpstreamSetup],
) -> Vec<(&'a RegistryPattern, String, String)> {
    let mut changes: Vec<(_, _, _)> = Vec::new();
    for setup in after.iter().chain(before) {
        let name = &setup.settings.name;
        let (from, to) = (destination(before, name), destination(after, name));
        if from != to && changes.iter().all(|(known, ..)| *known != name) {
            changes.push((name, from, to));
        }
    }
    changes
}

/// The URL of a registry or pattern, and its token service. Without an entry, credentials go to the
/// host of its name: from this node, or from the client itself.
fn destination(setups: &[UpstreamSetup], name: &RegistryPattern) -> String {
    let all = setups.iter().map(|setup| &setup.settings);
    let single = name.single_registry();
    let covering = all
        .clone()
        .filter(|it| single.as_ref().is_some_and(|name| it.name.covers(name)));
    let entry = all.clone().find(|it| it.name == *name);
    let entry = entry.or_else(|| covering.max_by_key(|it| it.name.specificity()));
    let url = match entry.filter(|it| it.name.single_registry().is_some()) {
        Some(entry) => entry.url.clone(),
        None => format!("https://{name}"),
    };
    match entry.and_then(|it| it.token_service.as_ref()) {
        Some(service) => format!("{url} and {service}"),
        None => url,
    }
}

#[cfg(test)]
mod tests {
    use darner_service_settings::UpstreamSettings;

    use super::*;

    fn entry(name: &str, url: &str, token_service: Option<&str>) -> UpstreamSetup {
        UpstreamSetup::from(&UpstreamSettings {
            token_service: token_service.map(str::to_owned),
            ..UpstreamSettings::new(name.parse().unwrap(), url, 1)
        })
    }

    fn changed(before: &[UpstreamSetup], after: &[UpstreamSetup]) -> Vec<String> {
        let all = changes(before, after).into_iter();
        all.map(|(name, from, to)| format!("{name}: {from} > {to}"))
            .collect()
    }

    #[test]
    fn a_new_url_a_new_token_service_and_their_removal_are_changes() {
        let own = [entry("r.test", "https://r.test", None)];
        let moved = [entry("r.test", "https://new.test", None)];
        assert_eq!(
            changed(&own, &moved),
            ["r.test: https://r.test > https://new.test"]
        );
        assert_eq!(changed(&[], &moved), changed(&own, &moved));
        assert_eq!(
            changed(&moved, &[]),
            ["r.test: https://new.test > https://r.test"]
        );
        let pattern = [entry("*.r.test", "https://*", Some("https://t.test"))];
        assert_eq!(
            changed(&[], &pattern),
            ["*.r.test: https://*.r.test > https://*.r.test and https://t.test"]
        );
        let below = [
            pattern[0].clone(),
            entry("a.r.test", "https://a.r.test", None),
        ];
        assert_eq!(
            changed(&below, &pattern),
            ["a.r.test: https://a.r.test > https://a.r.test and https://t.test"]
        );
    }

    #[test]
    fn a_registry_at_its_own_name_and_its_caches_are_no_change() {
        let mut own = [entry("r.test", "https://r.test", None)];
        own[0].settings.mirrors = vec!["https://cache.test".to_owned()];
        assert!(changed(&[], &own).is_empty());
    }
}
