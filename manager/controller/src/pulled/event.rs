//! Parses the kubelet's `Pulled` events. Any tenant that may create events can forge one. Pure.
//!
//! The messages are those of `pkg/kubelet/images/image_manager.go`, from Kubernetes 1.26 on. The
//! first time is the runtime's pull, and the second includes the kubelet's queue. Later versions
//! append the image's size.

use chrono::DateTime;
use darner_proto::id::HostId;
use darner_proto::oci::ImageName;
use serde::Deserialize;

/// client-go puts this before the latest message when a pod has many events with one reason.
const COMBINED: &str = "(combined from similar events): ";
const MAX_MESSAGE: usize = 1024;
const MAX_NAME: usize = 253;
const MAX_WAIT_MS: u64 = 6 * 3_600_000;
/// Go's units, in nanoseconds. One that begins like another comes first.
const UNITS: [(&str, u64); 6] = [
    ("ns", 1),
    ("µs", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
];

/// Only texts, so that no value which the API server accepts can break the watch.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct EventFields {
    pub(super) metadata: EventMetadata,
    involved_object: EventSubject,
    source: EventOrigin,
    message: String,
    last_timestamp: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct EventMetadata {
    namespace: String,
    pub(super) resource_version: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct EventSubject {
    kind: String,
    name: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct EventOrigin {
    component: String,
    host: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KubeletPull {
    pub(super) node: HostId,
    /// The event's own, which the API server has checked against its author's permissions.
    pub(super) namespace: String,
    pub(super) pod: String,
    pub(super) image: ImageName,
    /// Unix time in ms on the node's clock, rounded down to a second.
    pub(super) ended_ms: u64,
    /// The runtime's part of `ready_ms`.
    pub(super) pull_ms: u64,
    pub(super) ready_ms: u64,
}

impl KubeletPull {
    /// `None` for an image that was present, and for anything that a kubelet does not write.
    pub(super) fn parse(event: &EventFields) -> Option<Self> {
        let is_of_kubelet =
            event.source.component == "kubelet" && event.involved_object.kind == "Pod";
        let message =
            Some(&*event.message).filter(|it| is_of_kubelet && it.len() <= MAX_MESSAGE)?;
        let message = message.strip_prefix(COMBINED).unwrap_or(message);
        let (image, times) = message
            .strip_prefix("Successfully pulled image \"")?
            .split_once("\" in ")?;
        let (pull, ready) = times
            .split_once(" including waiting)")?
            .0
            .split_once(" (")?;
        let (pull_ms, ready_ms) = (go_duration_ms(pull)?, go_duration_ms(ready)?);
        let ended = DateTime::parse_from_rfc3339(event.last_timestamp.as_deref()?).ok()?;
        let ended_ms = u64::try_from(ended.timestamp()).ok()? * 1000;
        let is_possible =
            pull_ms <= ready_ms && ready_ms <= MAX_WAIT_MS.min(ended_ms) && !image.contains("://");
        is_possible.then_some(Self {
            node: event.source.host.parse().ok()?,
            namespace: object_name(&event.metadata.namespace)?,
            pod: object_name(&event.involved_object.name)?,
            image: image.parse().ok()?,
            ended_ms,
            pull_ms,
            ready_ms,
        })
    }

    /// The earliest time at which the runtime can have begun.
    pub(super) fn started_ms(&self) -> u64 {
        self.ended_ms - self.pull_ms
    }
}

fn object_name(text: &str) -> Option<String> {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
    ((1..=MAX_NAME).contains(&text.len()) && text.bytes().all(is_allowed)).then(|| text.to_owned())
}

/// Parses what Go's `Duration.String` writes, such as `1m44.643s`.
fn go_duration_ms(mut text: &str) -> Option<u64> {
    let mut nanoseconds = 0_u128;
    loop {
        let (number, rest) =
            text.split_at(text.find(|it: char| !it.is_ascii_digit() && it != '.')?);
        let (name, unit) = UNITS.into_iter().find(|(name, _)| rest.starts_with(name))?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
        let scale = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
        let scaled =
            |digits: &str| Some(u128::from(digits.parse::<u32>().ok()?) * u128::from(unit));
        nanoseconds += scaled(whole)? + scaled(fraction)? / scale;
        text = &rest[name.len()..];
        if text.is_empty() {
            return (nanoseconds / 1_000_000).try_into().ok();
        }
    }
}
