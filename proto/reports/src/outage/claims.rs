//! Asks a node what it knows of a name (`POST /v1/claims`, `ClaimQuestion` in `peer.proto`).
//!
//! Times travel as ages, so the nodes' clocks may differ. The sender of a question counts them from
//! before it has asked, and the receiver from the question's arrival. So a record never gets newer
//! on its way from node to node.

use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use darner_proto::name::{Reference, Repository};
use darner_proto::wire;

use super::choice::{ClaimedRecord, RecordWeight, TagClaim};

/// A record and a withdrawal, each public and private.
const MAX_CLAIMS: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimQuestion {
    pub repository: Repository,
    pub reference: Reference,
    /// The sender lists the repository in `open_in_outage`.
    pub wants_private: bool,
    /// The registry has removed the tag, so records count for the time of `keep_removed`.
    pub is_removed: bool,
    /// The receiver is an owner, and first has the registry confirm what the sender holds under the
    /// name.
    pub confirm: Option<HeldDigest>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldDigest {
    pub digest: Digest,
    /// Milliseconds since the registry named it for a pull.
    pub age_ms: u64,
}

impl ClaimQuestion {
    pub fn new(repository: &Repository, reference: &Reference) -> Self {
        Self {
            repository: repository.clone(),
            reference: reference.clone(),
            wants_private: false,
            is_removed: false,
            confirm: None,
        }
    }
}

impl From<&ClaimQuestion> for wire::ClaimQuestion {
    fn from(question: &ClaimQuestion) -> Self {
        let held = question.confirm;
        Self {
            repository: Some((&question.repository).into()),
            reference: question.reference.to_string(),
            private: question.wants_private,
            removed: question.is_removed,
            held_digest: held.map(|it| it.digest.to_wire().into()),
            held_age_ms: held.map_or(0, |it| it.age_ms),
        }
    }
}

impl TryFrom<wire::ClaimQuestion> for ClaimQuestion {
    type Error = Invalid;

    fn try_from(question: wire::ClaimQuestion) -> Result<Self, Invalid> {
        let (repository, age_ms) = (question.repository, question.held_age_ms);
        let repository = repository.ok_or_else(|| Invalid::new("repository", "is missing"))?;
        let held = question.held_digest.map(|it| Digest::from_wire(&it));
        Ok(Self {
            repository: repository.try_into()?,
            reference: question.reference.parse()?,
            wants_private: question.private,
            is_removed: question.removed,
            confirm: held
                .transpose()?
                .map(|digest| HeldDigest { digest, age_ms }),
        })
    }
}

pub fn claims_to_wire(claims: &[TagClaim], arrived_ms: u64) -> wire::Claims {
    // The time 0 must stay 0 on a node whose clock is ahead.
    let age = |at_ms| match at_ms {
        0 => u64::MAX,
        at_ms => arrived_ms.saturating_sub(at_ms),
    };
    let claims = claims.iter().map(|claim| match *claim {
        TagClaim::Record(record) => wire::Claim {
            digest: Some(record.digest.to_wire().into()),
            age_ms: age(record.pulled_ms),
            seen_age_ms: age(record.seen_ms),
            private: record.is_private,
            hides_public: record.hides_public,
            vouches: record.weight == RecordWeight::Vouching,
            expired: record.weight == RecordWeight::Expired,
        },
        TagClaim::Withdrawal { at_ms, is_private } => wire::Claim {
            age_ms: age(at_ms),
            private: is_private,
            ..wire::Claim::default()
        },
    });
    wire::Claims {
        claims: claims.collect(),
        declined: false,
    }
}

/// Fails if the node has two records of one kind, with which it would count as two nodes.
pub fn claims_from_wire(sent: &wire::Claims, asked_ms: u64) -> Result<Vec<TagClaim>, Invalid> {
    let records = |private| {
        let claims = sent.claims.iter();
        claims
            .filter(|it| it.digest.is_some() && it.private == private)
            .count()
    };
    if sent.claims.len() > MAX_CLAIMS || records(true) > 1 || records(false) > 1 {
        return Err(Invalid::new("claims", "are too many for one node"));
    }
    let claims = sent.claims.iter().map(|claim| {
        let (at_ms, is_private) = (asked_ms.saturating_sub(claim.age_ms), claim.private);
        let Some(digest) = &claim.digest else {
            return Ok(TagClaim::Withdrawal { at_ms, is_private });
        };
        Ok(TagClaim::Record(ClaimedRecord {
            digest: Digest::from_wire(digest)?,
            pulled_ms: at_ms,
            seen_ms: asked_ms.saturating_sub(claim.seen_age_ms),
            weight: match (claim.expired, claim.vouches) {
                (true, _) => RecordWeight::Expired,
                (false, true) => RecordWeight::Vouching,
                (false, false) => RecordWeight::Unvouched,
            },
            is_private,
            hides_public: is_private && claim.hides_public,
        }))
    });
    claims.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(pulled_ms: u64) -> TagClaim {
        TagClaim::Record(ClaimedRecord::new(Digest::sha256(b"a"), pulled_ms))
    }

    #[test]
    fn times_follow_the_clock_of_the_node_that_asks() {
        let withdrawal = |at_ms| TagClaim::Withdrawal {
            at_ms,
            is_private: true,
        };
        let sent = claims_to_wire(&[record(900), withdrawal(0)], 1000);
        assert_eq!(
            claims_from_wire(&sent, 5000).unwrap(),
            [record(4900), withdrawal(0)]
        );
    }

    #[test]
    fn one_node_cannot_pose_as_two() {
        assert!(claims_from_wire(&claims_to_wire(&[record(1), record(2)], 5), 5).is_err());
    }
}
