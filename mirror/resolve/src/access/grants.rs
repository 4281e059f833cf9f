//! What upstream has given each credential, and for how long that stands for its answer. Pure.
//!
//! - While upstream answers, a grant covers only content by digest that upstream sent to this very credential, at most
//!   [`GRANT_LIFETIME`] ago. A successful `HEAD` opens no content, since a registry may check access only for `GET`.
//! - While upstream is unreachable, a grant lasts for [`OUTAGE_GRANT_LIFETIME`], and covers the whole repository. In a
//!   repository that also has public content, a success says nothing about other content, so it covers none.
//! - Revoking a grant ends both.
//!
//! A grant also ends with its token's life while upstream answers. A 401 revokes it, and so does a refusal of known
//! content.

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
    /// Upstream has answered a request for the repository.
    Names,
    /// Upstream has sent content of the repository.
    Repository,
    Content(Digest),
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
    /// Records that upstream accepted a credential that is valid for `life`, and the content that upstream has `sent` to it.
    pub fn give(&mut self, now: Duration, key: GrantKey, sent: Option<Digest>, life: Duration) {
        let of_content = sent
            .into_iter()
            .flat_map(|digest| [GrantScope::Repository, GrantScope::Content(digest)]);
        for scope in of_content.chain([GrantScope::Names]) {
            let first = self
                .live
                .get(&(key, scope))
                .map_or(now, |grant| grant.first);
            let ends = now + life.min(GRANT_LIFETIME);
            self.live.insert(
                (key, scope),
                AccessGrant {
                    first,
                    given: now,
                    ends,
                },
            );
            self.order.push_back((now, (key, scope)));
        }
        self.drop_oldest(now);
    }

    pub fn revoke(&mut self, key: GrantKey) {
        for scope in [GrantScope::Names, GrantScope::Repository] {
            self.live.remove(&(key, scope));
        }
    }

    /// For how much longer the credential gets this content without a request to upstream.
    pub fn left(&self, now: Duration, key: GrantKey, digest: Digest) -> Option<Duration> {
        let grant = self
            .of_content(key, digest)
            .filter(|grant| now < grant.ends)?;
        Some(grant.ends - now)
    }

    /// Whether upstream has sent the credential any content of the repository within the lifetime of a grant.
    pub fn has_read(&self, now: Duration, key: GrantKey) -> bool {
        let grant = self.live.get(&(key, GrantScope::Repository));
        grant.is_some_and(|grant| now < grant.ends)
    }

    pub fn allows_in_outage(&self, now: Duration, key: GrantKey, request: OutageRequest) -> bool {
        let grant = if request.has_public_content {
            self.of_content(key, request.digest)
        } else {
            let scope = if request.is_head {
                GrantScope::Names
            } else {
                GrantScope::Repository
            };
            self.live.get(&(key, scope))
        };
        grant.is_some_and(|grant| now < grant.given + OUTAGE_GRANT_LIFETIME)
    }

    /// Whether there is a grant that upstream has not revoked, even if it has expired.
    pub fn holds(&self, key: GrantKey) -> bool {
        self.live.contains_key(&(key, GrantScope::Names))
    }

    /// The grant for a content, unless it is from before a revocation.
    fn of_content(&self, key: GrantKey, digest: Digest) -> Option<&AccessGrant> {
        let repository = self.live.get(&(key, GrantScope::Repository))?;
        let content = self.live.get(&(key, GrantScope::Content(digest)));
        content.filter(|content| content.given >= repository.first)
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
