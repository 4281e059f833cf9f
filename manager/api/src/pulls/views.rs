//! A pull and a disk as the API shows them, each with its explanation in one line, and the words
//! that the console and the command line share. Pure.

use bytesize::ByteSize;
use chrono::DateTime;
use darner_proto::amounts::{ByteSource, WaitCause, WaitTimes};
use darner_proto::digest::Digest;
use darner_proto_reports::pulls::{
    DiskUsage, FastUnpack, PullOutcome, PullProblem, PullRecord, PulledLayer,
};
use serde::{Deserialize, Serialize};

use super::waits::PodWait;

const UNPACKING: &str = "unpacking";
/// The summary of a pull that takes this long names its peers.
const SLOW_PULL_MS: u64 = 2000;

/// A pull on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct PullView {
    /// The node.
    pub node: String,
    /// The image or model, as a user would type it.
    pub name: String,
    /// Where the time went, or why the mirror did not serve the pull: one line for people.
    pub summary: String,
    /// The sum of `bytes`.
    pub total_bytes: u64,
    /// The largest of `bytes`; null without bytes.
    pub main_source: Option<ByteSource>,
    /// The largest of `waits_ms`; null if the pull took no time or bypassed the mirror.
    pub waited_for: Option<WaitCause>,
    /// The wait for unpacking, by Darner or by the runtime. Missing unless that was longer than the wait in `waited_for`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waited_for_unpacking_ms: Option<u64>,
    /// Missing unless the manager has a kubelet's event for this pull.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_wait: Option<PodWait>,
    #[serde(flatten)]
    pub record: PullRecord,
}

/// What fills a node's disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct DiskView {
    /// The node.
    pub node: String,
    /// The answer in one line, for people.
    pub summary: String,
    /// When the node last reported a change, as Unix time in ms.
    pub reported_ms: u64,
    /// The sum of all kinds of content.
    pub total_bytes: u64,
    #[serde(flatten)]
    pub usage: DiskUsage,
}

impl PullView {
    pub fn new(node: String, record: PullRecord) -> Self {
        Self {
            node,
            name: record.name(),
            summary: explanation(&record),
            total_bytes: record.bytes.total(),
            main_source: record.bytes.largest(),
            waited_for: match record.outcome {
                PullOutcome::Bypassed => None,
                // The client's pauses between its retries are not what has held the pull up.
                PullOutcome::Failed => WaitTimes {
                    client: 0,
                    ..record.waits_ms
                }
                .largest(),
                _ => record.waits_ms.largest(),
            },
            waited_for_unpacking_ms: record.unpacking_wait_ms(),
            pod_wait: None,
            record,
        }
    }

    /// A pull that was running when its node last reported it, with the outcome that it gets instead.
    pub fn interrupted(node: String, mut record: PullRecord) -> Self {
        record.detail = "its node has stopped reporting".to_owned();
        Self::new(node, record)
    }

    pub fn with_wait(mut self, wait: Option<PodWait>) -> Self {
        if let Some(wait) = &wait {
            let after = wait
                .after_download_ms
                .filter(|_| wait.after_download_ms > wait.download_ms);
            self.waited_for_unpacking_ms = self.waited_for_unpacking_ms.max(after);
            let rest = self
                .summary
                .strip_prefix("Took ")
                .map(|rest| format!("The mirror took {rest}"));
            self.summary = format!(
                "{} {}",
                wait.sentence(),
                rest.as_ref().unwrap_or(&self.summary)
            );
        }
        Self {
            pod_wait: wait,
            ..self
        }
    }

    /// The longest wait, in one word.
    pub fn longest_wait(&self) -> Option<&'static str> {
        match self.waited_for_unpacking_ms {
            Some(_) => Some(UNPACKING),
            None => self.waited_for.map(|it| self.name_of(it)),
        }
    }

    /// With fast unpacking, the client of the layers is Darner's own process.
    pub fn name_of(&self, cause: WaitCause) -> &'static str {
        let is_unpacked = |it: &FastUnpack| it.layers > 0 && it.reason.is_empty();
        match cause {
            WaitCause::Client if self.record.fast_unpack.as_ref().is_some_and(is_unpacked) => {
                UNPACKING
            }
            cause => cause.as_str(),
        }
    }

    /// `None` if no request reached the mirror.
    pub fn download_ms(&self) -> Option<u64> {
        let has_requests = self.record.problem != Some(PullProblem::NotReady);
        let measured = self.pod_wait.as_ref().and_then(|wait| wait.download_ms);
        measured.or(has_requests.then_some(self.record.duration_ms))
    }

    /// The pull as lists have it.
    pub fn without_layers(mut self) -> Self {
        let layers = std::mem::take(&mut self.record.layers);
        self.record.layers_left_off += layers.len() as u64;
        self
    }
}

/// The offset and the length of a layer's bar in a timeline of `width` units. Each bar has at least one.
pub fn bar_of(layer: &PulledLayer, pull_duration_ms: u64, width: u64) -> (u64, u64) {
    let position = |ms: u64| ms.saturating_mul(width) / pull_duration_ms.max(1);
    let start = position(layer.start_ms).min(width - 1);
    let end = position(layer.start_ms.saturating_add(layer.duration_ms));
    (start, end.clamp(start + 1, width) - start)
}

fn explanation(record: &PullRecord) -> String {
    let took = duration_text(record.duration_ms);
    let start = match record.outcome {
        PullOutcome::Running => format!("Running for {took}"),
        PullOutcome::Complete => format!("Took {took}"),
        PullOutcome::Checked => format!("Needed no layer and took {took}"),
        PullOutcome::Cancelled => format!("The client left after {took}"),
        PullOutcome::Failed => format!("Failed after {took}"),
        PullOutcome::Refused => "Refused".to_owned(),
        PullOutcome::Unknown => {
            return format!(
                "The outcome is unknown: after {took}, {}. The client may have finished at the registry.",
                record.detail
            );
        }
        PullOutcome::Bypassed => "Bypassed the mirror".to_owned(),
    };
    if let Some(problem) = record.problem {
        let remedy = match record.outcome {
            PullOutcome::Bypassed if problem != PullProblem::PassedOn => {
                "; darner pulls bypassed has the remedy"
            }
            _ => "",
        };
        return format!("{start}: {}{remedy}.", reason_text(problem, &record.detail));
    }
    let wait = record.waits_ms.largest().map(|cause| {
        let waited = duration_text(record.waits_ms[cause]);
        let limit = if cause == WaitCause::Limit {
            in_brackets(&record.detail)
        } else {
            String::new()
        };
        format!(", {waited} of it waiting for {}{limit}", cause_text(cause))
    });
    let unpacking = record.unpacking_wait_ms().map(duration_text);
    let wait = unpacking
        .map(|waited| format!(", {waited} of it waiting for {UNPACKING}"))
        .or(wait);
    let source = record.bytes.largest().map(|source| {
        let (part, whole) = (
            size_text(record.bytes[source]),
            size_text(record.bytes.total()),
        );
        let amount = if part == whole {
            whole
        } else {
            format!("{part} of {whole}")
        };
        format!("; {amount} came from {}", source_text(source))
    });
    format!(
        "{start}{}{}.{}{}{}",
        wait.unwrap_or_default(),
        source.unwrap_or_default(),
        peers_text(record),
        resolution_text(&record.resolution),
        record
            .fast_unpack
            .as_ref()
            .map(unpack_text)
            .unwrap_or_default()
    )
}

/// A slow link of this node shows as a low rate from all peers, and a slow peer as a single name.
fn peers_text(record: &PullRecord) -> String {
    if record.peers.is_empty() || record.duration_ms < SLOW_PULL_MS {
        return String::new();
    }
    let rate = |bytes: u64| size_text(bytes.saturating_mul(1000) / record.duration_ms);
    let peers = record
        .peers
        .iter()
        .map(|it| format!("{} ({}/s)", it.node, rate(it.bytes)));
    format!(" The main peers were {}.", Vec::from_iter(peers).join(", "))
}

/// Most reasons describe an ordinary pull, so only those of an outage get a text.
fn resolution_text(resolution: &str) -> String {
    if resolution == darner_proto_reports::pulls::OPENED_IN_OUTAGE {
        return " The registry was down, so this private image was served without a check of access (open_in_outage).".to_owned();
    }
    if !resolution.starts_with("stale_") {
        return String::new();
    }
    format!(
        " The registry did not confirm the image, so the last known one was served ({resolution})."
    )
}

fn unpack_text(unpack: &FastUnpack) -> String {
    let done = format!(
        " Darner unpacked {} in {}",
        count_text(unpack.layers, "layer"),
        duration_text(unpack.duration_ms)
    );
    match (unpack.layers, unpack.reason.as_str()) {
        (0, "") => String::new(),
        (_, "") => format!("{done}."),
        (0, reason) => format!(" Unpacking was left to containerd: {reason}."),
        (_, reason) => format!("{done}, and left the rest to containerd: {reason}."),
    }
}

impl DiskView {
    pub fn new(node: String, reported_ms: u64, usage: DiskUsage) -> Self {
        let kinds = [
            (usage.image_bytes, "images"),
            (usage.model_bytes, "models"),
            (usage.file_bytes, "files"),
            (usage.layer_bytes, "other layers"),
        ];
        let total_bytes = kinds.iter().map(|kind| kind.0).fold(0, u64::saturating_add);
        let parts = kinds.iter().filter(|(bytes, _)| *bytes > 0);
        let parts: Vec<_> = parts
            .map(|(bytes, kind)| format!("{} of {kind}", size_text(*bytes)))
            .collect();
        let largest = usage.items.first().map(|item| {
            format!(
                "; {} takes {}",
                item_name(&item.name, item.digest),
                size_text(item.size_bytes)
            )
        });
        let summary = match total_bytes {
            0 => format!("{node} stores nothing."),
            _ => format!(
                "{node} stores {}{}.",
                parts.join(", "),
                largest.unwrap_or_default()
            ),
        };
        Self {
            node,
            summary,
            reported_ms,
            total_bytes,
            usage,
        }
    }
}

/// The name of an item, else its digest.
pub fn item_name(name: &str, digest: Option<Digest>) -> String {
    match (name, digest) {
        ("", Some(digest)) => digest.to_string(),
        ("", None) => "content without a name".to_owned(),
        (name, _) => name.to_owned(),
    }
}

/// The path of a model's file, else the first digits of the digest.
pub fn layer_name(layer: &PulledLayer) -> String {
    match layer.path.as_str() {
        "" => layer.digest.hex().chars().take(12).collect(),
        path => path.to_owned(),
    }
}

/// Why the mirror did not serve a pull, with the error from its record.
pub fn reason_text(problem: PullProblem, detail: &str) -> String {
    format!("{}{}", problem_text(problem), in_brackets(detail))
}

fn in_brackets(detail: &str) -> String {
    match detail {
        "" => String::new(),
        detail => format!(" ({detail})"),
    }
}

pub fn problem_text(problem: PullProblem) -> &'static str {
    match problem {
        PullProblem::NotMirrored => "the mirror does not serve this registry",
        PullProblem::NoCredentials => "the client sent the mirror no credentials",
        PullProblem::Busy => "the mirror was busy",
        PullProblem::PassedOn => "the response was passed on and not stored",
        PullProblem::Blocked => "a rule blocks this content",
        PullProblem::Denied => "the registry refused the client's credentials",
        PullProblem::NotFound => "the registry has no such content",
        PullProblem::Unavailable => "no source delivered",
        PullProblem::NotReady => "the node's mirror was not ready yet",
    }
}

fn cause_text(cause: WaitCause) -> &'static str {
    match cause {
        WaitCause::Registry => "the registry",
        WaitCause::Limit => "a limit",
        WaitCause::Peer => "other nodes",
        WaitCause::Disk => "the disk",
        WaitCause::Client => "the client",
        WaitCause::Cpu => "CPU time",
    }
}

fn source_text(source: ByteSource) -> &'static str {
    match source {
        ByteSource::Store => "the node's store",
        ByteSource::SameZone => "peers",
        ByteSource::OtherZone => "peers in other zones",
        ByteSource::Seed => "seeds",
        ByteSource::SeedOtherZone => "seeds in other zones",
        ByteSource::Registry => "the registry",
        ByteSource::Patch => "earlier layers, by a patch",
    }
}

/// A source for the cell of a table.
pub fn source_label(source: ByteSource) -> &'static str {
    match source {
        ByteSource::Store => "store",
        ByteSource::SameZone => "peer",
        ByteSource::OtherZone => "peer (other zone)",
        ByteSource::Seed => "seed",
        ByteSource::SeedOtherZone => "seed (other zone)",
        ByteSource::Registry => "registry",
        ByteSource::Patch => "saved by a patch",
    }
}

/// Such as `40 ms`, `2.5 s` or `3 min 20 s`.
pub fn duration_text(ms: u64) -> String {
    match ms {
        0..1000 => format!("{ms} ms"),
        1000..120_000 => format!("{}.{} s", ms / 1000, ms % 1000 / 100),
        _ => format!("{} min {} s", ms / 60_000, ms % 60_000 / 1000),
    }
}

pub fn size_text(bytes: u64) -> String {
    ByteSize::b(bytes).to_string()
}

pub fn signed_size_text(bytes: i64) -> String {
    let sign = if bytes < 0 { "-" } else { "" };
    format!("{sign}{}", size_text(bytes.unsigned_abs()))
}

/// `1 pull`, `2 pulls`.
pub fn count_text(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Such as `2026-07-01 12:00`.
pub fn utc_text(ms: u64) -> String {
    let time = ms.try_into().ok().and_then(DateTime::from_timestamp_millis);
    time.unwrap_or_default()
        .format("%Y-%m-%d %H:%M")
        .to_string()
}
