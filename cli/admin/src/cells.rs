//! Formats the API's values for people. A missing value is an empty text.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use bytesize::ByteSize;
use darner_api::images::ImageSummary;
use darner_api::plan::JobPlan;
use darner_proto::hub::Revision;
use darner_proto::oci::ImageName;
use darner_service::clock::system_time;

pub(super) use darner_service::printable::printable;

/// Digits of a short digest, as in Docker.
const SHORT_DIGEST: usize = 12;

pub(super) fn optional(value: &Option<impl ToString>) -> String {
    value.as_ref().map(ToString::to_string).unwrap_or_default()
}

/// `text` if the condition holds, else nothing.
pub(super) fn text_if(condition: bool, text: &str) -> String {
    if condition { text } else { "" }.to_owned()
}

/// `KEY=VALUE` for each entry of an object.
pub(super) fn label_pairs(labels: &BTreeMap<String, String>) -> Vec<String> {
    let pairs = labels.iter().map(|(key, value)| format!("{key}={value}"));
    pairs.collect()
}

pub(super) fn labels(labels: &BTreeMap<String, String>) -> String {
    label_pairs(labels).join(",")
}

/// `registry/repository:tag` for each tag of an image; without tags, `registry/repository@digest`.
pub(super) fn tagged_names(image: &ImageSummary) -> Vec<String> {
    let repository = &image.repository;
    let with_tag = |tag| format!("{repository}:{tag}");
    match image.tags.as_slice() {
        [] => vec![format!("{repository}@{}", image.digest)],
        tags => tags.iter().map(with_tag).collect(),
    }
}

/// The job's images and files, in the order in which its items index them.
pub(super) fn content_names(images: &[String], files: &[String]) -> Vec<String> {
    let names = images.iter().chain(files);
    names.map(|name| familiar(name)).collect()
}

pub(super) fn content_cell(plan: &JobPlan) -> String {
    content_names(&plan.images, &plan.files).join(" ")
}

/// The target nodes, and whether they unpack.
pub(super) fn target(to: &str, unpack: bool) -> String {
    to.to_owned() + &text_if(unpack, "+unpack")
}

/// A model's name as `hf://…`. Other names are unchanged.
fn familiar(name: &str) -> String {
    let image = name.parse::<ImageName>().ok();
    let model = image.and_then(|image| Revision::of_repository(&image.repository));
    model.map_or_else(|| name.to_owned(), |model| model.to_string())
}

/// `part/whole`, from two fields of an item.
pub(super) fn fraction<N: std::fmt::Display>(part: N, whole: N) -> String {
    format!("{part}/{whole}")
}

/// Empty if it was not measured.
pub(super) fn milliseconds(time: Option<u64>) -> String {
    time.map(darner_api::pulls::views::duration_text)
        .unwrap_or_default()
}

pub(super) fn bytes(count: impl Into<Option<u64>>) -> String {
    number(count.into(), |count| ByteSize::b(count).to_string())
}

pub(super) fn speed(rate: Option<u64>) -> String {
    number(rate, |rate| format!("{}/s", ByteSize::b(rate)))
}

pub(super) fn seconds(seconds: Option<u32>) -> String {
    number(seconds.map(u64::from), |seconds| {
        darner_service_settings::values::show_duration(std::time::Duration::from_secs(seconds))
    })
}

pub(super) fn percent(ratio: f64) -> String {
    format!("{:.0} %", ratio * 100.0)
}

/// A Unix time in milliseconds, in RFC 3339.
pub(super) fn time(ms: impl TryInto<u64>) -> String {
    // Later times have no four-digit year, and `humantime` cannot format them.
    const MAX_MS: u64 = 253_402_300_799_000;
    number(ms.try_into().ok(), |ms| {
        let at = UNIX_EPOCH + Duration::from_millis(ms.min(MAX_MS));
        humantime::format_rfc3339_seconds(at).to_string()
    })
}

/// The age of a Unix time in milliseconds; 0 means never.
pub(super) fn ago(ms: u64) -> String {
    if ms == 0 {
        return String::new();
    }
    let at = UNIX_EPOCH + Duration::from_millis(ms);
    let age = system_time().duration_since(at).unwrap_or_default();
    age_in_words(age.as_secs())
}

fn age_in_words(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s ago"),
        120..7200 => format!("{} min ago", seconds / 60),
        7200..172_800 => format!("{} h ago", seconds / 3600),
        _ => format!("{} days ago", seconds / 86_400),
    }
}

fn number(value: Option<u64>, format: impl FnOnce(u64) -> String) -> String {
    value.map_or_else(String::new, format)
}

/// The first digits of a digest, which commands accept in its place. Any other text is unchanged.
pub(super) fn short_digest(text: &str) -> &str {
    let digest = text.split_once(':').filter(|(algorithm, hex)| {
        matches!(*algorithm, "sha256" | "sha512")
            && hex.len() >= 64
            && hex.bytes().all(|byte| byte.is_ascii_hexdigit())
    });
    digest.map_or(text, |(_, hex)| &hex[..SHORT_DIGEST])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_age_has_one_unit() {
        for (seconds, words) in [
            (3, "3 s ago"),
            (119, "119 s ago"),
            (3600, "60 min ago"),
            (86_400, "24 h ago"),
            (1_000_000, "11 days ago"),
        ] {
            assert_eq!(age_in_words(seconds), words);
        }
    }
}
