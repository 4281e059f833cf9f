//! How long pods waited for their images, by the kubelets' events. Every time here was measured.
//! Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::query::TotalsPeriod;
use super::unpacking::{UnpackComparison, UnpackKind};
use super::views::{count_text, duration_text};

const MINUTE_MS: u64 = 60_000;
/// The lengths that a step can have, in minutes.
const STEP_MINUTES: [u64; 7] = [1, 5, 15, 60, 6 * 60, 24 * 60, 14 * 24 * 60];
const MIN_STEPS: u64 = 12;
const MAX_STEPS: u64 = 60;

/// The time that a pod waited for the image of a pull, by its kubelet's `Pulled` event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct PodWait {
    /// The pod's namespace; empty for viewers.
    pub namespace: String,
    /// The pod's name; empty for viewers.
    pub pod: String,
    /// The whole time until the image was ready.
    pub ready_ms: u64,
    /// The part before the download, mostly behind the node's other pulls.
    pub queued_ms: u64,
    /// The part from the first request to the last byte; null unless the mirror served the whole pull.
    pub download_ms: Option<u64>,
    /// The rest, mostly unpacking. Events are dated to the second, so up to a second of it may have come before the download.
    pub after_download_ms: Option<u64>,
}

/// What shortens a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub enum WaitRemedy {
    /// The image is on the node before its pod.
    PrePull,
    /// Darner unpacks layers while they download.
    FastUnpack,
    /// A new node's pods wait for its mirror.
    StartupTaint,
    /// The kubelet pulls the images of several pods at once.
    ParallelPulls,
}

/// A part of a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum WaitPart {
    Download,
    /// The rest of a pull that is not divided further.
    Pull,
    Queue,
    UnpackingByContainerd,
    StarvedUnpacking,
    /// Nothing unpacks these layers faster.
    Unpacking,
    BeforeMirror,
}

/// A wait, with what statistics need to know about its pull.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitSample {
    pub node: String,
    /// `registry/repository`
    pub repository: String,
    /// The manifest's digest; empty if the mirror has not seen it.
    pub digest: String,
    pub private: bool,
    /// Unix time in ms.
    pub ready_at_ms: u64,
    /// What the pull lacked, or pre-pulling if it lacked nothing else.
    pub lacked: WaitRemedy,
    /// `None` if it was not recorded.
    pub unpacking: Option<UnpackKind>,
    /// What the mirror has sent for the pull.
    pub bytes: u64,
    pub wait: PodWait,
}

/// The times until images were ready, in some pulls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct WaitFigures {
    /// The number of pulls.
    pub pulls: u64,
    /// Null without pulls.
    pub median_ms: Option<u64>,
    /// The 95th percentile.
    pub p95_ms: Option<u64>,
    /// The longest time.
    pub longest_ms: Option<u64>,
}

/// How long pods waited for images in a period. Pulls that needed no layer do not count.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct PodWaits {
    /// The answer in one line, for people.
    pub summary: String,
    /// All pulls for which a kubelet has reported a time.
    pub total: WaitFigures,
    /// The repositories with the longest waits, the longest first.
    pub items: Vec<RepositoryWaits>,
    /// The length of a step.
    pub step_ms: u64,
    /// `total` over time, until the last pull.
    pub steps: Vec<WaitStep>,
    /// Missing if no node has tried fast unpacking in the period.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fast_unpack: Option<UnpackComparison>,
    /// The nodes on which fast unpacking lacks CPU time; missing if that is not the largest part of any image's waits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_step: Option<String>,
}

/// The waits for all tags of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RepositoryWaits {
    /// `registry/repository`
    pub name: String,
    /// What applies to the largest part of these waits.
    pub remedy: WaitRemedy,
    /// That part and its remedy, in words.
    pub advice: String,
    #[serde(flatten)]
    pub figures: WaitFigures,
}

/// The waits that ended in one step of a period.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct WaitStep {
    /// Its start, as Unix time in ms.
    pub start_ms: u64,
    #[serde(flatten)]
    pub figures: WaitFigures,
}

impl PodWait {
    /// `namespace/pod`; empty for viewers.
    pub fn pod_name(&self) -> String {
        match self.pod.as_str() {
            "" => String::new(),
            pod => format!("{}/{pod}", self.namespace),
        }
    }

    pub(super) fn sentence(&self) -> String {
        let (ready, queued) = (duration_text(self.ready_ms), duration_text(self.queued_ms));
        match self.download_ms.zip(self.after_download_ms) {
            Some((download, after)) => format!(
                "The image was ready in {ready}: {queued} queued, {} for the download and {} after the last byte.",
                duration_text(download),
                duration_text(after)
            ),
            None => format!("The image was ready in {ready}, of which {queued} queued."),
        }
    }
}

impl WaitRemedy {
    pub const ALL: [Self; 4] = [
        Self::PrePull,
        Self::FastUnpack,
        Self::StartupTaint,
        Self::ParallelPulls,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::PrePull => "pre_pull",
            Self::FastUnpack => "fast_unpack",
            Self::StartupTaint => "startup_taint",
            Self::ParallelPulls => "parallel_pulls",
        }
    }
}

impl WaitPart {
    fn advice(self) -> (WaitRemedy, &'static str) {
        match self {
            Self::Download => (
                WaitRemedy::PrePull,
                "mostly the download: pre-pull it with the chart's pins or rollouts.enabled",
            ),
            Self::Pull => (
                WaitRemedy::PrePull,
                "pre-pull it with the chart's pins or rollouts.enabled",
            ),
            Self::Queue => (
                WaitRemedy::ParallelPulls,
                "mostly the kubelet's queue: set serializeImagePulls: false, or raise maxParallelImagePulls",
            ),
            Self::UnpackingByContainerd => (
                WaitRemedy::FastUnpack,
                "mostly unpacking: turn on fast unpacking with the chart's fastUnpack.enabled",
            ),
            Self::StarvedUnpacking => (
                WaitRemedy::FastUnpack,
                "mostly unpacking: give fast unpacking more CPU time with the chart's fastUnpack.resources",
            ),
            Self::Unpacking => (
                WaitRemedy::PrePull,
                "mostly unpacking: pre-pull it with the chart's pins or rollouts.enabled",
            ),
            Self::BeforeMirror => (
                WaitRemedy::StartupTaint,
                "make new nodes wait for their mirror with the chart's startupTaint.enabled",
            ),
        }
    }

    /// `samples` has the latest first.
    fn largest(samples: &[&WaitSample]) -> Self {
        // The latest pull tells what would unpack faster today, also for the earlier ones.
        let latest = samples.iter().find(|it| it.wait.download_ms.is_some());
        let latest_kind = samples.iter().find_map(|it| it.unpacking);
        let unpacking = match latest.map(|it| it.lacked) {
            Some(WaitRemedy::FastUnpack) => Self::UnpackingByContainerd,
            _ if latest_kind == Some(UnpackKind::Starved) => Self::StarvedUnpacking,
            _ => Self::Unpacking,
        };
        let mut times = BTreeMap::<Self, u64>::new();
        let mut add = |part, ms| *times.entry(part).or_default() += ms;
        for WaitSample { lacked, wait, .. } in samples {
            if *lacked == WaitRemedy::StartupTaint {
                add(Self::BeforeMirror, wait.ready_ms);
                continue;
            }
            add(Self::Queue, wait.queued_ms);
            match wait.download_ms.zip(wait.after_download_ms) {
                Some((download, after)) => {
                    add(Self::Download, download);
                    add(unpacking, after);
                }
                None => add(Self::Pull, wait.ready_ms.saturating_sub(wait.queued_ms)),
            }
        }
        let largest = times.into_iter().min_by_key(|(_, ms)| Reverse(*ms));
        largest.map_or(Self::Pull, |(part, _)| part)
    }
}

impl WaitFigures {
    /// Percentiles are by nearest rank, so each is the time of a real pull.
    pub fn of<'a>(waits: impl IntoIterator<Item = &'a PodWait>) -> Self {
        let mut times = Vec::from_iter(waits.into_iter().map(|wait| wait.ready_ms));
        times.sort_unstable();
        let percentile = |percent: usize| {
            let rank = (times.len() * percent).div_ceil(100);
            times.get(rank.checked_sub(1)?).copied()
        };
        Self {
            pulls: times.len() as u64,
            median_ms: percentile(50),
            p95_ms: percentile(95),
            longest_ms: percentile(100),
        }
    }

    fn of_samples(samples: &[&WaitSample]) -> Self {
        Self::of(samples.iter().map(|it| &it.wait))
    }
}

impl PodWaits {
    /// `samples` has the latest first, and lacks earlier ones if `is_partial`. The figures include repositories that
    /// `items` does not name.
    pub fn new(
        period: TotalsPeriod,
        samples: &[WaitSample],
        is_partial: bool,
        names_private: bool,
        limit: usize,
    ) -> Self {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for sample in samples.iter().filter(|it| names_private || !it.private) {
            by_name.entry(&sample.repository).or_default().push(sample);
        }
        let mut items = Vec::from_iter(by_name.into_iter().map(|(name, samples)| {
            let (remedy, advice) = WaitPart::largest(&samples).advice();
            RepositoryWaits {
                name: name.clone(),
                remedy,
                advice: advice.to_owned(),
                figures: WaitFigures::of_samples(&samples),
            }
        }));
        items.sort_by_key(|item| Reverse(item.figures.longest_ms));
        items.truncate(limit);
        let total = WaitFigures::of(samples.iter().map(|it| &it.wait));
        let summary = match total.median_ms.zip(total.p95_ms) {
            Some((median, p95)) => format!(
                "Pods waited a median of {} for an image, and {} at the 95th percentile, in {}{} {}.",
                duration_text(median),
                duration_text(p95),
                if is_partial { "the latest " } else { "" },
                count_text(total.pulls, "pull"),
                period.text()
            ),
            None => format!(
                "No kubelet has reported the time of a pull {}.",
                period.text()
            ),
        };
        let (step_ms, steps) = steps(samples);
        Self {
            summary,
            total,
            items,
            step_ms,
            steps,
            fast_unpack: UnpackComparison::of(samples),
            next_step: None,
        }
    }

    /// Adds the note of the nodes on which fast unpacking lacks CPU time, unless pods have mostly waited for something else.
    pub fn with_starved_nodes(self, note: Option<String>) -> Self {
        let (_, advice) = WaitPart::StarvedUnpacking.advice();
        let matters = self.items.is_empty() || self.items.iter().any(|it| it.advice == advice);
        Self {
            next_step: note.filter(|_| matters),
            ..self
        }
    }
}

/// Steps that are as short as the range of the samples allows, so that a trial of some minutes has a chart too.
fn steps(samples: &[WaitSample]) -> (u64, Vec<WaitStep>) {
    let times = || samples.iter().map(|it| it.ready_at_ms);
    let Some((first, last)) = times().min().zip(times().max()) else {
        return (MINUTE_MS, Vec::new());
    };
    let lengths = STEP_MINUTES.map(|minutes| minutes * MINUTE_MS);
    let fitting = lengths
        .into_iter()
        .find(|step| last / step - first / step < MAX_STEPS);
    let step_ms = fitting.unwrap_or(lengths[lengths.len() - 1]);
    let mut by_step = BTreeMap::<_, Vec<_>>::new();
    for sample in samples {
        by_step
            .entry(sample.ready_at_ms / step_ms)
            .or_default()
            .push(sample);
    }
    let end = last / step_ms + 1;
    let count = (end - first / step_ms).clamp(MIN_STEPS, MAX_STEPS);
    let steps = (end.saturating_sub(count)..end).map(|number| WaitStep {
        start_ms: number * step_ms,
        figures: WaitFigures::of_samples(by_step.get(&number).map_or(&[], Vec::as_slice)),
    });
    (step_ms, steps.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pulls::query::PeriodQuery;

    #[test]
    fn starved_unpacking_is_named_only_if_it_is_the_largest_part() {
        for ([queued_ms, download, after], remedy, words) in [
            ([6700, 100, 300], WaitRemedy::ParallelPulls, "queue"),
            ([100, 3000, 900], WaitRemedy::PrePull, "download"),
            ([100, 900, 3000], WaitRemedy::FastUnpack, "CPU time"),
        ] {
            let sample = WaitSample {
                node: "node".to_owned(),
                repository: "registry.example/app".to_owned(),
                digest: String::new(),
                private: false,
                ready_at_ms: 0,
                lacked: WaitRemedy::PrePull,
                unpacking: Some(UnpackKind::Starved),
                bytes: 1,
                wait: PodWait {
                    namespace: String::new(),
                    pod: String::new(),
                    ready_ms: queued_ms + download + after,
                    queued_ms,
                    download_ms: Some(download),
                    after_download_ms: Some(after),
                },
            };
            let period = PeriodQuery::default().period(1 << 40).unwrap();
            let waits = PodWaits::new(period, &[sample], false, true, 9);
            let waits = waits.with_starved_nodes(Some("node".to_owned()));
            let item = &waits.items[0];
            assert!(
                item.remedy == remedy && item.advice.contains(words),
                "{item:?}"
            );
            assert_eq!(waits.next_step.is_some(), remedy == WaitRemedy::FastUnpack);
        }
    }
}
