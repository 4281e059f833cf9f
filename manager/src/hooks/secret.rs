//! Authenticates notifications, with the webhook's secret itself or with a signature made with it.
//! Comparisons take constant time.

use aws_lc_rs::{constant_time, hmac};
use darner_api::triggers::RegistryKind;
use http::{HeaderMap, header};
use sha2::{Digest as _, Sha256};

/// The header with GitHub's signature of the body.
const SIGNATURE: &str = "x-hub-signature-256";

/// What is stored of a webhook's secret. `Debug` does not show it.
pub(super) struct StoredSecret(pub(super) Vec<u8>);

impl StoredSecret {
    /// The part of a secret to store: if the registry sends the secret itself, a hash is enough.
    pub(super) fn of(kind: RegistryKind, secret: &str) -> Self {
        match kind {
            RegistryKind::Harbor | RegistryKind::Distribution => {
                Self(Sha256::digest(secret.as_bytes()).to_vec())
            }
            RegistryKind::Github => Self(secret.as_bytes().to_vec()),
        }
    }

    /// Whether the secret itself is stored, so that it should be encrypted.
    pub(super) fn is_secret(kind: RegistryKind) -> bool {
        matches!(kind, RegistryKind::Github)
    }

    /// Whether the sender of `headers` and `body` has the secret.
    pub(super) fn authenticates(
        &self,
        kind: RegistryKind,
        headers: &HeaderMap,
        body: &[u8],
    ) -> bool {
        match kind {
            RegistryKind::Harbor | RegistryKind::Distribution => self.is_sent(headers),
            RegistryKind::Github => self.has_signed(headers, body),
        }
    }

    /// Checks `Authorization: Bearer SECRET`, or the secret alone, as Harbor sends it.
    fn is_sent(&self, headers: &HeaderMap) -> bool {
        let given = headers.get(header::AUTHORIZATION);
        let Some(given) = given.and_then(|given| given.to_str().ok()) else {
            return false;
        };
        let secret = given.strip_prefix("Bearer ").unwrap_or(given).trim();
        let hash = Sha256::digest(secret.as_bytes());
        constant_time::verify_slices_are_equal(&hash, &self.0).is_ok()
    }

    fn has_signed(&self, headers: &HeaderMap, body: &[u8]) -> bool {
        let given = headers.get(SIGNATURE);
        let given = given.and_then(|given| given.to_str().ok()?.strip_prefix("sha256="));
        let Some(signature) = given.and_then(|it| hex::decode(it).ok()) else {
            return false;
        };
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.0);
        hmac::verify(&key, body, &signature).is_ok()
    }
}

impl std::fmt::Debug for StoredSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("StoredSecret")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(name: &'static str, value: &str) -> HeaderMap {
        [(
            header::HeaderName::from_static(name),
            value.parse().unwrap(),
        )]
        .into_iter()
        .collect()
    }

    #[test]
    fn a_secret_authenticates_as_it_is() {
        for kind in [RegistryKind::Harbor, RegistryKind::Distribution] {
            let stored = StoredSecret::of(kind, "s3cret");
            assert_ne!(stored.0, b"s3cret");
            for good in ["s3cret", "Bearer s3cret"] {
                assert!(stored.authenticates(kind, &headers("authorization", good), b""));
            }
            for bad in ["", "s3cre", "Basic s3cret", "Bearer"] {
                assert!(!stored.authenticates(kind, &headers("authorization", bad), b""));
            }
            assert!(!stored.authenticates(kind, &HeaderMap::new(), b""));
        }
    }

    /// The example from GitHub's documentation.
    #[test]
    fn a_body_is_signed() {
        let stored = StoredSecret::of(RegistryKind::Github, "It's a Secret to Everybody");
        let signature = "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17";
        let given = headers(SIGNATURE, signature);
        assert!(stored.authenticates(RegistryKind::Github, &given, b"Hello, World!"));
        assert!(!stored.authenticates(RegistryKind::Github, &given, b"Hello, World?"));
        let other = StoredSecret::of(RegistryKind::Github, "another");
        assert!(!other.authenticates(RegistryKind::Github, &given, b"Hello, World!"));
        for bad in ["", "sha256=", "sha256=zz", "sha1=757107"] {
            assert!(!stored.authenticates(
                RegistryKind::Github,
                &headers(SIGNATURE, bad),
                b"Hello, World!"
            ));
        }
    }
}
