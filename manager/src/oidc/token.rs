//! Verifies identity tokens: signed by the provider, for this manager and this login (OpenID
//! Connect Core 1.0, section 3.1.3.7). Pure.
//!
//! An algorithm accepts only keys of its own type, so a token cannot pass off a public key as a
//! shared secret or go without a signature.
//!
//! The algorithms are RS256 to RS512, PS256 to PS512, ES256, ES384 and EdDSA.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{Jwk, JwkSet, PublicKeyUse};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Header, Validation};
use serde_json::Value;

/// Accepted difference between two hosts' clocks, in seconds.
const SKEW: i64 = 60;
/// Maximum age of a token, in seconds: it was issued for a login that has just ended.
const MAX_AGE: i64 = 600;
const MAX_LENGTH: usize = 64 << 10;
/// Maximum number of groups that are read.
const MAX_GROUPS: usize = 4096;

/// The claims that a token must have for this login.
#[derive(Debug)]
pub(super) struct ExpectedClaims<'a> {
    pub(super) issuer: &'a str,
    pub(super) client_id: &'a str,
    pub(super) nonce: &'a str,
    /// The current Unix time in seconds.
    pub(super) now: i64,
}

/// The claims of a verified token.
#[derive(Debug)]
pub(super) struct IdTokenClaims(Value);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// It is not a signed token.
    #[error("it is not a signed token")]
    Form,
    /// The signing algorithm is not supported.
    #[error("it is signed with {0}, which is not supported")]
    Algorithm(String),
    /// The provider does not publish the key.
    #[error("it is signed with a key that the provider does not publish")]
    UnknownKey,
    #[error("its signature is wrong")]
    Signature,
    /// A claim is missing or wrong.
    #[error("its claim {0} is missing or wrong")]
    Claim(&'static str),
    /// The UserInfo endpoint describes another user.
    #[error("its UserInfo endpoint describes another user")]
    OtherUser,
    /// It has expired or is not valid yet.
    #[error("it has expired or is not valid yet: check that the clocks agree")]
    Time,
}

/// Verifies `token` and returns its claims.
pub(super) fn verified(
    token: &str,
    keys: &JwkSet,
    expected: &ExpectedClaims<'_>,
) -> Result<IdTokenClaims, TokenError> {
    let claims = signed(token, keys)?;
    let text = |name: &str| claims[name].as_str();
    if text("iss") != Some(expected.issuer) {
        return Err(TokenError::Claim("iss"));
    }
    let audience: Vec<_> = match &claims["aud"] {
        Value::String(one) => vec![one.as_str()],
        Value::Array(many) => many.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    };
    if !audience.contains(&expected.client_id) {
        return Err(TokenError::Claim("aud"));
    }
    let party = text("azp");
    if (audience.len() > 1 && party.is_none())
        || party.is_some_and(|party| party != expected.client_id)
    {
        return Err(TokenError::Claim("azp"));
    }
    if !is_same(text("nonce").unwrap_or_default(), expected.nonce) {
        return Err(TokenError::Claim("nonce"));
    }
    if text("sub").is_none_or(str::is_empty) {
        return Err(TokenError::Claim("sub"));
    }
    let time = |name: &str| claims[name].as_f64().map(|seconds| seconds as i64);
    let (Some(expires), Some(issued)) = (time("exp"), time("iat")) else {
        return Err(TokenError::Time);
    };
    let now = expected.now;
    let not_before = time("nbf").unwrap_or(issued);
    if expires + SKEW <= now
        || not_before - SKEW > now
        || issued - SKEW > now
        || issued + MAX_AGE < now
    {
        return Err(TokenError::Time);
    }
    Ok(IdTokenClaims(claims))
}

fn is_same(given: &str, expected: &str) -> bool {
    let (given, expected) = (given.as_bytes(), expected.as_bytes());
    !expected.is_empty()
        && aws_lc_rs::constant_time::verify_slices_are_equal(given, expected).is_ok()
}

/// The claims of `token`, if one of `keys` has signed it.
fn signed(token: &str, keys: &JwkSet) -> Result<Value, TokenError> {
    if token.len() > MAX_LENGTH {
        return Err(TokenError::Form);
    }
    let header = jsonwebtoken::decode_header(token).ok();
    let header = header.filter(|header| header.alg.family() != AlgorithmFamily::Hmac);
    let header = header.ok_or_else(|| header_error(token))?;
    // The caller checks the claims: the library knows neither `azp`, `nonce` and `iat` nor the
    // caller's clock.
    let mut signature_only = Validation::new(header.alg);
    signature_only.required_spec_claims.clear();
    (signature_only.validate_exp, signature_only.validate_aud) = (false, false);
    let mut error = TokenError::UnknownKey;
    for key in keys.keys.iter().filter_map(|key| key_for(&header, key)) {
        match jsonwebtoken::decode(token, &key, &signature_only) {
            Ok(decoded) => return Ok(decoded.claims),
            Err(failed) if *failed.kind() == ErrorKind::InvalidSignature => {
                error = TokenError::Signature
            }
            Err(_) => error = TokenError::Form,
        }
    }
    Err(error)
}

/// `key`, if a token with this header can be signed with it.
fn key_for(header: &Header, key: &Jwk) -> Option<DecodingKey> {
    let about = &key.common;
    let fits = (header.kid.is_none() || about.key_id == header.kid)
        && matches!(about.public_key_use, None | Some(PublicKeyUse::Signature))
        && about
            .key_algorithm
            .is_none_or(|alg| alg == header.alg.into());
    let key = DecodingKey::from_jwk(key).ok()?;
    (fits && key.family() == header.alg.family()).then_some(key)
}

/// Why the header of `token` is refused. The operator needs the name of the algorithm, which the
/// library's error lacks.
fn header_error(token: &str) -> TokenError {
    let name = || {
        let (header, _) = token.rsplit_once('.')?.0.split_once('.')?;
        let header: Value = serde_json::from_slice(&BASE64.decode(header).ok()?).ok()?;
        header["alg"].as_str().map(str::to_owned)
    };
    name().map_or(TokenError::Form, TokenError::Algorithm)
}

impl IdTokenClaims {
    /// The provider's permanent id for the user.
    pub(super) fn subject(&self) -> &str {
        self.text("sub").unwrap_or_default()
    }

    /// Whether the token has a claim.
    pub(super) fn has(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|claim| !claim.is_null())
    }

    /// Adds the claims that the token lacks from the UserInfo endpoint. That one is not signed, so
    /// it must be about the same user (OpenID Connect Core 1.0, section 5.3.4).
    pub(super) fn complete(&mut self, more: Value) -> Result<(), TokenError> {
        if more["sub"].as_str() != self.text("sub") {
            return Err(TokenError::OtherUser);
        }
        if let (Value::Object(claims), Value::Object(more)) = (&mut self.0, more) {
            for (name, claim) in more {
                let known = claims.entry(name).or_insert(Value::Null);
                if known.is_null() {
                    *known = claim;
                }
            }
        }
        Ok(())
    }

    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.as_str().filter(|text| !text.is_empty())
    }

    /// A claim that is a name or a list of names.
    pub(super) fn names(&self, name: &str) -> BTreeSet<String> {
        match self.0.get(name) {
            Some(Value::String(one)) => [one.clone()].into(),
            Some(Value::Array(many)) => {
                let names = many.iter().take(MAX_GROUPS).filter_map(Value::as_str);
                names.map(str::to_owned).collect()
            }
            _ => BTreeSet::new(),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use aws_lc_rs::rand::SystemRandom;
    use aws_lc_rs::signature::{
        ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _,
        RSA_PKCS1_SHA256, RSA_PSS_SHA512, RsaKeyPair,
    };
    use serde_json::json;

    use super::*;

    const NOW: i64 = 1_800_000_000;

    /// A key that signs as a provider does.
    pub(crate) struct Signer(EcdsaKeyPair);

    impl Signer {
        pub(crate) fn new() -> Self {
            Self(EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap())
        }

        pub(crate) fn keys(&self) -> Value {
            let point = self.0.public_key().as_ref().to_vec();
            let (x, y) = (BASE64.encode(&point[1..33]), BASE64.encode(&point[33..]));
            json!({ "keys": [
                { "kty": "oct", "kid": "one", "k": BASE64.encode(&point) },
                { "kty": "EC", "crv": "P-256", "kid": "one", "use": "sig", "x": x, "y": y },
            ]})
        }

        pub(crate) fn sign(&self, head: &Value, claims: &Value) -> String {
            let part = |value: &Value| BASE64.encode(value.to_string());
            let message = format!("{}.{}", part(head), part(claims));
            let signature = self
                .0
                .sign(&SystemRandom::new(), message.as_bytes())
                .unwrap();
            format!("{message}.{}", BASE64.encode(signature.as_ref()))
        }
    }

    fn keys(value: Value) -> JwkSet {
        serde_json::from_value(value).unwrap()
    }

    fn claims() -> Value {
        json!({ "iss": "https://id.test", "aud": "darner", "sub": "7", "nonce": "n",
            "iat": NOW, "exp": NOW + 300, "groups": ["a", "b", 3] })
    }

    const EXPECTED: ExpectedClaims<'_> = ExpectedClaims {
        issuer: "https://id.test",
        client_id: "darner",
        nonce: "n",
        now: NOW,
    };

    fn head() -> Value {
        json!({ "alg": "ES256", "kid": "one" })
    }

    #[test]
    fn a_token_for_this_login_is_accepted() {
        let signer = Signer::new();
        let keys = keys(signer.keys());
        let token = signer.sign(&head(), &claims());
        let accepted = verified(&token, &keys, &EXPECTED).unwrap();
        assert_eq!(accepted.subject(), "7");
        assert_eq!(
            accepted.names("groups"),
            ["a", "b"].map(str::to_owned).into()
        );
        assert!(accepted.names("roles").is_empty());
        let mut several = claims();
        several["aud"] = json!(["other", "darner"]);
        several["azp"] = json!("darner");
        several["groups"] = json!("a");
        let token = signer.sign(&json!({ "alg": "ES256" }), &several);
        let accepted = verified(&token, &keys, &EXPECTED).unwrap();
        assert_eq!(accepted.names("groups"), ["a".to_owned()].into());
    }

    #[test]
    fn any_other_token_is_refused() {
        let signer = Signer::new();
        let published = keys(signer.keys());
        let refused = |name: &str, value: Value| {
            let mut claims = claims();
            claims[name] = value;
            verified(&signer.sign(&head(), &claims), &published, &EXPECTED).unwrap_err()
        };
        for (name, value) in [
            ("iss", json!("https://id.test/")),
            ("aud", json!("another")),
            ("aud", json!(["another"])),
            ("nonce", json!("m")),
            ("nonce", Value::Null),
            ("sub", json!("")),
            ("azp", json!("another")),
        ] {
            assert!(
                matches!(refused(name, value), TokenError::Claim(_)),
                "{name}"
            );
        }
        let no_party = refused("aud", json!(["darner", "other"]));
        assert_eq!(no_party, TokenError::Claim("azp"));
        for (name, value) in [
            ("exp", json!(NOW - SKEW)),
            ("exp", Value::Null),
            ("iat", json!(NOW + SKEW + 1)),
            ("iat", json!(NOW - MAX_AGE - 1)),
            ("nbf", json!(NOW + SKEW + 1)),
        ] {
            assert_eq!(refused(name, value), TokenError::Time, "{name}");
        }
    }

    #[test]
    fn signatures_are_checked_by_the_right_kind_of_key() {
        let signer = Signer::new();
        let published = keys(signer.keys());
        let good = signer.sign(&head(), &claims());
        let other = keys(Signer::new().keys());
        let checked = |token: &str, keys: &JwkSet| verified(token, keys, &EXPECTED).unwrap_err();
        assert_eq!(checked(&good, &other), TokenError::Signature);
        for alg in ["none", "None", "HS256", "", "ES256K"] {
            let token = signer.sign(&json!({ "alg": alg, "kid": "one" }), &claims());
            assert_eq!(
                checked(&token, &published),
                TokenError::Algorithm(alg.to_owned())
            );
        }
        for head in [
            json!({ "alg": "RS256", "kid": "one" }),
            json!({ "alg": "ES256", "kid": "two" }),
        ] {
            let token = signer.sign(&head, &claims());
            assert_eq!(checked(&token, &published), TokenError::UnknownKey);
        }
        let (message, _) = good.rsplit_once('.').unwrap();
        assert_eq!(
            checked(&format!("{message}."), &published),
            TokenError::Signature
        );
        for bad in [
            "",
            ".",
            "..",
            "a.b",
            "a.b.c",
            message,
            &good.replace('.', ""),
        ] {
            let refused = checked(bad, &published);
            assert!(matches!(refused, TokenError::Form), "{bad}: {refused:?}");
        }
    }

    #[test]
    fn rsa_is_supported_beside_keys_for_other_purposes() {
        let key = RsaKeyPair::generate(aws_lc_rs::rsa::KeySize::Rsa2048).unwrap();
        // The modulus in the DER of a public key of 2048 bits.
        let n = BASE64.encode(&key.public_key().as_ref()[9..265]);
        let published = |purpose: &str| {
            keys(json!({ "keys": [
                { "kty": "AKP", "alg": "ML-DSA-44", "pub": "AA" },
                { "kty": "EC", "crv": "secp256k1", "x": "AA", "y": "AA" },
                { "kty": "RSA", "use": purpose, "n": n, "e": "AQAB" },
            ]}))
        };
        for (alg, padding) in [("RS256", &RSA_PKCS1_SHA256), ("PS512", &RSA_PSS_SHA512)] {
            let part = |value: &Value| BASE64.encode(value.to_string());
            let message = format!("{}.{}", part(&json!({ "alg": alg })), part(&claims()));
            let mut signature = [0; 256];
            key.sign(
                padding,
                &SystemRandom::new(),
                message.as_bytes(),
                &mut signature,
            )
            .unwrap();
            let token = format!("{message}.{}", BASE64.encode(signature));
            verified(&token, &published("sig"), &EXPECTED).unwrap();
            let refused = verified(&token, &published("enc"), &EXPECTED).unwrap_err();
            assert_eq!(refused, TokenError::UnknownKey);
        }
    }

    #[test]
    fn edwards_curves_are_supported() {
        let key = Ed25519KeyPair::generate().unwrap();
        let x = BASE64.encode(key.public_key().as_ref());
        let published = keys(json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "x": x }] }));
        let part = |value: &Value| BASE64.encode(value.to_string());
        let message = format!("{}.{}", part(&json!({ "alg": "EdDSA" })), part(&claims()));
        let signature = BASE64.encode(key.sign(message.as_bytes()).as_ref());
        verified(&format!("{message}.{signature}"), &published, &EXPECTED).unwrap();
    }
}
