//! Decides about requests for private content, as a pure state machine. `begin` returns the first
//! step; if that is to ask upstream with the client's credentials, `proved` returns the next.
//!
//! - A client gets content only if it sends credentials that upstream accepted for the same
//!   repository at most [`GRANT_LIFETIME`] ago.
//! - Upstream is asked for each request by tag. For digests it is asked only if the content is not
//!   linked to the repository yet, or the client has no valid grant.
//! - A refusal revokes the grant immediately. A 404 does so only if the content existed before:
//!   clients request signatures and tags that do not exist, and may still read everything else.
//! - While upstream is unreachable, a grant is extended to [`OUTAGE_GRANT_LIFETIME`] after it was given, for
//!   content that is known already. Clients without a grant fall back to the registry. If upstream
//!   was unreachable a moment ago, `without_upstream` replaces `begin`.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::time::Duration;

/// The lifetime of a grant.
pub const GRANT_LIFETIME: Duration = Duration::from_secs(5 * 60);
/// The extended lifetime while upstream is unreachable.
pub const OUTAGE_GRANT_LIFETIME: Duration = Duration::from_secs(60 * 60);
/// The oldest grants above this number are dropped. A grant takes about a hundred bytes.
const MAX_GRANTS: usize = 100_000;

/// An HMAC of a client's credentials for one repository, from which they cannot be recovered.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct GrantKey(pub [u8; 32]);

impl fmt::Debug for GrantKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GrantKey")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum GrantCaller {
    Anonymous,
    /// A client that sent a password over a connection on which passwords are not allowed.
    Exposed,
    Authenticated(GrantKey),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AccessTarget {
    /// A tag; `known` if its last digest is known and not too old.
    Tag { known: bool },
    /// A digest that upstream has linked to the repository.
    Linked,
    /// Any other digest, whether it is held or not.
    Unlinked,
}

impl AccessTarget {
    fn is_known(self) -> bool {
        matches!(self, Self::Linked | Self::Tag { known: true })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct AccessAttempt {
    pub caller: GrantCaller,
    pub target: AccessTarget,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AccessStep {
    /// Let upstream answer, with its own challenge or refusal.
    Relay,
    /// Refuse, so that the client falls back to the registry.
    FallBackToRegistry,
    /// Ask upstream whether the client's credentials give access.
    Prove,
    Serve {
        /// The grant was extended, because upstream is unreachable.
        stale: bool,
    },
}

/// Upstream's response to a client's credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum UpstreamVerdict {
    Granted {
        /// The remaining lifetime of the credentials, if shorter than that of a grant.
        life: Duration,
    },
    /// Status 401 or 403.
    Refused,
    /// Status 404, or 403 for unknown content while the credentials give access to other content.
    Absent,
    /// No connection, or status 429 or 5xx.
    Unreachable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AccessGrant {
    given: Duration,
    ends: Duration,
}

/// All grants. Times are relative to any fixed moment.
#[derive(Debug, Default)]
pub struct Grants {
    live: HashMap<GrantKey, AccessGrant>,
    /// Grants in the order in which they were given, including replaced ones.
    order: VecDeque<(Duration, GrantKey)>,
}

impl Grants {
    /// The first step for a request.
    pub fn begin(&self, now: Duration, attempt: &AccessAttempt) -> AccessStep {
        match (attempt.caller, attempt.target) {
            (GrantCaller::Anonymous, _) => AccessStep::Relay,
            (GrantCaller::Exposed, _) => AccessStep::FallBackToRegistry,
            (GrantCaller::Authenticated(key), AccessTarget::Linked) if self.is_live(&key, now) => {
                AccessStep::Serve { stale: false }
            }
            (GrantCaller::Authenticated(_), _) => AccessStep::Prove,
        }
    }

    /// The next step after upstream's response.
    pub fn proved(
        &mut self,
        now: Duration,
        attempt: &AccessAttempt,
        proof: UpstreamVerdict,
    ) -> AccessStep {
        let key = match attempt.caller {
            GrantCaller::Authenticated(key) => key,
            GrantCaller::Anonymous => return AccessStep::Relay,
            GrantCaller::Exposed => return AccessStep::FallBackToRegistry,
        };
        match proof {
            UpstreamVerdict::Granted { life } => {
                self.give(key, now, life.min(GRANT_LIFETIME));
                AccessStep::Serve { stale: false }
            }
            UpstreamVerdict::Absent if !attempt.target.is_known() => AccessStep::Relay,
            UpstreamVerdict::Refused | UpstreamVerdict::Absent => {
                self.live.remove(&key);
                AccessStep::Relay
            }
            UpstreamVerdict::Unreachable if self.is_valid_in_outage(&key, now, attempt.target) => {
                AccessStep::Serve { stale: true }
            }
            UpstreamVerdict::Unreachable => AccessStep::FallBackToRegistry,
        }
    }

    /// The first step if upstream was unreachable a moment ago: clients with a grant need not wait
    /// for it. All others do, since it may respond after all.
    pub fn without_upstream(&self, now: Duration, attempt: &AccessAttempt) -> AccessStep {
        match (self.begin(now, attempt), attempt.caller) {
            (AccessStep::Prove, GrantCaller::Authenticated(key))
                if self.is_valid_in_outage(&key, now, attempt.target) =>
            {
                AccessStep::Serve { stale: true }
            }
            (step, _) => step,
        }
    }

    /// Whether the grant is extended for this target while upstream is unreachable.
    fn is_valid_in_outage(&self, key: &GrantKey, now: Duration, target: AccessTarget) -> bool {
        let grant = self.live.get(key);
        target.is_known() && grant.is_some_and(|grant| now < grant.given + OUTAGE_GRANT_LIFETIME)
    }

    /// The remaining lifetime of a grant.
    pub fn left(&self, key: &GrantKey, now: Duration) -> Duration {
        let grant = self.live.get(key);
        grant.map_or(Duration::ZERO, |grant| grant.ends.saturating_sub(now))
    }

    /// Whether there is a grant that upstream has not revoked, even if it has expired.
    pub fn holds(&self, key: &GrantKey) -> bool {
        self.live.contains_key(key)
    }

    pub fn len(&self) -> usize {
        self.live.len()
    }

    pub fn is_empty(&self) -> bool {
        self.live.is_empty()
    }

    fn is_live(&self, key: &GrantKey, now: Duration) -> bool {
        self.live.get(key).is_some_and(|grant| now < grant.ends)
    }

    fn give(&mut self, key: GrantKey, now: Duration, life: Duration) {
        let grant = AccessGrant {
            given: now,
            ends: now + life,
        };
        self.live.insert(key, grant);
        self.order.push_back((now, key));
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
