//! Formats the API's values for people. A missing value is an empty text.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytesize::ByteSize;
use darner_proto::hub::Revision;
use darner_proto::oci::ImageName;
use serde_json::Value;

pub(super) use darner_service::printable::printable;

/// Digits of a short digest, as in Docker.
const SHORT_DIGEST: usize = 12;

/// The elements of an array; none for any other value.
pub(super) fn elements(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

pub(super) fn with_spaces(list: &Value) -> String {
    joined(list, " ")
}

pub(super) fn with_commas(list: &Value) -> String {
    joined(list, ",")
}

fn joined(list: &Value, separator: &str) -> String {
    let texts: Vec<_> = elements(list).iter().map(text).collect();
    texts.join(separator)
}

/// `KEY=VALUE` for each entry of an object.
pub(super) fn label_pairs(labels: &Value) -> Vec<String> {
    let labels = labels.as_object().into_iter().flatten();
    let pairs = labels.map(|(key, value)| format!("{key}={}", text(value)));
    pairs.collect()
}

pub(super) fn labels(labels: &Value) -> String {
    label_pairs(labels).join(",")
}

/// `registry/repository:tag` for each tag of an image; without tags, `registry/repository@digest`.
pub(super) fn tagged_names(image: &Value) -> Vec<String> {
    let repository = text(&image["repository"]);
    let with_tag = |tag| format!("{repository}:{}", text(tag));
    match elements(&image["tags"]) {
        [] => vec![format!("{repository}@{}", text(&image["digest"]))],
        tags => tags.iter().map(with_tag).collect(),
    }
}

/// The job's images and files, in the order in which its items index them.
pub(super) fn content_names(job: &Value) -> Vec<String> {
    let names = elements(&job["images"])
        .iter()
        .chain(elements(&job["files"]));
    let names = names.filter_map(Value::as_str);
    names.map(familiar).collect()
}

pub(super) fn content_cell(job: &Value) -> String {
    content_names(job).join(" ")
}

/// The target nodes of a plan, and whether they unpack.
pub(super) fn target(plan: &Value) -> String {
    let unpacks = if plan["unpack"] == true {
        "+unpack"
    } else {
        ""
    };
    format!("{}{unpacks}", text(&plan["to"]))
}

/// A model's name as `hf://…`. Other names are unchanged.
fn familiar(name: &str) -> String {
    let image = name.parse::<ImageName>().ok();
    let model = image.and_then(|image| Revision::of_repository(&image.repository));
    model.map_or_else(|| name.to_owned(), |model| model.to_string())
}

/// `part/whole`, from two fields of an item.
pub(super) fn fraction(item: &Value, part: &str, whole: &str) -> String {
    format!("{}/{}", item[part], item[whole])
}

pub(super) fn bytes(count: &Value) -> String {
    number(count, |count| ByteSize::b(count).to_string())
}

pub(super) fn speed(rate: &Value) -> String {
    number(rate, |rate| format!("{}/s", ByteSize::b(rate)))
}

pub(super) fn seconds(seconds: &Value) -> String {
    number(seconds, |seconds| format!("{seconds}s"))
}

pub(super) fn percent(ratio: &Value) -> String {
    let ratio = ratio.as_f64();
    ratio.map_or_else(String::new, |ratio| format!("{:.0} %", ratio * 100.0))
}

/// A Unix time in milliseconds, in RFC 3339.
pub(super) fn time(ms: &Value) -> String {
    // Later times have no four-digit year, and `humantime` cannot format them.
    const MAX_MS: u64 = 253_402_300_799_000;
    number(ms, |ms| {
        let at = UNIX_EPOCH + Duration::from_millis(ms.min(MAX_MS));
        humantime::format_rfc3339_seconds(at).to_string()
    })
}

/// The age of a Unix time in milliseconds; 0 means never.
pub(super) fn ago(ms: &Value) -> String {
    let Some(ms) = ms.as_u64().filter(|ms| *ms > 0) else {
        return String::new();
    };
    let at = UNIX_EPOCH + Duration::from_millis(ms);
    let age = SystemTime::now().duration_since(at).unwrap_or_default();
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

fn number(value: &Value, format: impl FnOnce(u64) -> String) -> String {
    value.as_u64().map_or_else(String::new, format)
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
