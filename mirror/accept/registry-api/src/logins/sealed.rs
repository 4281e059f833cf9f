//! The mirror's own tokens. Each contains its client's account and the one registry that it is for,
//! encrypted with a key that ends with the process. So the mirror keeps no password between
//! requests.
//!
//! A token is valid for an hour. With several registries in `[registry] logins`, a wrong password
//! fails only at the first pull, and a login without a path is used for all of them. Docker's
//! account for Docker Hub is used only if that list has `docker.io`.

use std::time::Duration;

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::hmac;
use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use axum::http::HeaderValue;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use darner_mirror_content::{ClientLogin, RandomKeyError};
use darner_mirror_upstream::RegistryAccount;
use darner_proto::name::RegistryName;
use tokio::time::Instant;

/// Distinguishes the mirror's tokens from those of registries.
const PREFIX: &str = "darner-";
/// It gives no access, so it needs no seal, and outlasts a restart.
pub(super) const ANONYMOUS_TOKEN: &str = "darner-anonymous";
/// containerd 1.6 renews no token during a pull. The registry's own tokens expire as usual, and
/// each renewal checks the account.
pub(super) const TOKEN_LIFE: Duration = Duration::from_secs(3600);

/// `Debug` shows no key.
#[derive(Debug)]
pub(super) struct TokenSeal {
    cipher: RandomizedNonceKey,
    fingerprints: hmac::Key,
    started_at: Instant,
}

impl TokenSeal {
    pub(super) fn new() -> Result<Self, RandomKeyError> {
        let (mut key, random) = ([0; 32], SystemRandom::new());
        let sealed = random.fill(&mut key).and_then(|()| {
            Ok(Self {
                cipher: RandomizedNonceKey::new(&AES_256_GCM, &key)?,
                fingerprints: hmac::Key::generate(hmac::HMAC_SHA256, &random)?,
                started_at: Instant::now(),
            })
        });
        sealed.map_err(|Unspecified| RandomKeyError)
    }

    pub(super) fn seal(
        &self,
        registry: &RegistryName,
        account: &RegistryAccount,
        now: Instant,
    ) -> Option<String> {
        let content = (
            now - self.started_at,
            account.username(),
            account.secret().reveal(),
        );
        let mut text = serde_json::to_vec(&content).ok()?;
        let bound_to = Aad::from(registry.as_str());
        let nonce = self
            .cipher
            .seal_in_place_append_tag(bound_to, &mut text)
            .ok()?;
        let sealed = [nonce.as_ref().as_slice(), &text].concat();
        Some(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(sealed)))
    }

    /// `None` if the token has expired, or is for another registry or process.
    pub(super) fn open(
        &self,
        registry: &RegistryName,
        token: &str,
        now: Instant,
    ) -> Option<ClientLogin> {
        if token == ANONYMOUS_TOKEN {
            return Some(ClientLogin::ANONYMOUS);
        }
        let mut sealed = URL_SAFE_NO_PAD.decode(token.strip_prefix(PREFIX)?).ok()?;
        let (nonce, text) = sealed.split_at_mut_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let text = self
            .cipher
            .open_in_place(nonce, Aad::from(registry.as_str()), text)
            .ok()?;
        let (given, username, secret): (Duration, String, String) =
            serde_json::from_slice(text).ok()?;
        let (account, given_at) = (
            RegistryAccount::new(&username, &secret)?,
            self.started_at + given,
        );
        (now < given_at + TOKEN_LIFE).then(|| self.login(account, Some(given_at)))
    }

    pub(super) fn login(&self, account: RegistryAccount, given_at: Option<Instant>) -> ClientLogin {
        let mut context = hmac::Context::with_key(&self.fingerprints);
        context.update(&account.username().len().to_be_bytes());
        context.update(account.username().as_bytes());
        context.update(account.secret().reveal().as_bytes());
        let mut fingerprint = [0; 32];
        fingerprint.copy_from_slice(context.sign().as_ref());
        ClientLogin::new(account, fingerprint, given_at)
    }
}

/// The token in a header, if a mirror has issued it.
pub(super) fn own_token(authorization: &HeaderValue) -> Option<&str> {
    let (scheme, token) = authorization.to_str().ok()?.split_once(' ')?;
    (scheme.eq_ignore_ascii_case("bearer") && token.starts_with(PREFIX)).then_some(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_opens_only_unchanged_for_its_registry_at_its_issuer_and_in_time() {
        let (seal, now) = (TokenSeal::new().unwrap(), Instant::now());
        let (one, other) = ("one.test".parse().unwrap(), "other.test".parse().unwrap());
        let account = RegistryAccount::new("alice", "canary:\"\n").unwrap();
        let token = seal.seal(&one, &account, now).unwrap();
        let login = seal.open(&one, &token, now).unwrap();
        assert_eq!(login.account().unwrap().secret().reveal(), "canary:\"\n");
        let mut bytes = URL_SAFE_NO_PAD.decode(&token[PREFIX.len()..]).unwrap();
        let shown = format!("{seal:?} {login:?} {}", String::from_utf8_lossy(&bytes));
        assert!(!shown.contains("canary"));
        assert!(seal.open(&other, &token, now).is_none());
        assert!(seal.open(&one, &token, now + TOKEN_LIFE).is_none());
        assert!(TokenSeal::new().unwrap().open(&one, &token, now).is_none());
        let opens = |bytes: &[u8]| {
            let token = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes));
            seal.open(&one, &token, now).is_some()
        };
        for at in 0..bytes.len() {
            bytes[at] ^= 1;
            assert!(!opens(&bytes) && !opens(&bytes[..at]));
            bytes[at] ^= 1;
        }
        assert!(opens(&bytes));
    }
}
