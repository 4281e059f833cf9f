//! Compares the waits of pods with and without fast unpacking. Pure.
//!
//! Images differ in size, so the waits count per GB of compressed layers. They are divided as sums,
//! since the fixed cost of a small image would otherwise decide.

use darner_proto_reports::pulls::{PullOutcome, PullRecord};
use serde::{Deserialize, Serialize};

use super::views::{count_text, duration_text};
use super::waits::WaitSample;

/// A figure needs this many pulls on each side.
const MIN_PULLS: u64 = 5;
const GB: u128 = 1_000_000_000;

/// How the layers of a pull by containerd were unpacked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnpackKind {
    Fast,
    ByContainerd,
    /// Fast unpacking has begun, and has left layers to containerd.
    Abandoned,
    /// The same for lack of CPU time.
    Starved,
}

/// The pulls that were unpacked in one way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct UnpackFigures {
    /// The number of pulls.
    pub pulls: u64,
    /// The wait per GB of compressed layers, without the time in the kubelet's queue. Null for fewer than five pulls.
    pub ms_per_gb: Option<u64>,
}

/// What fast unpacking has gained.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct UnpackComparison {
    /// The answer for people.
    pub summary: String,
    /// The pulls whose layers Darner has unpacked.
    pub with: UnpackFigures,
    /// The pulls that containerd has unpacked from the start.
    pub without: UnpackFigures,
    /// The pulls in which fast unpacking has given up.
    pub abandoned: UnpackFigures,
}

impl UnpackKind {
    pub const ALL: [Self; 4] = [
        Self::Fast,
        Self::ByContainerd,
        Self::Abandoned,
        Self::Starved,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Fast => "fast",
            Self::ByContainerd => "containerd",
            Self::Abandoned => "abandoned",
            Self::Starved => "starved",
        }
    }

    /// `None` for a pull that says nothing about unpacking.
    pub fn of(record: &PullRecord) -> Option<Self> {
        if record.outcome != PullOutcome::Complete {
            return None;
        }
        let Some(unpack) = &record.fast_unpack else {
            return record
                .client
                .starts_with("containerd")
                .then_some(Self::ByContainerd);
        };
        match (unpack.layers, unpack.obstacle.as_str()) {
            (layers, _) if unpack.reason.is_empty() => (layers > 0).then_some(Self::Fast),
            (_, "cpu") => Some(Self::Starved),
            (0, "unsuitable_node" | "other_client" | "no_config" | "unavailable") => {
                Some(Self::ByContainerd)
            }
            _ => Some(Self::Abandoned),
        }
    }
}

impl UnpackFigures {
    fn of(samples: &[WaitSample], kinds: &[UnpackKind]) -> Self {
        let (mut pulls, mut ms, mut bytes) = (0, 0, 0);
        for sample in samples
            .iter()
            .filter(|it| it.unpacking.is_some_and(|kind| kinds.contains(&kind)))
        {
            pulls += 1;
            ms += u128::from(sample.wait.ready_ms.saturating_sub(sample.wait.queued_ms));
            bytes += u128::from(sample.bytes);
        }
        let per_gb = (ms * GB).checked_div(bytes).filter(|_| pulls >= MIN_PULLS);
        Self {
            pulls,
            ms_per_gb: per_gb.and_then(|it| it.try_into().ok()),
        }
    }
}

impl UnpackComparison {
    /// `None` if no node has tried fast unpacking.
    pub(super) fn of(samples: &[WaitSample]) -> Option<Self> {
        let with = UnpackFigures::of(samples, &[UnpackKind::Fast]);
        let without = UnpackFigures::of(samples, &[UnpackKind::ByContainerd]);
        let abandoned = UnpackFigures::of(samples, &[UnpackKind::Abandoned, UnpackKind::Starved]);
        let pulls = |figures: UnpackFigures| count_text(figures.pulls, "pull");
        let mut summary = match with.ms_per_gb.zip(without.ms_per_gb) {
            Some((fast, slow)) => format!(
                "With fast unpacking, pods waited {} per GB in {}. Without it, they waited {} per GB in {}.",
                duration_text(fast),
                pulls(with),
                duration_text(slow),
                pulls(without)
            ),
            None => format!(
                "A comparison needs {MIN_PULLS} pulls with fast unpacking and {MIN_PULLS} without; this period has {} and {}.",
                with.pulls, without.pulls
            ),
        };
        if abandoned.pulls > 0 {
            summary += &format!(
                " Fast unpacking gave up in {}",
                count_text(abandoned.pulls, "other pull")
            );
            summary.extend(
                abandoned
                    .ms_per_gb
                    .map(|ms| format!(", which took {} per GB", duration_text(ms))),
            );
            summary += ".";
        }
        (with.pulls + abandoned.pulls > 0).then_some(Self {
            summary,
            with,
            without,
            abandoned,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pulls::waits::{PodWait, WaitRemedy};

    fn samples(kind: UnpackKind, count: usize, seconds: u64, megabytes: u64) -> Vec<WaitSample> {
        let sample = WaitSample {
            node: "node".to_owned(),
            repository: "registry.example/app".to_owned(),
            digest: String::new(),
            private: false,
            ready_at_ms: 0,
            lacked: WaitRemedy::PrePull,
            unpacking: Some(kind),
            bytes: megabytes * 1_000_000,
            wait: PodWait {
                namespace: String::new(),
                pod: String::new(),
                ready_ms: seconds * 1000 + 7000,
                queued_ms: 7000,
                download_ms: Some(1000),
                after_download_ms: Some(seconds * 1000 - 1000),
            },
        };
        vec![sample; count]
    }

    #[test]
    fn waits_are_compared_per_gb_without_queues_and_abandoned_attempts() {
        let all = [
            samples(UnpackKind::Fast, 5, 10, 500),
            samples(UnpackKind::ByContainerd, 6, 5, 100),
            samples(UnpackKind::Starved, 2, 90, 100),
        ];
        let found = UnpackComparison::of(&all.concat()).unwrap();
        let figures =
            [found.with, found.without, found.abandoned].map(|it| (it.pulls, it.ms_per_gb));
        assert_eq!(figures, [(5, Some(20_000)), (6, Some(50_000)), (2, None)]);
        assert!(
            found.summary.ends_with("gave up in 2 other pulls."),
            "{}",
            found.summary
        );
    }

    #[test]
    fn a_few_pulls_give_no_figure_and_a_cluster_without_the_option_no_comparison() {
        let without = samples(UnpackKind::ByContainerd, 9, 5, 100);
        assert_eq!(UnpackComparison::of(&without), None);
        let few = UnpackComparison::of(&[without, samples(UnpackKind::Fast, 4, 2, 100)].concat());
        assert!(!few.unwrap().summary.contains("per GB"));
    }
}
