//! What upstream has given each credential, and for how long that stands for its answer. Pure.
//!
//! - While upstream answers, a grant covers only content by digest that upstream sent to this very
//!   credential, at most [`GRANT_LIFETIME`] ago. A successful `HEAD` opens no content, since a
//!   registry may check access only for `GET`.
//! - While upstream fails, a credential gets the images that upstream has resolved for it, for
//!   [`OUTAGE_GRANT_LIFETIME`] after that. Their bytes also need a `GET` of that credential to have
//!   succeeded in the repository. If the repository has public content too, only what was sent
//!   counts. The content service decides whether a tag may still stand for such an image.
//! - Revoking a grant ends both.
//!
//! A grant also ends with its token's life while upstream answers. A 401 revokes it, and so does a
//! refusal of known content.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::time::Duration;

use darner_proto::digest::Digest;

use crate::lifetimes::GRANT_LIFETIME;

/// The extended lifetime while upstream is unreachable.
pub const OUTAGE_GRANT_LIFETIME: Duration = Duration::from_secs(60 * 60);
/// The oldest grants above this number are dropped. A grant takes about two hundred bytes.
const MAX_GRANTS: usize = 100_000;

/// An HMAC of a client's credentials for one repository, from which they cannot be recovered.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct GrantKey(pub [u8; 32]);

impl fmt::Debug for GrantKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GrantKey")
    }
}

/// What a client wants while upstream is unreachable.
#[derive(Debug, Clone, Copy)]
pub struct OutageRequest {
    pub digest: Digest,
    pub is_head: bool,
    pub has_public_content: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum GrantScope {
    /// Upstream has accepted the credential. The other grants end with this one.
    Accepted,
    /// Upstream has sent some content of the repository.
    Read,
    Sent(Digest),
    /// Upstream has named this content, or a manifest that lists it.
    Resolved(Digest),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AccessGrant {
    /// The start of the unbroken run of grants of this scope.
    first: Duration,
    given: Duration,
    ends: Duration,
}

/// All grants. Times are relative to any fixed moment.
#[derive(Debug, Default)]
pub struct Grants {
    live: HashMap<(GrantKey, GrantScope), AccessGrant>,
    /// Grants in the order in which they were given, including replaced ones.
    order: VecDeque<(Duration, (GrantKey, GrantScope))>,
}

impl Grants {
    /// Records that upstream has named or sent `digest` to a credential that is valid for `life`.
    pub fn give(
        &mut self,
        now: Duration,
        key: GrantKey,
        (digest, was_sent): (Digest, bool),
        life: Duration,
    ) {
        let of_sent = [GrantScope::Read, GrantScope::Sent(digest)]
            .into_iter()
            .filter(|_| was_sent);
        for scope in of_sent.chain([GrantScope::Resolved(digest), GrantScope::Accepted]) {
            let first = self
                .live
                .get(&(key, scope))
                .map_or(now, |grant| grant.first);
            let ends = now + life.min(GRANT_LIFETIME);
            self.insert(
                (key, scope),
                AccessGrant {
                    first,
                    given: now,
                    ends,
                },
            );
        }
        self.drop_oldest(now);
    }

    /// What a resolved manifest lists is resolved too, for the rest of the manifest's time.
    pub fn extend(
        &mut self,
        now: Duration,
        key: GrantKey,
        manifest: Digest,
        listed: impl Iterator<Item = Digest>,
    ) {
        let Some(grant) = self.get(key, GrantScope::Resolved(manifest)) else {
            return;
        };
        for scope in listed.map(GrantScope::Resolved) {
            if self
                .get(key, scope)
                .is_none_or(|known| known.given < grant.given)
            {
                self.insert((key, scope), grant);
            }
        }
        self.drop_oldest(now);
    }

    pub fn revoke(&mut self, key: GrantKey) {
        self.live.remove(&(key, GrantScope::Accepted));
    }

    /// For how much longer the credential gets this content without a request to upstream.
    pub fn left(&self, now: Duration, key: GrantKey, digest: Digest) -> Option<Duration> {
        let grant = self
            .get(key, GrantScope::Sent(digest))
            .filter(|grant| now < grant.ends)?;
        Some(grant.ends - now)
    }

    /// Whether upstream has sent the credential any content of the repository within the lifetime
    /// of a grant.
    pub fn has_read(&self, now: Duration, key: GrantKey) -> bool {
        self.get(key, GrantScope::Read)
            .is_some_and(|grant| now < grant.ends)
    }

    pub fn allows_in_outage(&self, now: Duration, key: GrantKey, request: OutageRequest) -> bool {
        let lasts = |scope| {
            self.get(key, scope)
                .is_some_and(|grant| now < grant.given + OUTAGE_GRANT_LIFETIME)
        };
        if request.has_public_content {
            lasts(GrantScope::Sent(request.digest))
        } else {
            lasts(GrantScope::Resolved(request.digest))
                && (request.is_head || lasts(GrantScope::Read))
        }
    }

    /// Whether there is a grant that upstream has not revoked, even if it has expired.
    pub fn holds(&self, key: GrantKey) -> bool {
        self.live.contains_key(&(key, GrantScope::Accepted))
    }

    /// `None` for a grant from before a revocation.
    fn get(&self, key: GrantKey, scope: GrantScope) -> Option<AccessGrant> {
        let accepted = self.live.get(&(key, GrantScope::Accepted))?;
        self.live
            .get(&(key, scope))
            .copied()
            .filter(|grant| grant.given >= accepted.first)
    }

    fn insert(&mut self, key: (GrantKey, GrantScope), grant: AccessGrant) {
        self.live.insert(key, grant);
        self.order.push_back((grant.given, key));
    }

    fn drop_oldest(&mut self, now: Duration) {
        while let Some((given, key)) = self.order.front().copied() {
            let is_current = self
                .live
                .get(&key)
                .is_some_and(|grant| grant.given == given);
            let expired = given + OUTAGE_GRANT_LIFETIME <= now;
            let over_limit = self.live.len() > MAX_GRANTS || self.order.len() > 2 * MAX_GRANTS;
            if is_current && !expired && !over_limit {
                break;
            }
            if is_current {
                self.live.remove(&key);
            }
            self.order.pop_front();
        }
    }
}

#[cfg(test)]
mod tests;
