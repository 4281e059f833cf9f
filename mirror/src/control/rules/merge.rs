//! Merges a node's own settings with the manager's rules.

use darner_proto::id::Role;
use darner_proto::pattern::RegistryPattern;
use darner_proto::rules::{LimitRules, Rules, UpstreamRule};
use darner_service::config::{default_connections, is_given, known_url};
use darner_service::settings::{LimitsSettings, UpstreamSettings};

use crate::sources::upstream::UpstreamSetup;

/// The registries in the order of precedence: those in the node's settings, those in the rules, and
/// the built-in ones.
pub(super) fn setups(own: &[UpstreamSettings], role: Role, rules: &Rules) -> Vec<UpstreamSetup> {
    let all = own.iter();
    let (given, known): (Vec<_>, Vec<_>) = all.partition(|upstream| is_given(upstream, role));
    let is_own = |name: &RegistryPattern| given.iter().any(|own| own.name == *name);
    let of_rules = rules.upstreams.iter();
    let of_rules = of_rules.filter(|rule| !is_own(&rule.registry));
    let of_rules = of_rules.filter_map(|rule| setup(rule, default_connections(role)));
    let is_ruled =
        |name: &RegistryPattern| rules.upstreams.iter().any(|rule| rule.registry == *name);
    let known = known.iter().filter(|known| !is_ruled(&known.name));
    let given = given.iter().copied().map(UpstreamSetup::from);
    let known = known.copied().map(UpstreamSetup::from);
    given.chain(of_rules).chain(known).collect()
}

/// `None` for a registry without a URL.
fn setup(rule: &UpstreamRule, connections: usize) -> Option<UpstreamSetup> {
    let known = known_url(&rule.registry).map(str::to_owned);
    let url = rule.url.clone().or(known)?;
    let mut settings = UpstreamSettings::new(rule.registry.clone(), url, connections);
    settings.mirrors.clone_from(&rule.mirrors);
    settings.token_service.clone_from(&rule.token_service);
    settings.seeds_see_passwords = rule.seeds_see_passwords;
    settings.tag_ttl = rule.tag_ttl.unwrap_or(settings.tag_ttl);
    settings.tag_stale = rule.tag_stale.unwrap_or(settings.tag_stale);
    settings.keep_removed = rule.keep_removed.unwrap_or(settings.keep_removed);
    if let Some(most) = rule.max_connections {
        settings.max_connections = usize::try_from(most).unwrap_or(connections);
    }
    Some(UpstreamSetup {
        settings,
        ca: rule.ca.as_deref().map(Into::into),
        login: rule.login.clone(),
    })
}

/// The node's own limits take precedence over the rules.
pub(super) fn limits(own: &LimitsSettings, rules: &LimitRules) -> LimitsSettings {
    LimitsSettings {
        upload: own.upload.or(rules.upload),
        download: own.download.or(rules.download),
        upstream: own.upstream.or(rules.upstream),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use darner_proto::rules::Login;
    use darner_service::config::KNOWN;

    use super::*;

    fn settings(given: &[(&str, &str)]) -> Vec<UpstreamSettings> {
        let connections = default_connections(Role::Mirror);
        let upstream = |(name, url): &(&str, &str)| {
            UpstreamSettings::new(name.parse().unwrap(), *url, connections)
        };
        let known = KNOWN
            .iter()
            .filter(|(name, _)| given.iter().all(|(own, _)| own != name));
        given.iter().chain(known).map(upstream).collect()
    }

    fn rule(registry: &str, url: Option<&str>) -> UpstreamRule {
        UpstreamRule {
            registry: registry.parse().unwrap(),
            url: url.map(str::to_owned),
            token_service: None,
            mirrors: Vec::new(),
            ca: None,
            tag_ttl: None,
            tag_stale: None,
            keep_removed: None,
            max_connections: None,
            login: None,
            seeds_see_passwords: false,
        }
    }

    fn found<'a>(setups: &'a [UpstreamSetup], name: &str) -> Vec<&'a UpstreamSetup> {
        let named = |setup: &&UpstreamSetup| setup.settings.name.as_str() == name;
        setups.iter().filter(named).collect()
    }

    #[test]
    fn node_settings_override_rules_and_rules_override_built_ins() {
        let own = [
            ("own.example", "https://own.example"),
            ("quay.io", "https://here.example"),
        ];
        let login = Some(Login {
            username: "a".into(),
            password: "b".into(),
        });
        let rules = Rules {
            upstreams: vec![
                rule("own.example", Some("https://other.example")),
                rule("quay.io", Some("https://other.example")),
                UpstreamRule {
                    tag_ttl: Some(Duration::ZERO),
                    keep_removed: Some(Duration::from_secs(7)),
                    max_connections: Some(3),
                    login: login.clone(),
                    seeds_see_passwords: true,
                    ..rule("docker.io", None)
                },
                rule("new.example", Some("https://new.example/prefix")),
                rule("nowhere.example", None),
            ],
            ..Rules::default()
        };
        let setups = setups(&settings(&own), Role::Mirror, &rules);
        let one = |name: &str| match &found(&setups, name)[..] {
            [setup] => (*setup).clone(),
            other => panic!("{name}: {other:?}"),
        };
        assert_eq!(one("own.example").settings.url, "https://own.example");
        assert_eq!(one("quay.io").settings.url, "https://here.example");
        let hub = one("docker.io");
        assert_eq!(hub.settings.url, "https://registry-1.docker.io");
        assert_eq!(hub.settings.tag_ttl, Duration::ZERO);
        assert_eq!(hub.settings.keep_removed, Duration::from_secs(7));
        assert!(hub.settings.public_registry);
        assert_eq!((hub.settings.max_connections, hub.login), (3, login));
        assert!(hub.settings.seeds_see_passwords);
        assert_eq!(
            one("new.example").settings.url,
            "https://new.example/prefix"
        );
        assert_eq!(one("ghcr.io").settings.url, "https://ghcr.io");
        assert!(found(&setups, "nowhere.example").is_empty());
    }

    #[test]
    fn node_limits_override_rules() {
        let own = LimitsSettings {
            upload: Some(1),
            ..LimitsSettings::default()
        };
        let rules = LimitRules {
            upload: Some(5),
            upstream: Some(7),
            download: None,
        };
        let both = limits(&own, &rules);
        assert_eq!(
            (both.upload, both.download, both.upstream),
            (Some(1), None, Some(7))
        );
    }
}
