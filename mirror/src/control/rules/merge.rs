//! Merges a node's own settings with the manager's rules. Pure.

use std::time::Duration;

use darner_mirror_upstream::UpstreamSetup;
use darner_proto::id::Role;
use darner_proto::pattern::RegistryPattern;
use darner_proto::rules::{LimitRules, Rules, UpstreamRule};
use darner_service_settings::config::{default_connections, is_given, known_url};
use darner_service_settings::{LimitsSettings, UpstreamSettings};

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
    // An empty text and a limit of zero stand for the default.
    let given = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let time = |ms: Option<u64>, default| ms.map_or(default, Duration::from_millis);
    let connections = match rule.max_connections {
        0 => connections,
        limit => limit as usize,
    };
    let url = given(&rule.url).or_else(|| known_url(&rule.registry))?;
    let defaults = UpstreamSettings::new(rule.registry.clone(), url, connections);
    Some(UpstreamSetup {
        is_unnamed: false,
        is_of_user: false,
        settings: UpstreamSettings {
            mirrors: rule.mirrors.clone(),
            token_service: given(&rule.token_service),
            keep_private_on_node: rule.keep_private_on_node,
            tag_ttl: time(rule.tag_ttl_ms, defaults.tag_ttl),
            tag_stale: rule.tag_stale_ms.map(Duration::from_millis),
            keep_removed: time(rule.keep_removed_ms, defaults.keep_removed),
            ..defaults
        },
        ca: given(&rule.ca).map(Into::into),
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
    use darner_proto::rules::Login;
    use darner_proto::wire;
    use darner_service_settings::config::KNOWN;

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

    fn rule(registry: &str, url: Option<&str>) -> wire::UpstreamRule {
        wire::UpstreamRule {
            registry: registry.to_owned(),
            url: url.unwrap_or_default().to_owned(),
            ..Default::default()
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
        let rules = wire::Rules {
            upstreams: vec![
                rule("own.example", Some("https://other.example")),
                rule("quay.io", Some("https://other.example")),
                wire::UpstreamRule {
                    tag_ttl_ms: Some(0),
                    keep_removed_ms: Some(7000),
                    max_connections: 3,
                    login: login.clone(),
                    keep_private_on_node: true,
                    ..rule("docker.io", None)
                },
                rule("new.example", Some("https://new.example/prefix")),
                rule("nowhere.example", None),
            ],
            ..Default::default()
        };
        let rules = Rules::try_from(rules).unwrap();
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
        assert!(hub.settings.keep_private_on_node);
        assert_eq!(
            one("new.example").settings.url,
            "https://new.example/prefix"
        );
        let new = one("new.example");
        assert_eq!(new.settings.max_connections, 64);
        assert_eq!((new.settings.token_service, new.ca), (None, None));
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
