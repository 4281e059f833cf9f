//! The result of a look-up, and its conversion to and from the reply between nodes.

use bytes::Bytes;
use darner_mirror_upstream::{UpstreamRefusal, declared_media_type};
use darner_proto::digest::Digest;
use darner_proto::id::{Host, Role};
use darner_proto::name::Reference;
use darner_proto::peer::{FailureCause, LookupFailure, ResolveReply, ResolveTarget, Resolved};

use super::{MAX_MANIFEST, freshness};
use crate::served_from::ServedFrom;

/// What a name means, and whether anyone may read it.
#[derive(Debug, Clone)]
pub enum LookupAnswer {
    /// It exists and is public.
    Found(PublicContent),
    /// Anonymous clients do not get it. Only upstream can say what a client with credentials gets.
    Refused(LookupRefusal),
    /// Upstream has removed it; this is the last public answer.
    Removed(PublicContent),
    /// Upstream gave no usable answer.
    Unavailable(LookupFailure),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LookupRefusal {
    pub kind: RefusalKind,
    /// `None` if another node reports the refusal, or the registry demands a login.
    pub response: Option<UpstreamRefusal>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalKind {
    NotFound,
    /// The target is refused, which says nothing about other content.
    Target,
    /// The repository is not public.
    Repository,
}

impl LookupAnswer {
    pub fn failure(&self) -> Option<FailureCause> {
        match self {
            Self::Unavailable(failure) => Some(failure.cause),
            _ => None,
        }
    }

    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Refused(refusal) if refusal.kind == RefusalKind::NotFound)
    }
}

impl From<RefusalKind> for LookupAnswer {
    fn from(kind: RefusalKind) -> Self {
        Self::Refused(LookupRefusal {
            kind,
            response: None,
        })
    }
}

impl From<FailureCause> for LookupAnswer {
    fn from(cause: FailureCause) -> Self {
        Self::Unavailable(cause.into())
    }
}

/// Public content, as upstream described it.
#[derive(Debug, Clone)]
pub struct PublicContent {
    pub digest: Digest,
    /// As upstream sent it; empty for a blob.
    pub media_type: String,
    /// Bytes.
    pub size: u64,
    /// A manifest's bytes, which have the digest; empty for a blob.
    pub content: Bytes,
    /// The source of the manifest's bytes, or of the answer about a blob.
    pub from: ServedFrom,
    /// Milliseconds since upstream confirmed it.
    pub age_ms: u64,
    /// Milliseconds for which the repository still counts as public.
    pub public_ms: u64,
    /// Beyond its freshness time; upstream cannot be asked, or no longer has it.
    pub stale: bool,
    /// The registry has answered without a challenge, so it tells every runtime the same.
    pub unchallenged: bool,
}

impl PublicContent {
    /// A fresh answer without the bytes of a manifest.
    pub fn new(digest: Digest, size: u64, from: ServedFrom, age_ms: u64) -> Self {
        Self {
            digest,
            media_type: String::new(),
            size,
            content: Bytes::new(),
            from,
            age_ms,
            public_ms: freshness::public_left(age_ms, false),
            stale: false,
            unchallenged: false,
        }
    }

    #[must_use]
    pub fn with_manifest(self, media_type: String, content: Bytes) -> Self {
        Self {
            media_type,
            size: content.len() as u64,
            content,
            ..self
        }
    }
}

impl From<LookupAnswer> for ResolveReply {
    fn from(answer: LookupAnswer) -> Self {
        match answer {
            LookupAnswer::Found(found) | LookupAnswer::Removed(found) => Self::Found(Resolved {
                digest: found.digest,
                media_type: found.media_type,
                size: found.size,
                age_ms: found.age_ms,
                public_ms: found.public_ms,
                stale: found.stale,

                unchallenged: found.unchallenged,
                content: found.content.into(),
            }),
            LookupAnswer::Refused(refusal) => match refusal.kind {
                RefusalKind::NotFound => Self::NotFound,
                RefusalKind::Target => Self::TargetRefused,
                RefusalKind::Repository => Self::NotPublic,
            },
            LookupAnswer::Unavailable(failure) => Self::Unavailable {
                failure,
                backoff: std::time::Duration::ZERO,
                withdrawal: None,
            },
        }
    }
}

/// The digest that `target` names, if it names one.
pub fn digest_of(target: &ResolveTarget) -> Option<&Digest> {
    match target {
        ResolveTarget::Manifest(Reference::Digest(digest)) | ResolveTarget::Blob(digest) => {
            Some(digest)
        }
        ResolveTarget::Manifest(Reference::Tag(_)) => None,
    }
}

/// Converts another node's reply; `None` if it does not match the request. The bytes were verified
/// against their digest on arrival.
pub(super) fn accept(
    reply: ResolveReply,
    target: &ResolveTarget,
    host: &Host,
) -> Option<LookupAnswer> {
    let is_seed = host.role == Role::Seed;
    let found = match reply {
        ResolveReply::Found(found) => found,
        ResolveReply::NotPublic => return Some(RefusalKind::Repository.into()),
        ResolveReply::TargetRefused => return Some(RefusalKind::Target.into()),
        ResolveReply::NotFound => return Some(RefusalKind::NotFound.into()),
        ResolveReply::Unavailable { failure, .. } => {
            return Some(LookupAnswer::Unavailable(failure));
        }
    };
    let length = found.content.len() as u64;
    let fits = match target {
        ResolveTarget::Manifest(_) => (1..=MAX_MANIFEST).contains(&length) && found.size == length,
        ResolveTarget::Blob(_) => length == 0,
    };
    if !fits || digest_of(target).is_some_and(|requested| *requested != found.digest) {
        return None;
    }
    let written = declared_media_type(&found.content).filter(|_| !is_seed);
    Some(LookupAnswer::Found(PublicContent {
        digest: found.digest,
        media_type: written.unwrap_or(found.media_type),
        size: found.size,
        content: found.content.into(),
        from: if is_seed {
            ServedFrom::Seed
        } else {
            ServedFrom::Peer
        },
        age_ms: found.age_ms,
        public_ms: found.public_ms,
        stale: found.stale,
        unchallenged: found.unchallenged,
    }))
}

#[cfg(test)]
mod tests {
    use darner_mock::host;

    use super::*;

    fn reply(content: &[u8], size: u64) -> ResolveReply {
        ResolveReply::Found(Resolved {
            digest: Digest::sha256(content),
            media_type: "application/x".to_owned(),
            size,
            age_ms: 5,
            public_ms: 6,
            stale: false,
            unchallenged: true,
            content: content.to_vec(),
        })
    }

    #[test]
    fn reply_that_does_not_match_the_request_is_rejected() {
        let tag = ResolveTarget::Manifest(Reference::Tag("v1".parse().unwrap()));
        let by_digest =
            |bytes: &[u8]| ResolveTarget::Manifest(Reference::Digest(Digest::sha256(bytes)));
        let blob = ResolveTarget::Blob(Digest::sha256(b""));
        let seed = host("other", Role::Seed);
        assert!(accept(reply(b"m", 1), &tag, &seed).is_some());
        assert!(accept(reply(b"m", 1), &by_digest(b"m"), &seed).is_some());
        assert!(accept(reply(b"m", 1), &by_digest(b"n"), &seed).is_none());
        assert!(accept(reply(b"m", 2), &tag, &seed).is_none());
        assert!(accept(reply(b"", 0), &tag, &seed).is_none());
        assert!(accept(reply(b"", 7), &blob, &seed).is_some());
        assert!(accept(reply(b"m", 1), &blob, &seed).is_none());
    }

    #[test]
    fn a_mirror_is_trusted_only_for_what_the_digest_proves() {
        let tag = ResolveTarget::Manifest(Reference::Tag("v1".parse().unwrap()));
        let manifest = br#"{"mediaType":"a/b"}"#;
        let found = |role| match accept(reply(manifest, 19), &tag, &host("other", role)) {
            Some(LookupAnswer::Found(found)) => found.media_type,
            other => panic!("{other:?}"),
        };
        assert_eq!(found(Role::Mirror), "a/b");
        assert_eq!(found(Role::Seed), "application/x");
    }

    #[test]
    fn the_source_of_an_answer_is_recorded() {
        let tag = ResolveTarget::Manifest(Reference::Tag("v1".parse().unwrap()));
        let from = |role| match accept(reply(b"m", 1), &tag, &host("other", role)) {
            Some(LookupAnswer::Found(found)) => found.from,
            other => panic!("{other:?}"),
        };
        assert_eq!(from(Role::Seed), ServedFrom::Seed);
        assert_eq!(from(Role::Mirror), ServedFrom::Peer);
    }
}
