//! The passwords for registries that seeds log in with. Clients send them beside the document that
//! names the users. They are never shown again and stored only encrypted, with the key of
//! `[manager] seal_key_file`, so that a copy of the database does not reveal them.

use std::collections::BTreeMap;
use std::sync::Arc;

use darner_api::clusters::{GivenPasswords, NodeRules, RegistryRule};
use darner_service::secret::Secret;

use super::ClusterError;
use crate::authority::seal::{Seal, SealError};

/// Passwords by registry. `Debug` does not show them.
#[derive(Debug, Clone, Default)]
pub struct RegistryPasswords(BTreeMap<String, Secret>);

impl From<GivenPasswords> for RegistryPasswords {
    fn from(GivenPasswords(given): GivenPasswords) -> Self {
        let secrets = given.into_iter();
        Self(
            secrets
                .map(|(name, password)| (name, Secret::new(password)))
                .collect(),
        )
    }
}

impl RegistryPasswords {
    /// The password of a single registry.
    pub fn one(registry: &str, password: String) -> Self {
        Self([(registry.to_owned(), Secret::new(password))].into())
    }

    pub fn get(&self, registry: &str) -> Option<&Secret> {
        self.0.get(registry)
    }

    pub fn registries(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Adds the stored passwords that are still valid: those of registries whose URL, token service
    /// and username have not changed. A new address requires the password again, so that a user
    /// cannot redirect a stored one to another server.
    #[must_use]
    pub fn or_stored(mut self, rules: &NodeRules, before: (&NodeRules, &Self)) -> Self {
        let (rules_before, stored) = before;
        for rule in &rules.upstreams {
            let same = rules_before.upstreams.iter().find(|was| {
                let identity = |rule: &RegistryRule| {
                    (
                        rule.registry.clone(),
                        rule.url.clone(),
                        rule.token_service.clone(),
                        rule.username.clone(),
                    )
                };
                rule.username.is_some() && identity(was) == identity(rule)
            });
            if same.is_some()
                && let Some(password) = stored.get(&rule.registry)
            {
                let own = self.0.entry(rule.registry.clone());
                own.or_insert_with(|| password.clone());
            }
        }
        self
    }

    /// Encrypts the passwords as JSON for the database, each bound to `cluster` and its registry.
    ///
    /// # Errors
    /// There is no key to encrypt them with.
    pub(super) fn seal(
        &self,
        cluster: &str,
        seal: Option<&Arc<Seal>>,
    ) -> Result<String, ClusterError> {
        let mut sealed = BTreeMap::new();
        for (registry, password) in &self.0 {
            let seal = seal.ok_or(ClusterError::NoSeal)?;
            let bytes = seal.seal(
                &associated_data(cluster, registry),
                password.reveal().as_bytes(),
            );
            let bytes = bytes.map_err(ClusterError::Seal)?;
            sealed.insert(registry, hex::encode(bytes));
        }
        serde_json::to_string(&sealed).map_err(|error| super::invalid_cluster(&error).into())
    }

    /// Decrypts the passwords from the database.
    ///
    /// # Errors
    /// The key is missing or wrong.
    pub(super) fn open(
        cluster: &str,
        stored: &str,
        seal: Option<&Arc<Seal>>,
    ) -> Result<Self, ClusterError> {
        let stored: BTreeMap<String, String> =
            serde_json::from_str(stored).map_err(|error| super::invalid_cluster(&error))?;
        let mut passwords = BTreeMap::new();
        for (registry, sealed) in stored {
            let sealed_by = |error| ClusterError::Sealed {
                cluster: cluster.to_owned(),
                registry: registry.clone(),
                source: error,
            };
            let seal = seal.ok_or(SealError::Sealed);
            let bytes = hex::decode(&sealed).unwrap_or_default();
            let opened =
                seal.and_then(|seal| seal.open(&associated_data(cluster, &registry), &bytes));
            let opened = opened.map_err(sealed_by)?;
            let password = String::from_utf8_lossy(&opened).into_owned();
            passwords.insert(registry, Secret::new(password));
        }
        Ok(Self(passwords))
    }
}

fn associated_data(cluster: &str, registry: &str) -> String {
    format!("upstream {cluster} {registry}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seal(digit: &str) -> Arc<Seal> {
        Arc::new(Seal::new(&Secret::new(digit.repeat(64))).unwrap())
    }

    fn passwords(of: &[(&str, &str)]) -> RegistryPasswords {
        let of = of.iter();
        let of = of.map(|(name, password)| ((*name).to_owned(), (*password).to_owned()));
        GivenPasswords(of.collect()).into()
    }

    #[test]
    fn sealed_passwords_open_only_with_the_same_key_and_cluster() {
        let some = passwords(&[("r.example", "canary")]);
        let key = seal("7");
        let stored = some.seal("west", Some(&key)).unwrap();
        assert!(!stored.contains("canary"), "{stored}");
        let opened = RegistryPasswords::open("west", &stored, Some(&key)).unwrap();
        assert_eq!(opened.get("r.example").unwrap().reveal(), "canary");
        for (cluster, key) in [
            ("east", Some(&key)),
            ("west", Some(&seal("8"))),
            ("west", None),
        ] {
            let error = RegistryPasswords::open(cluster, &stored, key).unwrap_err();
            assert!(error.to_string().contains("r.example"), "{error}");
        }
        assert!(matches!(some.seal("west", None), Err(ClusterError::NoSeal)));
        let none = RegistryPasswords::default();
        assert_eq!(none.seal("west", None).unwrap(), "{}");
        assert!(!format!("{some:?}").contains("canary"));
    }

    #[test]
    fn a_password_is_kept_only_for_the_same_addresses_and_user() {
        let at = |url: &str, user: Option<&str>| NodeRules {
            upstreams: vec![RegistryRule {
                registry: "r.example".into(),
                url: Some(url.into()),
                username: user.map(Into::into),
                ..RegistryRule::default()
            }],
            ..NodeRules::default()
        };
        let before = at("https://r.example", Some("ann"));
        let stored = passwords(&[("r.example", "old")]);
        let after = |rules: &NodeRules, given: RegistryPasswords| {
            let all = given.or_stored(rules, (&before, &stored));
            all.get("r.example")
                .map(|secret| secret.reveal().to_owned())
        };
        let none = RegistryPasswords::default;
        assert_eq!(after(&before, none()), Some("old".into()));
        let new = passwords(&[("r.example", "new")]);
        assert_eq!(after(&before, new), Some("new".into()));
        assert_eq!(
            after(&at("https://thief.example", Some("ann")), none()),
            None
        );
        assert_eq!(after(&at("https://r.example", Some("bob")), none()), None);
        assert_eq!(after(&at("https://r.example", None), none()), None);
        let mut other_service = before.clone();
        other_service.upstreams[0].token_service = Some("https://thief.example".into());
        assert_eq!(after(&other_service, none()), None);
    }
}
