//! Settings that the manager distributes to the nodes of a cluster: the parsed form of
//! `rules.proto`.
//!
//! A node's own settings take precedence.

use std::ops::Deref;
use std::time::Duration;

use url::Url;

use crate::blocked::Blocked;
use crate::invalid::Invalid;
use crate::pattern::RegistryPattern;
use crate::wire;
pub use crate::wire::Login;

/// A limit because the whole list is sent to every node on every change.
pub const MAX_UPSTREAMS: usize = 64;
/// A client waits while each mirror is tried before the registry.
pub const MAX_MIRRORS: usize = 4;
/// A limit for the same reason as [`MAX_UPSTREAMS`].
pub const MAX_BLOCKED: usize = 1024;
const MAX_URL: usize = 2048;
/// PEM certificates of one registry; a chain with long keys takes some 8 KiB.
pub const MAX_CA: usize = 16 << 10;
/// The longest user name or password. Some registries use tokens of several KiB as passwords.
const MAX_LOGIN: usize = 4096;
pub const MAX_CONNECTIONS: u32 = 1024;
/// The highest `tag_ttl` in a rule.
const MAX_TAG_TTL: Duration = Duration::from_secs(24 * 60 * 60);
/// The highest `keep_removed` and `tag_stale`: a year.
pub const MAX_KEEP_REMOVED: Duration = Duration::from_secs(366 * 24 * 60 * 60);

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rules {
    /// Without duplicates.
    pub upstreams: Vec<UpstreamRule>,
    pub limits: LimitRules,
    pub blocked: Vec<Blocked>,
}

/// Settings of one registry, or of all registries that match a pattern: a message that has been
/// checked.
///
/// Its options are the message's fields, read through `Deref`. So a new option needs a line here
/// only if it has limits. URLs have no trailing slash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpstreamRule {
    pub registry: RegistryPattern,
    message: wire::UpstreamRule,
}

impl Deref for UpstreamRule {
    type Target = wire::UpstreamRule;

    fn deref(&self) -> &wire::UpstreamRule {
        &self.message
    }
}

/// Bandwidth limits of one node in bytes per second; `None` for no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LimitRules {
    /// To other nodes.
    pub upload: Option<u64>,
    /// From registries and other nodes.
    pub download: Option<u64>,
    /// From registries.
    pub upstream: Option<u64>,
}

impl Rules {
    /// A copy for nodes that may not read credentials.
    #[must_use]
    pub fn without_logins(&self) -> Self {
        let mut rules = self.clone();
        for rule in &mut rules.upstreams {
            rule.message.login = None;
        }
        rules
    }
}

impl From<&Rules> for wire::Rules {
    fn from(rules: &Rules) -> Self {
        Self {
            upstreams: rules
                .upstreams
                .iter()
                .map(|rule| rule.message.clone())
                .collect(),
            limits: Some(wire::LimitRules {
                upload: rules.limits.upload.unwrap_or(0),
                download: rules.limits.download.unwrap_or(0),
                upstream: rules.limits.upstream.unwrap_or(0),
            }),
            blocked: rules.blocked.iter().map(ToString::to_string).collect(),
        }
    }
}

impl TryFrom<wire::Rules> for Rules {
    type Error = Invalid;

    fn try_from(rules: wire::Rules) -> Result<Self, Invalid> {
        check_count("upstreams", rules.upstreams.len(), MAX_UPSTREAMS)?;
        check_count("blocked", rules.blocked.len(), MAX_BLOCKED)?;
        let upstreams = rules.upstreams.into_iter().map(UpstreamRule::try_from);
        let upstreams: Vec<_> = upstreams.collect::<Result<_, _>>()?;
        for (at, rule) in upstreams.iter().enumerate() {
            if upstreams[..at]
                .iter()
                .any(|other| other.registry == rule.registry)
            {
                let why = format!("{} is there twice", rule.registry.as_str());
                return Err(Invalid::new("upstreams", why));
            }
        }
        let limits = rules.limits.unwrap_or_default();
        let limit = |rate: u64| (rate > 0).then_some(rate);
        // Stored rules may have blocks that match nothing. These must not cost a node its other
        // rules.
        let blocked = rules.blocked.iter().filter_map(|text| text.parse().ok());
        Ok(Self {
            upstreams,
            limits: LimitRules {
                upload: limit(limits.upload),
                download: limit(limits.download),
                upstream: limit(limits.upstream),
            },
            blocked: blocked.collect(),
        })
    }
}

impl TryFrom<wire::UpstreamRule> for UpstreamRule {
    type Error = Invalid;

    fn try_from(mut rule: wire::UpstreamRule) -> Result<Self, Invalid> {
        check_count("mirrors", rule.mirrors.len(), MAX_MIRRORS)?;
        check_count(
            "connections",
            rule.max_connections as usize,
            MAX_CONNECTIONS as usize,
        )?;
        let registry: RegistryPattern = rule.registry.parse()?;
        if registry.single_registry().is_none() && !(rule.url.is_empty() && rule.mirrors.is_empty())
        {
            let why = format!("of {registry} means nothing: each is at https:// and its own name");
            return Err(Invalid::new("url", why));
        }
        if registry.matches_all() && (rule.login.is_some() || !rule.token_service.is_empty()) {
            let why = "for every registry would be sent to any host that a client names";
            return Err(Invalid::new("username or token_service", why));
        }
        rule.registry = registry.as_str().to_owned();
        for (what, url) in [
            ("url", &mut rule.url),
            ("token_service", &mut rule.token_service),
        ] {
            if !url.is_empty() {
                *url = registry_url(what, url)?;
            }
        }
        for url in &mut rule.mirrors {
            *url = registry_url("mirrors", url)?;
        }
        check_authorities(&rule.ca)?;
        check_time("tag_ttl", rule.tag_ttl_ms, MAX_TAG_TTL)?;
        check_time("tag_stale", rule.tag_stale_ms, MAX_KEEP_REMOVED)?;
        check_time("keep_removed", rule.keep_removed_ms, MAX_KEEP_REMOVED)?;
        rule.login.iter().try_for_each(check_login)?;
        Ok(Self {
            registry,
            message: rule,
        })
    }
}

fn check_login(Login { username, password }: &Login) -> Result<(), Invalid> {
    if username.is_empty() || username.len() > MAX_LOGIN || username.contains(':') {
        let why = "is empty, has a colon (which ends a user's name) or is too long";
        return Err(Invalid::new("username", why));
    }
    if password.is_empty() || password.len() > MAX_LOGIN {
        return Err(Invalid::new("password", "is empty or too long"));
    }
    Ok(())
}

/// Checks a URL of `http` or `https` with a host and optionally a port and a path. Returns it
/// without a trailing slash.
fn registry_url(what: &'static str, text: &str) -> Result<String, Invalid> {
    let bad = |why: &str| {
        Err(Invalid::new(
            what,
            format!("{:?} {why}", crate::file::without_secrets(text)),
        ))
    };
    let Ok(url) = Url::parse(text) else {
        return bad("is not a URL such as https://registry.example");
    };
    if text.len() > MAX_URL || !matches!(url.scheme(), "http" | "https") || !url.has_host() {
        return bad("is not a URL such as https://registry.example");
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err(Invalid::new(what, "has a user or a password in it"));
    }
    if url.query().is_some() || url.fragment().is_some() {
        return bad("has a query or a fragment, which means nothing here");
    }
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

fn check_authorities(pem: &str) -> Result<(), Invalid> {
    let fits = pem.len() <= MAX_CA && pem.contains("-----BEGIN CERTIFICATE-----");
    if !pem.is_empty() && !fits {
        let why = "is no certificate in PEM form, or longer than 16 KiB";
        return Err(Invalid::new("ca", why));
    }
    Ok(())
}

fn check_time(what: &'static str, ms: Option<u64>, max: Duration) -> Result<(), Invalid> {
    if ms.is_some_and(|ms| Duration::from_millis(ms) > max) {
        let hours = max.as_secs() / 3600;
        return Err(Invalid::new(what, format!("is more than {hours} hours")));
    }
    Ok(())
}

fn check_count(what: &'static str, count: usize, max: usize) -> Result<(), Invalid> {
    if count <= max {
        Ok(())
    } else {
        Err(Invalid::new(what, format!("are {count}, more than {max}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules() -> Rules {
        let rule = wire::UpstreamRule {
            registry: "registry.example:5000".to_owned(),
            url: "https://registry.example/prefix/".to_owned(),
            token_service: "https://auth.example".to_owned(),
            mirrors: vec!["https://near.example".to_owned()],
            ca: "-----BEGIN CERTIFICATE-----".to_owned(),
            tag_ttl_ms: Some(0),
            tag_stale_ms: None,
            keep_removed_ms: Some(MAX_KEEP_REMOVED.as_secs() * 1000),
            max_connections: 3,
            login: Some(Login {
                username: "ann".to_owned(),
                password: "canary".to_owned(),
            }),
            keep_private_on_node: true,
        };
        Rules {
            upstreams: vec![rule.try_into().unwrap()],
            limits: LimitRules {
                upload: Some(7),
                ..LimitRules::default()
            },
            blocked: vec!["docker.io/evil/*".parse().unwrap()],
        }
    }

    #[test]
    fn rules_survive_the_wire_and_hide_passwords() {
        let wire = wire::Rules::from(&rules());
        assert!(!format!("{wire:?}").contains("canary"));
        assert_eq!(Rules::try_from(wire).unwrap(), rules());
        assert!(!format!("{:?}", rules()).contains("canary"));
        let without = rules().without_logins();
        assert_eq!(without.upstreams[0].login, None);
        assert_eq!(without.upstreams[0].url, "https://registry.example/prefix");
    }

    #[test]
    fn blocks_of_earlier_versions_are_normalised_or_skipped() {
        let mut wire = wire::Rules::from(&rules());
        wire.blocked = vec!["https://r.test/a".to_owned(), "library/nginx".to_owned()];
        let wire = wire::Rules::from(&Rules::try_from(wire).unwrap());
        assert_eq!(wire.blocked, ["docker.io/library/nginx"]);
        assert_eq!(wire.upstreams.len(), 1);
    }

    #[test]
    fn invalid_rules_are_refused() {
        let refused = |change: fn(&mut wire::Rules)| {
            let mut wire = wire::Rules::from(&rules());
            change(&mut wire);
            Rules::try_from(wire).unwrap_err().to_string()
        };
        let twice = refused(|rules| rules.upstreams.push(rules.upstreams[0].clone()));
        assert!(twice.contains("twice"), "{twice}");
        let url = refused(|rules| rules.upstreams[0].url = "https://u:canary@h".to_owned());
        assert!(url.contains("password") && !url.contains("canary"), "{url}");
        refused(|rules| rules.upstreams[0].url = "ftp://h".to_owned());
        refused(|rules| rules.upstreams[0].url = "https://h/?a=b".to_owned());
        refused(|rules| rules.upstreams[0].registry = "A B".to_owned());
        let url = refused(|rules| rules.upstreams[0].registry = "*.r.example".to_owned());
        assert!(url.contains("its own name"), "{url}");
        let login = refused(|rules| {
            let rule = &mut rules.upstreams[0];
            rule.registry = "*".to_owned();
            rule.url.clear();
            rule.mirrors.clear();
        });
        assert!(login.contains("any host"), "{login}");
        refused(|rules| rules.upstreams[0].ca = "none".to_owned());
        refused(|rules| rules.upstreams[0].tag_ttl_ms = Some(u64::MAX));
        refused(|rules| rules.upstreams[0].keep_removed_ms = Some(u64::MAX));
        refused(|rules| rules.upstreams[0].max_connections = 5000);
        refused(|rules| rules.upstreams[0].mirrors = vec!["http://a".to_owned(); 5]);
        refused(|rules| rules.upstreams[0].login.as_mut().unwrap().username = "a:b".to_owned());
        refused(|rules| rules.upstreams[0].login.as_mut().unwrap().password = String::new());
        refused(|rules| rules.blocked = vec!["a/b".to_owned(); 2000]);
    }
}
