//! Decides whether a request for a manifest is sent to a registry that has just failed the same
//! client. Pure.
//!
//! A registry may fail anonymous requests and answer an account, or the other way round. So the
//! first request of each sender always goes, and so does the next step after an answer. A *repeat*
//! follows a failure of the same sender. It must leave a reserve: for the other sender, and under a
//! rate limit also for a last round after a pause.

use darner_proto::peer::FailureCause;

/// Requests for manifests that one request of a client causes at a failing registry, on all nodes
/// together.
const MAX_ATTEMPTS: u8 = 8;
/// A `HEAD`, the `GET` that replaces it, and one retry.
const MAX_SHARE: u8 = 3;
/// One request of each sender.
const ROUND: u8 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestSender {
    Anonymous,
    /// The client's credentials, or the operator's.
    Account,
}

#[derive(Debug)]
pub(crate) struct Attempts {
    left: u8,
    keeps_reserve: bool,
    /// How the last request of each sender has failed.
    failed: [Option<FailureCause>; 2],
}

impl Attempts {
    pub(super) fn whole() -> Self {
        Self {
            keeps_reserve: true,
            ..Self::share(MAX_ATTEMPTS)
        }
    }

    pub(super) fn share(attempts: u8) -> Self {
        Self {
            left: attempts.min(MAX_ATTEMPTS),
            keeps_reserve: false,
            failed: [None; 2],
        }
    }

    /// Fails with the cause of the last request if another one cannot be afforded.
    pub(crate) fn admit(&self, sender: RequestSender) -> Result<(), FailureCause> {
        let Some(cause) = self.failed[sender as usize] else {
            return Ok(());
        };
        let reserve = match cause {
            _ if !self.keeps_reserve => 0,
            FailureCause::RateLimited => 2 * ROUND,
            _ => ROUND,
        };
        (self.left > reserve).then_some(()).ok_or(cause)
    }

    pub(crate) fn spend(&mut self) {
        self.left = self.left.saturating_sub(1);
    }

    pub(crate) fn record(&mut self, sender: RequestSender, failure: Option<FailureCause>) {
        self.failed[sender as usize] = failure;
    }

    pub(super) fn share_of_owner(&self) -> u8 {
        (self.left / 2).min(MAX_SHARE)
    }

    /// An owner may lack a route that this node has, so only its rate limit makes this node's
    /// request a repeat.
    pub(super) fn charge_owner(&mut self, share: u8, cause: FailureCause) {
        let used = match cause {
            FailureCause::Pending | FailureCause::TimedOut => share.min(1),
            _ => share,
        };
        self.left = self.left.saturating_sub(used);
        if cause == FailureCause::RateLimited {
            self.record(RequestSender::Anonymous, Some(cause));
        }
    }

    pub(super) fn next_round(&mut self) -> Option<bool> {
        (self.left >= ROUND).then(|| {
            self.failed = [None; 2];
            self.left <= MAX_SHARE + ROUND
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Sends as many of `wanted` failing requests as are admitted.
    fn fail(attempts: &mut Attempts, sender: RequestSender, wanted: u8, cause: FailureCause) -> u8 {
        let mut sent = 0;
        while sent < wanted && attempts.admit(sender).is_ok() {
            attempts.spend();
            attempts.record(sender, Some(cause));
            sent += 1;
        }
        sent
    }

    proptest! {
        #[test]
        fn a_lasting_failure_costs_at_most_eight_requests_and_a_rate_limit_gets_a_last_round(
            has_owner: bool,
            is_limit: bool,
            (anonymous, own) in (1..20u8, 0..20u8),
        ) {
            let cause = if is_limit { FailureCause::RateLimited } else { FailureCause::Status(503) };
            let (mut attempts, mut sent, mut is_last) = (Attempts::whole(), 0, !is_limit);
            loop {
                if has_owner {
                    let share = attempts.share_of_owner();
                    sent += fail(&mut Attempts::share(share), RequestSender::Anonymous, anonymous, cause);
                    attempts.charge_owner(share, cause);
                }
                sent += fail(&mut attempts, RequestSender::Anonymous, anonymous, cause);
                let of_account = fail(&mut attempts, RequestSender::Account, own, cause);
                prop_assert!(of_account >= own.min(1));
                sent += of_account;
                if is_last {
                    break;
                }
                is_last = attempts.next_round().expect("a round after the pause");
            }
            prop_assert!(sent <= MAX_ATTEMPTS, "{sent}");
        }
    }
}
