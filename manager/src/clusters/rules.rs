//! Turns a cluster's document into the rules that nodes receive. Pure.

use darner_api::clusters::{NodeLimits, NodeRules, RegistryRule};
use darner_proto::blocked::Blocked;
use darner_proto::invalid::Invalid;
use darner_proto::pattern::RegistryPattern;
use darner_proto::rules::Rules;
use darner_proto::wire;
use darner_service::pem;
use darner_service_settings::config::known_url;

use super::passwords::RegistryPasswords;

/// Validates `rules` and converts them for nodes.
///
/// # Errors
/// A rule is invalid.
pub(super) fn compile(rules: &NodeRules, passwords: &RegistryPasswords) -> Result<Rules, Invalid> {
    let mut upstreams = Vec::with_capacity(rules.upstreams.len());
    for rule in &rules.upstreams {
        check(rule)?;
        upstreams.push(upstream(rule, passwords));
    }
    let has_user = |registry: &str| {
        let mut rules = rules.upstreams.iter();
        rules.any(|rule| rule.registry == registry && rule.username.is_some())
    };
    if let Some(registry) = passwords.registries().find(|registry| !has_user(registry)) {
        // Any other key may be a password in the wrong place.
        let why = if rules.upstreams.iter().any(|rule| rule.registry == registry) {
            format!("are given for {registry:?}, which has no username")
        } else {
            "have a key that is not the name of a registry in `upstreams`".to_owned()
        };
        return Err(Invalid::new("passwords", why));
    }
    let compiled = Rules::try_from(wire::Rules {
        upstreams,
        limits: Some(limits(&rules.limits)?),
        blocked: rules.blocked.clone(),
    })?;
    // Last, since a mistyped URL also drops the stored password.
    let lacks_password =
        |it: &&RegistryRule| it.username.is_some() && passwords.get(&it.registry).is_none();
    if let Some(RegistryRule { registry, .. }) = rules.upstreams.iter().find(lacks_password) {
        let why = format!(
            "of {registry} has no password: give both, also after a change of the URL or token service"
        );
        return Err(Invalid::new("username", why));
    }
    Ok(compiled)
}

/// The rules that have no effect, each with the reason. Stored rules may have some.
pub(super) fn ineffective(rules: &NodeRules) -> Vec<Invalid> {
    let blocks = rules.blocked.iter();
    let blocks = blocks.filter_map(|text| text.parse::<Blocked>().err());
    let registries = rules.upstreams.iter().filter_map(|rule| {
        let name: RegistryPattern = rule.registry.parse().ok()?;
        name.check_is_used().err()
    });
    blocks.chain(registries).collect()
}

/// `rules` as they are stored in place of `before`: each block once, in its normal form.
///
/// # Errors
/// A rule would have no effect. One that is in `before` stays, so that it hinders no other change.
pub(super) fn normalised(rules: &NodeRules, before: &NodeRules) -> Result<NodeRules, Invalid> {
    let stored = ineffective(before);
    let mut all = ineffective(rules).into_iter();
    if let Some(new) = all.find(|invalid| !stored.contains(invalid)) {
        return Err(new);
    }
    let normal = |text: &String| match text.parse::<Blocked>() {
        Ok(blocked) => blocked.to_string(),
        Err(_) => text.clone(),
    };
    let mut seen = std::collections::HashSet::new();
    let blocked = rules.blocked.iter().map(normal);
    Ok(NodeRules {
        blocked: blocked.filter(|text| seen.insert(text.clone())).collect(),
        ..rules.clone()
    })
}

/// Checks what nodes cannot check, or not as well.
fn check(rule: &RegistryRule) -> Result<(), Invalid> {
    let name: RegistryPattern = rule.registry.parse()?;
    if rule.url.is_none() && known_url(&name).is_none() {
        let why = format!("of {name} is missing: this registry is not built in");
        return Err(Invalid::new("url", why));
    }
    if let Some(pem) = &rule.ca {
        let certificates = pem::certificates(&pem::tidy(pem));
        let authorities = certificates.and_then(|found| pem::authorities(&found));
        authorities.map_err(|why| Invalid::new("ca", format!("of {name} {why}")))?;
    }
    if rule.max_connections == Some(0) {
        return Err(Invalid::new("max_connections", "is 0"));
    }
    Ok(())
}

fn upstream(rule: &RegistryRule, passwords: &RegistryPasswords) -> wire::UpstreamRule {
    let ms = |seconds: u32| u64::from(seconds) * 1000;
    let login = |username: &String| {
        Some(wire::Login {
            username: username.clone(),
            password: passwords.get(&rule.registry)?.reveal().to_owned(),
        })
    };
    wire::UpstreamRule {
        registry: rule.registry.clone(),
        url: rule.url.clone().unwrap_or_default(),
        token_service: rule.token_service.clone().unwrap_or_default(),
        mirrors: rule.mirrors.clone(),
        ca: rule.ca.as_deref().map(pem::tidy).unwrap_or_default(),
        tag_ttl_ms: rule.tag_ttl_seconds.map(ms),
        tag_stale_ms: rule.tag_stale_seconds.map(ms),
        keep_removed_ms: rule.keep_removed_seconds.map(ms),
        max_connections: rule.max_connections.unwrap_or(0),
        login: rule.username.as_ref().and_then(login),
        keep_private_on_node: rule.keep_private_on_node,
    }
}

fn limits(limits: &NodeLimits) -> Result<wire::LimitRules, Invalid> {
    let rate = |what, rate: Option<u64>| match rate {
        Some(0) => Err(Invalid::new(what, "is 0: leave it out for no limit")),
        rate => Ok(rate.unwrap_or(0)),
    };
    Ok(wire::LimitRules {
        upload: rate("upload", limits.upload)?,
        download: rate("download", limits.download)?,
        upstream: rate("upstream", limits.upstream)?,
    })
}

#[cfg(test)]
mod tests {
    use darner_api::clusters::{GivenPasswords, REGISTRY_SETTINGS, SettingValue};
    use serde_json::json;

    use super::*;

    fn registry(change: impl FnOnce(&mut RegistryRule)) -> NodeRules {
        let mut rule = RegistryRule {
            registry: "r.example".into(),
            url: Some("https://r.example".into()),
            ..RegistryRule::default()
        };
        change(&mut rule);
        NodeRules {
            upstreams: vec![rule],
            ..NodeRules::default()
        }
    }

    fn given(json: &str) -> RegistryPasswords {
        serde_json::from_str::<GivenPasswords>(json).unwrap().into()
    }

    #[test]
    fn a_document_compiles_to_node_rules() {
        let mut rules = registry(|rule| {
            rule.tag_ttl_seconds = Some(0);
            rule.username = Some("ann".into());
        });
        rules.limits.upload = Some(5);
        rules.blocked = vec!["docker.io/evil/*".into()];
        let rules = compile(&rules, &given(r#"{"r.example": "secret"}"#)).unwrap();
        assert_eq!(rules.upstreams[0].tag_ttl_ms, Some(0));
        assert_eq!(
            rules.upstreams[0].login.as_ref().unwrap().password,
            "secret"
        );
        assert_eq!(
            (rules.limits.upload, rules.limits.download),
            (Some(5), None)
        );
        assert_eq!(rules.blocked.len(), 1);
        let known = registry(|rule| {
            rule.registry = "docker.io".into();
            rule.url = None;
        });
        assert!(compile(&known, &RegistryPasswords::default()).is_ok());
        let alike = registry(|rule| {
            rule.registry = "*.r.example".into();
            rule.url = None;
        });
        assert!(compile(&alike, &RegistryPasswords::default()).is_ok());
    }

    #[test]
    fn each_setting_has_its_key_in_the_api_and_reaches_the_nodes() {
        let passwords = given(r#"{"r.example": "secret"}"#);
        let for_nodes =
            |rule: serde_json::Value| upstream(&serde_json::from_value(rule).unwrap(), &passwords);
        let plain = for_nodes(json!({ "name": "r.example" }));
        for setting in REGISTRY_SETTINGS {
            let value = match (setting.value)(&mut RegistryRule::default()) {
                SettingValue::Url(_) | SettingValue::Certificates(_) | SettingValue::User(_) => {
                    json!("text")
                }
                SettingValue::Urls(_) => json!(["text"]),
                SettingValue::Seconds(_) => json!("7s"),
                SettingValue::Count(_) => json!(7),
                SettingValue::Switch(_) => json!(true),
            };
            let rule = for_nodes(json!({ "name": "r.example", setting.key(): value }));
            assert_ne!(rule, plain, "{}", setting.key());
        }
    }

    #[test]
    fn invalid_rules_are_named_in_the_error() {
        let refused = |rules: &NodeRules, passwords: &str| {
            compile(rules, &given(passwords)).unwrap_err().to_string()
        };
        let of = |change: fn(&mut RegistryRule)| refused(&registry(change), "{}");
        assert!(of(|rule| rule.url = None).contains("r.example"));
        assert!(of(|rule| rule.ca = Some("none".into())).starts_with("ca"));
        let broken = "-----BEGIN CERTIFICATE-----\naGVsbG8=\n-----END CERTIFICATE-----\n";
        let mut rules = registry(|_| {});
        rules.upstreams[0].ca = Some(broken.into());
        assert!(refused(&rules, "{}").starts_with("ca"));
        assert!(
            of(|rule| rule.username = Some("ann".into())).contains("has no password: give both")
        );
        let mistyped = of(|rule| {
            (rule.url, rule.username) = (Some("htps://r.example".into()), Some("ann".into()))
        });
        assert!(mistyped.starts_with("url"), "{mistyped}");
        assert!(refused(&registry(|_| {}), r#"{"r.example": "a"}"#).contains("r.example"));
        assert!(!refused(&registry(|_| {}), r#"{"canary": "r.example"}"#).contains("canary"));
        assert!(!of(|rule| rule.url = Some("ann:canary@r.example".into())).contains("canary"));
        of(|rule| rule.max_connections = Some(0));
        of(|rule| rule.tag_ttl_seconds = Some(86_401));
        let mut rules = NodeRules::default();
        rules.limits.download = Some(0);
        assert!(refused(&rules, "{}").starts_with("download"));
    }

    #[test]
    fn a_rule_without_effect_is_refused_unless_it_is_stored_already() {
        let blocking = |blocks: &[&str]| NodeRules {
            blocked: blocks.iter().map(|text| (*text).to_owned()).collect(),
            ..NodeRules::default()
        };
        let (none, stored) = (blocking(&[]), blocking(&["r.test/a/"]));
        let rules = blocking(&["r.test/a/", "nginx:RC1", "library/nginx:rc1"]);
        let refused = normalised(&rules, &none).unwrap_err().to_string();
        assert!(refused.starts_with("blocked: \"r.test/a/\""), "{refused}");
        let kept = normalised(&rules, &stored).unwrap();
        assert_eq!(kept.blocked, ["r.test/a/", "docker.io/library/nginx:rc1"]);
        assert_eq!(ineffective(&kept).len(), 1);
        assert_eq!(compile(&kept, &given("{}")).unwrap().blocked.len(), 1);

        let alias = registry(|rule| rule.registry = "index.docker.io".into());
        assert!(normalised(&alias, &none).is_err());
        assert!(normalised(&alias, &alias).is_ok());
    }
}
