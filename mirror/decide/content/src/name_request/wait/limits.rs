//! How long each phase of the wait for the registry lasts, and what its end means. Pure.

use std::time::Duration;

use darner_mirror_upstream::{PrivateOpening, RegistryHealth};
use darner_proto::timeouts;

/// The early stop for content by digest. It cannot be outdated, and a pull needs several in turn.
const HANGING_BY_DIGEST: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WaitFacts {
    /// An earlier wait has run out, and the registry has not responded since.
    pub(super) continues_hang: bool,
    pub(super) resolves_name: bool,
    pub(super) is_tag: bool,
    /// `open_in_outage` applies.
    pub(super) is_listed: bool,
    /// The Hub's clients give up after ten seconds, and the Hub has no probe.
    pub(super) is_model: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitOutcome {
    /// The registry responds, so the runtime will get its tag there.
    OnlySlow,
    TimedOut,
    /// Later waits stop early.
    Hang,
}

impl WaitFacts {
    /// Until the search for held content begins.
    pub(super) fn head_start(self) -> Duration {
        match (self.continues_hang, self.resolves_name) {
            (false, _) => timeouts::PROBE_AFTER_WAIT,
            (true, true) => timeouts::HANGING_REGISTRY,
            (true, false) => HANGING_BY_DIGEST,
        }
    }

    /// The whole wait for a name that the cluster holds; `None` if that depends on a probe.
    pub(super) fn for_held(self) -> Option<Duration> {
        match (self.is_model, self.continues_hang) {
            (true, true) => Some(Duration::ZERO),
            (true, false) => Some(timeouts::SLOW_REGISTRY),
            (false, false) => Some(timeouts::HELD_NAME),
            (false, true) => (!self.resolves_name && !self.is_listed).then_some(Duration::ZERO),
        }
    }

    pub(super) fn for_held_after_probe(self, verdict: RegistryHealth) -> Duration {
        // A registry that still checks access gets time for that.
        if self.is_listed && verdict.opens_private() == PrivateOpening::AfterFailedContent {
            timeouts::SLOW_REGISTRY
        } else if verdict.is_down() || !self.resolves_name {
            Duration::ZERO
        } else {
            timeouts::HELD_NAME
        }
    }

    /// A challenge, a token and a manifest can outlast the wait together, at a registry that
    /// `has_responded_late` to each.
    pub(super) fn outcome(self, waited: Duration, has_responded_late: bool) -> WaitOutcome {
        if has_responded_late && self.is_tag && !self.is_model {
            WaitOutcome::OnlySlow
        } else if has_responded_late || self.continues_hang && waited <= timeouts::SLOW_REGISTRY {
            WaitOutcome::TimedOut
        } else {
            WaitOutcome::Hang
        }
    }
}

#[cfg(test)]
mod tests {
    use darner_mirror_upstream::DownCause::{ManifestsSilent, Silence};
    use darner_mirror_upstream::RegistryHealth::{Down, Healthy};

    use super::WaitOutcome::{Hang, OnlySlow, TimedOut};
    use super::*;

    const DIGEST: WaitFacts = WaitFacts {
        continues_hang: false,
        resolves_name: false,
        is_tag: false,
        is_listed: false,
        is_model: false,
    };
    const TAG: WaitFacts = WaitFacts {
        resolves_name: true,
        is_tag: true,
        ..DIGEST
    };
    const LISTED: WaitFacts = WaitFacts {
        is_listed: true,
        ..TAG
    };
    const MODEL: WaitFacts = WaitFacts {
        is_model: true,
        ..TAG
    };

    fn later(facts: WaitFacts) -> WaitFacts {
        WaitFacts {
            continues_hang: true,
            ..facts
        }
    }

    #[test]
    fn only_a_hang_that_goes_on_shortens_the_wait() {
        for (facts, verdict, milliseconds) in [
            (TAG, Down(Silence), 25_000),
            (DIGEST, Down(Silence), 25_000),
            (later(TAG), Down(Silence), 750),
            (later(TAG), Healthy, 25_000),
            (later(DIGEST), Healthy, 100),
            (later(LISTED), Down(Silence), 750),
            (later(LISTED), Down(ManifestsSilent), 5000),
            (MODEL, Healthy, 5000),
            (later(MODEL), Healthy, 750),
        ] {
            let wait = facts
                .for_held()
                .unwrap_or(facts.for_held_after_probe(verdict));
            assert_eq!(
                wait.max(facts.head_start()).as_millis(),
                milliseconds,
                "{facts:?} {verdict:?}"
            );
        }
    }

    #[test]
    fn only_a_long_wait_in_silence_is_a_hang() {
        for (facts, seconds, has_responded_late, outcome) in [
            (TAG, 25, false, Hang),
            (TAG, 25, true, OnlySlow),
            (DIGEST, 25, true, TimedOut),
            (MODEL, 5, true, TimedOut),
            (MODEL, 5, false, Hang),
            (later(TAG), 0, false, TimedOut),
            (later(TAG), 25, false, Hang),
        ] {
            assert_eq!(
                facts.outcome(Duration::from_secs(seconds), has_responded_late),
                outcome,
                "{facts:?} {seconds}"
            );
        }
    }
}
