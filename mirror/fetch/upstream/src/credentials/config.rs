//! Docker's `config.json`, Kubernetes' `.dockerconfigjson` and the older `.dockercfg`: which entry
//! is a registry's. Pure.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use darner_service::secret::Secret;
use serde::Deserialize;

use super::RegistryCredential;

const HTTPS_PORT: &str = ":443";
/// With `=` at the end or without, as Kubernetes reads it.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// A parsed file. It has no `Debug`, so that secrets cannot be logged.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct DockerConfig {
    auths: BTreeMap<String, Auth>,
    cred_helpers: BTreeMap<String, String>,
    creds_store: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Auth {
    auth: String,
    username: String,
    password: String,
    identitytoken: String,
    registrytoken: String,
}

/// What a file says of a registry.
#[derive(Debug)]
pub(super) enum DockerConfigEntry {
    Login(RegistryCredential),
    /// The name of the credential helper to run.
    Helper(String),
}

impl DockerConfig {
    /// The error quotes nothing of the file.
    pub(super) fn parse(json: &[u8]) -> Result<Self, String> {
        // Errors of syntax have only a position, but those of types would quote a value.
        let value = serde_json::from_slice(json).map_err(|error| error.to_string())?;
        Self::of(value).ok_or_else(|| r#"write {"auths": {"HOST": {"auth": "BASE64"}}}"#.to_owned())
    }

    fn of(value: serde_json::Value) -> Option<Self> {
        let known = ["auths", "credHelpers", "credsStore"];
        let object = value.as_object()?;
        let new = object.is_empty() || known.iter().any(|key| object.contains_key(*key));
        if new {
            return serde_json::from_value(value).ok();
        }
        // `.dockercfg` has the entries of "auths" at the top level. Docker's other settings have
        // another shape.
        let auths = serde_json::from_value(value).unwrap_or_default();
        Some(Self {
            auths,
            ..Self::default()
        })
    }

    /// Whether any repository of the registry has an entry.
    pub(super) fn covers(&self, hosts: &[String]) -> bool {
        let mut paths = self
            .auths
            .keys()
            .map(|key| parts(key).1)
            .chain([String::new()]);
        paths.any(|path| self.find(hosts, &path).is_some())
    }

    /// The entry for a repository of a registry that is called any of `hosts`: a helper of its own,
    /// else the entry with the longest path, else the default credential store.
    pub(super) fn find(&self, hosts: &[String], repository: &str) -> Option<DockerConfigEntry> {
        let hosts: Vec<_> = hosts.iter().map(|host| parts(host).0).collect();
        for host in &hosts {
            let helper = self.cred_helpers.iter();
            let mut helper = helper.filter(|(key, _)| parts(key) == (host.clone(), String::new()));
            if let Some((_, name)) = helper.next_back() {
                return is_name(name).then(|| DockerConfigEntry::Helper(name.clone()));
            }
        }
        let best = self.auths.iter().filter_map(|(key, auth)| {
            let rank = rank(key, &hosts, repository)?;
            Some((rank, auth.login()?))
        });
        let best = best.max_by_key(|(rank, _)| *rank);
        if let Some((_, login)) = best {
            return Some(DockerConfigEntry::Login(login));
        }
        let store = self.creds_store.as_ref().filter(|name| is_name(name));
        store.cloned().map(DockerConfigEntry::Helper)
    }
}

impl Auth {
    fn login(&self) -> Option<RegistryCredential> {
        if !self.registrytoken.is_empty() {
            return Some(RegistryCredential::Bearer(Secret::new(&self.registrytoken)));
        }
        if !self.identitytoken.is_empty() {
            return Some(RegistryCredential::Identity(Secret::new(
                &self.identitytoken,
            )));
        }
        if self.auth.is_empty() {
            return password(&self.username, &self.password);
        }
        let decoded = BASE64.decode(self.auth.trim()).ok()?;
        let decoded = String::from_utf8(decoded).ok()?;
        let (username, secret) = decoded.split_once(':')?;
        // Docker pads what it writes with zeros, and `echo` ends it with a newline.
        password(username, secret.trim_end_matches(char::is_control))
    }
}

fn password(username: &str, password: &str) -> Option<RegistryCredential> {
    (!username.is_empty()).then(|| RegistryCredential::Password {
        username: username.to_owned(),
        password: Secret::new(password),
    })
}

/// How well a key fits: an exact host before a pattern, then by the length of its path, then the
/// first of `hosts`, then without a port.
fn rank(key: &str, hosts: &[String], repository: &str) -> Option<(bool, usize, bool, bool)> {
    let (host, path) = parts(key);
    let exact = hosts.contains(&host);
    if !exact && !hosts.iter().any(|known| matches(&host, known)) {
        return None;
    }
    let rest = repository.strip_prefix(&path)?;
    let fits = path.is_empty() || rest.is_empty() || rest.starts_with('/');
    let is_first = hosts.first() == Some(&host);
    fits.then_some((exact, path.len(), is_first, !key.contains(HTTPS_PORT)))
}

/// A key's host and path, in lower case and without the default port. `https://index.docker.io/v1/`
/// is a host alone.
fn parts(key: &str) -> (String, String) {
    let key = key.to_ascii_lowercase();
    let key = key.split_once("://").map_or(&*key, |(_, rest)| rest);
    let (host, path) = key.split_once('/').unwrap_or((key, ""));
    let host = host.strip_suffix(HTTPS_PORT).unwrap_or(host);
    let path = match path.trim_matches('/') {
        "v1" | "v2" => "",
        path => path,
    };
    (host.to_owned(), path.to_owned())
}

/// Kubernetes' patterns: `*` within a label, as many labels as the host has.
fn matches(pattern: &str, host: &str) -> bool {
    let (labels, parts) = (host.split('.'), pattern.split('.'));
    pattern.contains('*')
        && labels.clone().count() == parts.clone().count()
        && parts
            .zip(labels)
            .all(|(part, label)| match part.split_once('*') {
                None => part == label,
                Some((before, after)) => {
                    label.len() >= before.len() + after.len()
                        && label.starts_with(before)
                        && label.ends_with(after)
                }
            })
}

fn is_name(name: &str) -> bool {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    !name.is_empty() && name.bytes().all(fits)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn find(json: &str, hosts: &[&str], repository: &str) -> Option<String> {
        let hosts: Vec<_> = hosts.iter().map(|host| (*host).to_owned()).collect();
        let entry = DockerConfig::parse(json.as_bytes())
            .ok()?
            .find(&hosts, repository)?;
        Some(match entry {
            DockerConfigEntry::Helper(name) => format!("helper {name}"),
            DockerConfigEntry::Login(RegistryCredential::Password { username, password }) => {
                format!("{username} {}", password.reveal())
            }
            DockerConfigEntry::Login(RegistryCredential::Identity(token)) => {
                format!("identity {}", token.reveal())
            }
            DockerConfigEntry::Login(RegistryCredential::Bearer(token)) => {
                format!("bearer {}", token.reveal())
            }
        })
    }

    #[test]
    fn every_form_of_entry_is_read() {
        // "me:pw" and "me:p:w" with Docker's padding; "me:pw" without base64's, and from `echo`.
        for (entry, expected) in [
            (r#"{"auth":"bWU6cHc="}"#, Some("me pw")),
            (r#"{"auth":"bWU6cDp3AAA="}"#, Some("me p:w")),
            (r#"{"auth":"bWU6cHc"}"#, Some("me pw")),
            (r#"{"auth":"bWU6cHcK"}"#, Some("me pw")),
            (r#"{"username":"me","password":"pw"}"#, Some("me pw")),
            (
                r#"{"auth":"bWU6cHc=","identitytoken":"t"}"#,
                Some("identity t"),
            ),
            (r#"{"registrytoken":"t"}"#, Some("bearer t")),
            (r#"{"auth":"not base64"}"#, None),
            ("{}", None),
        ] {
            for json in [
                format!(r#"{{"auths":{{"r.test":{entry}}},"HttpHeaders":{{"a":"b"}}}}"#),
                format!(r#"{{"https://r.test/v1/":{entry}}}"#),
            ] {
                assert_eq!(find(&json, &["r.test"], "a").as_deref(), expected, "{json}");
            }
        }
    }

    #[test]
    fn the_closest_entry_counts() {
        let user = |name: &str| format!(r#"{{"username":"{name}","password":"x"}}"#);
        let json = format!(
            r#"{{"auths":{{"https://index.docker.io/v1/":{},"r.test":{},"r.test/team":{},"*.azurecr.test":{},"r.test:5000":{}}}}}"#,
            user("hub"),
            user("all"),
            user("team"),
            user("azure"),
            user("port")
        );
        let user = |hosts: &[&str], repository| {
            let found = find(&json, hosts, repository)?;
            Some(found.split(' ').next()?.to_owned())
        };
        assert_eq!(
            user(&["index.docker.io"], "library/x").as_deref(),
            Some("hub")
        );
        assert_eq!(user(&["r.test"], "other/x").as_deref(), Some("all"));
        assert_eq!(user(&["r.test"], "team/x").as_deref(), Some("team"));
        assert_eq!(user(&["r.test"], "teams").as_deref(), Some("all"));
        assert_eq!(user(&["r.test:5000"], "team/x").as_deref(), Some("port"));
        assert_eq!(user(&["me.azurecr.test"], "x").as_deref(), Some("azure"));
        assert_eq!(user(&["a.b.azurecr.test"], "x"), None);
        assert_eq!(user(&["r.test.evil.test"], "x"), None);
    }

    #[test]
    fn keys_match_in_any_case_and_with_the_default_port() {
        for (key, host, matches) in [
            ("MyReg.AzureCR.test", "myreg.azurecr.test", true),
            ("HTTPS://R.test:443/V1/", "r.test", true),
            ("r.test:443", "r.test", true),
            ("r.test", "r.test:443", true),
            ("R.test:443/Team", "r.test", true),
            ("*.R.test:443", "a.r.test", true),
            ("r.test:443", "r.test:5000", false),
            ("r.test:8443", "r.test", false),
            ("r.test:4430", "r.test", false),
        ] {
            let json = format!(r#"{{"auths":{{"{key}":{{"auth":"bWU6cHc="}}}}}}"#);
            assert_eq!(find(&json, &[host], "team/x").is_some(), matches, "{key}");
        }
        let json = r#"{"credHelpers":{"R.test:443":"pass"}}"#;
        assert_eq!(find(json, &["r.test"], "x").as_deref(), Some("helper pass"));
        let json = r#"{"auths":{"r.test":{"username":"plain"},"r.test:443":{"username":"port"}}}"#;
        assert_eq!(find(json, &["r.test"], "x").as_deref(), Some("plain "));
    }

    #[test]
    fn helpers_come_before_entries_and_the_store_after_them() {
        let json = r#"{"auths":{"a.test":{"username":"u","password":"p"}},"credHelpers":{"b.test":"ecr-login","c.test":"../evil"},"credsStore":"pass"}"#;
        assert_eq!(find(json, &["a.test"], "x").as_deref(), Some("u p"));
        assert_eq!(
            find(json, &["b.test"], "x").as_deref(),
            Some("helper ecr-login")
        );
        assert_eq!(find(json, &["c.test"], "x"), None);
        assert_eq!(find(json, &["d.test"], "x").as_deref(), Some("helper pass"));
    }

    proptest! {
        #[test]
        fn any_bytes_are_taken(bytes in prop::collection::vec(any::<u8>(), 0..80), key in "[ -~]{0,20}") {
            let _ = DockerConfig::parse(&bytes);
            let json = serde_json::json!({"auths": {key: {"auth": "bWU6cHc="}}});
            let config = DockerConfig::parse(json.to_string().as_bytes()).unwrap();
            let _ = config.find(&["r.test".to_owned()], "a/b");
        }
    }
}
