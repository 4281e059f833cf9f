//! Tickets, with which a seed permits one node to read one private content for a minute.
//!
//! A ticket contains the repository through which the node's client got access, and is bound to the
//! content and the node. It is signed with a key that only this process of the seed has, and
//! accepted only by the same seed, for the same content and node. A node that needs more time must
//! get a new one with its client's credentials.

use std::time::Duration;

use aws_lc_rs::hmac;
use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use darner_proto::digest::Digest;
use darner_proto::id::HostId;
use darner_proto::name::Repository;
use darner_service::clock::unix_time;

use super::RandomKeyError;

/// The maximum lifetime, far below that of a grant.
pub const TICKET_LIFETIME: Duration = Duration::from_secs(60);
/// Keeps these signatures apart from other uses of a key.
const CONTEXT: &[u8] = b"darner ticket v1\0";
/// The length of the expiry time, which precedes the repository.
const EXPIRY_LENGTH: usize = 8;
const SIGNATURE_LENGTH: usize = 32;

/// Issues and checks tickets. `Debug` omits the key.
#[derive(Debug)]
pub struct Tickets {
    key: hmac::Key,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TicketError {
    /// Malformed, issued by another seed, or for another content or node.
    #[error("the ticket is not valid for this content and node")]
    Invalid,
    #[error("the ticket has expired")]
    Expired,
}

impl Tickets {
    pub fn new() -> Result<Self, RandomKeyError> {
        let mut key = [0; 32];
        SystemRandom::new()
            .fill(&mut key)
            .map_err(|_| RandomKeyError)?;
        Ok(Self {
            key: hmac::Key::new(hmac::HMAC_SHA256, &key),
        })
    }

    /// A ticket for `digest` as part of `repository`. It expires after `life`, or after [`TICKET_LIFETIME`]
    /// if that is less.
    pub fn issue(
        &self,
        node: &HostId,
        digest: &Digest,
        repository: &Repository,
        life: Duration,
    ) -> String {
        self.issue_at(unix_time(), node, digest, repository, life)
    }

    /// [`Tickets::issue`] at a given time.
    pub(super) fn issue_at(
        &self,
        now: Duration,
        node: &HostId,
        digest: &Digest,
        repository: &Repository,
        life: Duration,
    ) -> String {
        self.issue_until(node, digest, repository, now + life.min(TICKET_LIFETIME))
    }

    fn issue_until(
        &self,
        node: &HostId,
        digest: &Digest,
        repository: &Repository,
        expires_at: Duration,
    ) -> String {
        let expires_at = u64::try_from(expires_at.as_millis()).unwrap_or(u64::MAX);
        let mut body = expires_at.to_be_bytes().to_vec();
        body.extend(format!("{}/{}", repository.registry, repository.name).bytes());
        let signature = hmac::sign(&self.key, &signed_message(node, digest, &body));
        body.extend(signature.as_ref());
        URL_SAFE_NO_PAD.encode(body)
    }

    /// The repository through which `ticket` gives `node` access to `digest`.
    pub fn check(
        &self,
        ticket: &[u8],
        node: &HostId,
        digest: &Digest,
    ) -> Result<Repository, TicketError> {
        self.check_at(unix_time(), ticket, node, digest)
    }

    /// [`Tickets::check`] at a given time.
    pub(super) fn check_at(
        &self,
        now: Duration,
        ticket: &[u8],
        node: &HostId,
        digest: &Digest,
    ) -> Result<Repository, TicketError> {
        let text = URL_SAFE_NO_PAD.decode(ticket);
        let text = text.map_err(|_| TicketError::Invalid)?;
        let (body, signature) = text
            .split_last_chunk::<SIGNATURE_LENGTH>()
            .ok_or(TicketError::Invalid)?;
        hmac::verify(&self.key, &signed_message(node, digest, body), signature)
            .map_err(|_| TicketError::Invalid)?;
        let (expires_at, repository) = body
            .split_first_chunk::<EXPIRY_LENGTH>()
            .ok_or(TicketError::Invalid)?;
        if now >= Duration::from_millis(u64::from_be_bytes(*expires_at)) {
            return Err(TicketError::Expired);
        }
        parse(repository).ok_or(TicketError::Invalid)
    }
}

fn parse(repository: &[u8]) -> Option<Repository> {
    let (registry, name) = std::str::from_utf8(repository).ok()?.split_once('/')?;
    Some(Repository {
        registry: registry.parse().ok()?,
        name: name.parse().ok()?,
    })
}

fn signed_message(node: &HostId, digest: &Digest, body: &[u8]) -> Vec<u8> {
    let mut signed_message = CONTEXT.to_vec();
    signed_message.extend((node.as_str().len() as u64).to_be_bytes());
    signed_message.extend(node.as_str().bytes());
    signed_message.extend(digest.to_wire());
    signed_message.extend(body);
    signed_message
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn repository() -> Repository {
        Repository {
            registry: "reg.test:5000".parse().unwrap(),
            name: "alice/app".parse().unwrap(),
        }
    }

    fn node(name: &str) -> HostId {
        name.parse().unwrap()
    }

    #[test]
    fn ticket_is_bound_to_node_content_and_issuer() {
        let (mine, others) = (Tickets::new().unwrap(), Tickets::new().unwrap());
        let (a, b) = (node("a"), node("b"));
        let (one, two) = (Digest::sha256(b"1"), Digest::sha256(b"2"));
        let ticket = mine.issue(&a, &one, &repository(), TICKET_LIFETIME);
        let ticket = ticket.as_bytes();
        assert_eq!(mine.check(ticket, &a, &one), Ok(repository()));
        for refused in [
            mine.check(ticket, &b, &one),
            mine.check(ticket, &a, &two),
            others.check(ticket, &a, &one),
            mine.check(b"", &a, &one),
            mine.check(&ticket[1..], &a, &one),
        ] {
            assert_eq!(refused, Err(TicketError::Invalid));
        }
    }

    #[test]
    fn ticket_expires() {
        let tickets = Tickets::new().unwrap();
        let (a, digest) = (node("a"), Digest::sha256(b"1"));
        let expired = tickets.issue_until(&a, &digest, &repository(), unix_time());
        let refused = tickets.check(expired.as_bytes(), &a, &digest);
        assert_eq!(refused, Err(TicketError::Expired));
        let long = tickets.issue(&a, &digest, &repository(), Duration::from_secs(1 << 30));
        let text = URL_SAFE_NO_PAD.decode(long).unwrap();
        let expires_at = u64::from_be_bytes(*text.first_chunk().unwrap());
        assert!(Duration::from_millis(expires_at) <= unix_time() + TICKET_LIFETIME);
    }

    proptest! {
        #[test]
        fn modified_ticket_is_refused(position in 0usize..400, bit in 0u8..8, more in 0usize..3) {
            let tickets = Tickets::new().unwrap();
            let (a, digest) = (node("a"), Digest::sha256(b"1"));
            let ticket = tickets.issue(&a, &digest, &repository(), TICKET_LIFETIME);
            let mut bytes = URL_SAFE_NO_PAD.decode(ticket).unwrap();
            let position = position % bytes.len();
            bytes[position] ^= 1 << bit;
            bytes.extend(vec![0; more]);
            let changed = URL_SAFE_NO_PAD.encode(bytes);
            let refused = tickets.check(changed.as_bytes(), &a, &digest);
            prop_assert_eq!(refused, Err(TicketError::Invalid));
        }

        #[test]
        fn no_input_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let tickets = Tickets::new().unwrap();
            prop_assert!(tickets.check(&bytes, &node("a"), &Digest::sha256(b"1")).is_err());
        }
    }
}
