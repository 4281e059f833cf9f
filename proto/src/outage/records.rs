//! Chooses the record of a tag that is served after the registry has failed. Pure; times are Unix milliseconds.
//!
//! 1. The newest record or withdrawal wins, among those of the seeds and of this node.
//! 2. If the seeds have none, those of the holders count too. Where seeds read the registry, that needs the registry to be down,
//!    since a pod can cause other failures.
//! 3. While the registry is down, a record counts as none if no node holds its image, provided that another record's image is held.
//!
//! A node collects what [`TagEvidence::next_step`] needs, one thing at a time. The forecast has all of it at once.

use std::cmp::Reverse;
use std::collections::HashMap;

use crate::digest::Digest;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClaimSource {
    Seed,
    /// This node, if it is a mirror.
    Own,
    /// Another mirror.
    Holder,
}

/// When the claims of other mirrors count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum HolderTrust {
    /// No seed reads the registry.
    Always,
    WhileDown,
    #[default]
    Never,
}

/// The registry has named `digest` for a pull of the tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordClaim {
    pub source: ClaimSource,
    pub digest: Digest,
    pub pulled_ms: u64,
    /// When the registry last had the tag, for a pull or for a renewal.
    pub seen_ms: u64,
    /// When it last let anonymous clients read the repository.
    pub public_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WithdrawalClaim {
    pub source: ClaimSource,
    pub at_ms: u64,
    pub is_of_repository: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageState {
    /// The nodes have all of it, for the platform of the node that asks.
    Held,
    Missing,
    Withdrawn,
}

#[derive(Debug, Clone, Default)]
pub struct TagEvidence {
    pub trust: HolderTrust,
    pub records: Vec<RecordClaim>,
    pub withdrawals: Vec<WithdrawalClaim>,
    pub has_asked_holders: bool,
    /// The nodes' records of other images than the newest; `None` until they are asked.
    pub earlier: Option<Vec<RecordClaim>>,
    /// `None` until the registry is probed.
    pub is_down: Option<bool>,
    pub images: HashMap<Digest, ImageState>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TagStep {
    Need(TagNeed),
    /// The newest record. Its image may be incomplete, if no other is held either.
    Newest(RecordClaim),
    /// An older record, since no node holds the image of the newest.
    Earlier(RecordClaim),
    Withdrawn,
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TagNeed {
    Holders,
    Probe,
    Image(RecordClaim),
    /// Records of other images than this one.
    Earlier(Digest),
}

impl RecordClaim {
    /// A record without a renewal.
    pub fn new(source: ClaimSource, digest: Digest, pulled_ms: u64) -> Self {
        Self {
            source,
            digest,
            pulled_ms,
            seen_ms: pulled_ms,
            public_ms: pulled_ms,
        }
    }
}

impl WithdrawalClaim {
    fn outranks(&self, record: &RecordClaim) -> bool {
        let served_ms = if self.is_of_repository {
            record.public_ms.max(record.seen_ms)
        } else {
            record.seen_ms
        };
        self.at_ms >= served_ms
    }
}

impl TagEvidence {
    pub fn next_step(&self) -> TagStep {
        self.choose().unwrap_or_else(TagStep::Need)
    }

    /// Whether it may be worth asking other mirrors.
    pub fn may_trust_holders(&self) -> bool {
        self.trusts_holders() != Ok(false)
    }

    fn choose(&self) -> Result<TagStep, TagNeed> {
        let has_claim_of = |source| {
            self.records.iter().any(|it| it.source == source)
                || self.withdrawals.iter().any(|it| it.source == source)
        };
        let seeds_decide = has_claim_of(ClaimSource::Seed);
        if !seeds_decide && !self.has_asked_holders {
            return Err(TagNeed::Holders);
        }
        let holders_count =
            !seeds_decide && has_claim_of(ClaimSource::Holder) && self.trusts_holders()?;
        let counts = |source| source != ClaimSource::Holder || holders_count;
        let withdrawals = Vec::from_iter(self.withdrawals.iter().filter(|it| counts(it.source)));
        let stands = |record: &&RecordClaim| !withdrawals.iter().any(|it| it.outranks(record));
        let records = self.records.iter().filter(|it| counts(it.source));
        let Some(&newest) = records.filter(stands).min_by_key(|it| rank(it)) else {
            return Ok(if withdrawals.is_empty() {
                TagStep::Unknown
            } else {
                TagStep::Withdrawn
            });
        };
        let without_other = match self.image(newest)? {
            ImageState::Held => return Ok(TagStep::Newest(newest)),
            ImageState::Missing => TagStep::Newest(newest),
            ImageState::Withdrawn => TagStep::Withdrawn,
        };
        if self.is_down == Some(false) {
            return Ok(without_other);
        }
        let earlier = self
            .earlier
            .as_ref()
            .ok_or(TagNeed::Earlier(newest.digest))?;
        let holders_count = self.may_trust_holders();
        // The tag has outlasted the withdrawals, as its newest record shows.
        let others = self.records.iter().chain(earlier);
        let mut others =
            Vec::from_iter(others.filter(|it| it.source != ClaimSource::Holder || holders_count));
        others.sort_by_key(|it| rank(it));
        for &other in others {
            if self.image(other)? == ImageState::Held {
                // The probe comes last. At a slow registry it takes seconds, and no node holds a new image yet.
                let is_down = self.is_down()?;
                return Ok(if is_down {
                    TagStep::Earlier(other)
                } else {
                    without_other
                });
            }
        }
        Ok(without_other)
    }

    fn trusts_holders(&self) -> Result<bool, TagNeed> {
        match self.trust {
            HolderTrust::Always => Ok(true),
            HolderTrust::WhileDown => self.is_down(),
            HolderTrust::Never => Ok(false),
        }
    }

    fn is_down(&self) -> Result<bool, TagNeed> {
        self.is_down.ok_or(TagNeed::Probe)
    }

    fn image(&self, record: RecordClaim) -> Result<ImageState, TagNeed> {
        let state = self.images.get(&record.digest);
        state.copied().ok_or(TagNeed::Image(record))
    }
}

/// The newest first, in the same order on every node.
fn rank(record: &RecordClaim) -> impl Ord + use<> {
    Reverse((record.pulled_ms, record.digest))
}

#[cfg(test)]
mod tests {
    use ClaimSource::{Holder, Own, Seed};
    use HolderTrust::{Always, Never, WhileDown};

    use super::*;

    /// An image is named by the time of its pull. Those at odd times are not held, and the one at 8 is withdrawn.
    fn record((source, at_ms): (ClaimSource, u8)) -> RecordClaim {
        RecordClaim::new(source, Digest::sha256(&[at_ms]), at_ms.into())
    }

    /// The result, after the steps that have led to it.
    fn run(
        (trust, is_down): (HolderTrust, bool),
        records: &[(ClaimSource, u8)],
        withdrawals: &[(ClaimSource, u64)],
    ) -> String {
        let withdrawals = withdrawals.iter().map(|&(source, at_ms)| WithdrawalClaim {
            source,
            at_ms,
            is_of_repository: false,
        });
        let mut evidence = TagEvidence {
            trust,
            records: records.iter().copied().map(record).collect(),
            withdrawals: withdrawals.collect(),
            ..TagEvidence::default()
        };
        let mut steps = String::new();
        loop {
            match evidence.next_step() {
                TagStep::Need(TagNeed::Holders) => {
                    steps += "holders, ";
                    evidence.has_asked_holders = true;
                }
                TagStep::Need(TagNeed::Probe) => {
                    steps += "probe, ";
                    evidence.is_down = Some(is_down);
                }
                TagStep::Need(TagNeed::Earlier(_)) => {
                    evidence.earlier = Some(vec![record((Holder, 2))])
                }
                TagStep::Need(TagNeed::Image(record)) => {
                    let state = match record.pulled_ms {
                        8 => ImageState::Withdrawn,
                        at_ms if at_ms % 2 == 1 => ImageState::Missing,
                        _ => ImageState::Held,
                    };
                    evidence.images.insert(record.digest, state);
                }
                TagStep::Newest(it) | TagStep::Earlier(it) => {
                    return format!("{steps}{}", it.pulled_ms);
                }
                other => return format!("{steps}{other:?}"),
            }
        }
    }

    #[test]
    fn seeds_come_first_and_holders_only_while_they_are_trusted() {
        let (down, failing) = ((WhileDown, true), (WhileDown, false));
        for (cluster, records, withdrawals, expected) in [
            (down, &[(Seed, 2), (Seed, 4), (Holder, 6)][..], &[][..], "4"),
            (down, &[(Seed, 2), (Own, 4)], &[(Holder, 5)], "4"),
            (down, &[(Seed, 2), (Holder, 6)], &[(Seed, 3)], "Withdrawn"),
            (down, &[(Own, 4)], &[(Seed, 3)], "4"),
            (down, &[(Own, 2)], &[], "holders, 2"),
            (down, &[(Own, 2), (Holder, 4)], &[], "holders, probe, 4"),
            (
                down,
                &[(Holder, 4)],
                &[(Holder, 5)],
                "holders, probe, Withdrawn",
            ),
            (failing, &[(Own, 2), (Holder, 4)], &[], "holders, probe, 2"),
            (failing, &[(Holder, 4)], &[], "holders, probe, Unknown"),
            ((Never, true), &[(Holder, 4)], &[], "holders, Unknown"),
            ((Always, false), &[(Own, 2), (Holder, 4)], &[], "holders, 4"),
        ] {
            assert_eq!(
                run(cluster, records, withdrawals),
                expected,
                "{cluster:?} {records:?} {withdrawals:?}"
            );
        }
    }

    #[test]
    fn an_image_that_no_node_holds_gives_way_only_while_the_registry_is_down() {
        for (cluster, records, expected) in [
            ((WhileDown, true), &[(Seed, 7), (Own, 5)][..], "probe, 2"),
            ((WhileDown, true), &[(Seed, 7), (Own, 4)], "probe, 4"),
            ((WhileDown, true), &[(Seed, 9), (Own, 8)], "probe, 2"),
            ((WhileDown, false), &[(Seed, 7), (Own, 4)], "probe, 7"),
            ((WhileDown, false), &[(Seed, 8)], "probe, Withdrawn"),
            ((Never, true), &[(Seed, 7)], "7"),
        ] {
            assert_eq!(
                run(cluster, records, &[]),
                expected,
                "{cluster:?} {records:?}"
            );
        }
    }
}
