//! The key of a private blob, by which nodes show each other that the registry has given them
//! access. Pure.
//!
//! It is derived from the registry's name, the digest, the size and a sample of the blob. The id of
//! the task is a hash of the key, so it tells schedulers nothing. A proof is an HMAC of the TLS
//! session and the sender's part in it: it is useless in any other session, and cannot be sent
//! back.

use std::fmt;

use aws_lc_rs::{constant_time, hmac};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use darner_proto::digest::Digest;
use darner_proto::id::TaskId;
use darner_proto::name::RegistryName;
use darner_proto::peer::KEY_PROOF;
use darner_service_identity::TlsSessionId;
use http::{HeaderMap, HeaderValue};

#[derive(Clone)]
pub struct SwarmKey {
    secret: [u8; 32],
    task: TaskId,
}

/// The sender of a proof.
#[derive(Debug, Clone, Copy)]
pub enum Prover {
    Child,
    Parent,
    /// A node that reads through a relay.
    Site,
}

impl SwarmKey {
    /// The key of a blob of `size` bytes that has `sample` at `offset`.
    pub fn derive(
        registry: &RegistryName,
        (digest, size): (&Digest, u64),
        (offset, sample): (u64, &[u8]),
    ) -> Self {
        let secret = mac(
            b"darner private blob v1",
            &[
                registry.as_str().as_bytes(),
                &digest.to_wire(),
                &size.to_be_bytes(),
                &offset.to_be_bytes(),
                sample,
            ],
        );
        Self::from_secret(secret)
    }

    /// For a key that a holder has sent in a registry outage.
    pub fn from_secret(secret: [u8; 32]) -> Self {
        let task = Digest::private_task(&mac(&secret, &[b"task"]));
        Self { secret, task }
    }

    pub fn secret(&self) -> [u8; 32] {
        self.secret
    }

    pub fn task(&self) -> TaskId {
        self.task
    }

    pub fn add_proof(&self, prover: Prover, session: &TlsSessionId, headers: &mut HeaderMap) {
        // Base64 is valid in a header.
        if let Ok(proof) = HeaderValue::try_from(self.proof(prover, session)) {
            headers.insert(KEY_PROOF, proof);
        }
    }

    pub fn is_proved(&self, prover: Prover, session: &TlsSessionId, headers: &HeaderMap) -> bool {
        let proof = headers.get(KEY_PROOF);
        proof.is_some_and(|proof| self.is_proof(prover, session, proof.as_bytes()))
    }

    pub fn is_proof(&self, prover: Prover, session: &TlsSessionId, proof: &[u8]) -> bool {
        let expected = self.proof(prover, session);
        constant_time::verify_slices_are_equal(proof, expected.as_bytes()).is_ok()
    }

    pub fn proof(&self, prover: Prover, session: &TlsSessionId) -> String {
        let prover: &[u8] = match prover {
            Prover::Child => b"child",
            Prover::Parent => b"parent",
            Prover::Site => b"site",
        };
        STANDARD_NO_PAD.encode(mac(&self.secret, &[prover, &session.0]))
    }
}

impl fmt::Debug for SwarmKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SwarmKey").field(&self.task).finish()
    }
}

fn mac(key: &[u8], parts: &[&[u8]]) -> [u8; 32] {
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    for part in parts {
        // The length keeps different lists from having the same bytes.
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    let mut tag = [0; 32];
    tag.copy_from_slice(context.sign().as_ref());
    tag
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn key(registry: &str, blob: &[u8], size: u64, offset: u64, sample: &[u8]) -> SwarmKey {
        let (registry, digest) = (registry.parse().unwrap(), Digest::sha256(blob));
        SwarmKey::derive(&registry, (&digest, size), (offset, sample))
    }

    #[test]
    fn every_input_changes_the_task() {
        let keys = [
            key("a.test", b"x", 9, 1, b"s"),
            key("b.test", b"x", 9, 1, b"s"),
            key("a.test", b"y", 9, 1, b"s"),
            key("a.test", b"x", 8, 1, b"s"),
            key("a.test", b"x", 9, 2, b"s"),
            key("a.test", b"x", 9, 1, b"t"),
        ];
        let tasks: HashSet<_> = keys.iter().map(SwarmKey::task).collect();
        assert_eq!(tasks.len(), keys.len());
        assert!(tasks.iter().all(Digest::is_private_task));
    }

    #[test]
    fn a_proof_counts_only_for_its_key_session_and_direction() {
        let right = key("a.test", b"x", 9, 1, b"s");
        let guessed = key("a.test", b"x", 9, 1, b"t");
        let (session, other) = (TlsSessionId([1; 32]), TlsSessionId([2; 32]));
        let mut headers = HeaderMap::new();
        assert!(!right.is_proved(Prover::Child, &session, &headers));
        right.add_proof(Prover::Child, &session, &mut headers);
        assert!(right.is_proved(Prover::Child, &session, &headers));
        assert!(!right.is_proved(Prover::Child, &other, &headers));
        assert!(!right.is_proved(Prover::Parent, &session, &headers));
        assert!(!guessed.is_proved(Prover::Child, &session, &headers));
    }
}
