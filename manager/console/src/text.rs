//! Formats numbers and times for people.

use std::time::{Duration, UNIX_EPOCH};

use bytesize::ByteSize;
use darner_manager::sort;
use maud::{Html, html};

pub(super) use darner_manager::users::clock;

/// Such as `34.5 MiB`.
pub(super) fn bytes(count: u64) -> String {
    ByteSize::b(count).to_string()
}

/// Such as `34.5 MiB/s`.
pub(super) fn speed(bytes_per_second: u64) -> String {
    format!("{}/s", bytes(bytes_per_second))
}

/// With a thin space between thousands.
pub(super) fn number(count: u64) -> String {
    let digits = count.to_string();
    let groups = digits.as_bytes().rchunks(3).rev();
    let groups: Vec<_> = groups.map(String::from_utf8_lossy).collect();
    groups.join("\u{202f}")
}

/// The text, or a dash in its place.
pub(super) fn or_dash(text: Option<impl ToString>) -> String {
    text.map_or("–".to_owned(), |text| text.to_string())
}

/// The texts with commas between them, or a dash if there is none.
pub(super) fn list(texts: &[String]) -> String {
    or_dash((!texts.is_empty()).then(|| texts.join(", ")))
}

/// One text to a line.
pub(super) fn lines(texts: impl IntoIterator<Item = impl AsRef<str>>) -> Html {
    html! { @for text in texts { (text.as_ref()) br; } }
}

/// One name to a line. They may be broken anywhere, so that a digest does not widen its table.
pub(super) fn names(names: impl IntoIterator<Item = impl AsRef<str>>) -> Html {
    html! { div.long { (lines(names)) } }
}

/// A reason in a list. It is cut to one line, so its object's own page must have all of it.
pub(super) fn brief(reason: &str) -> Html {
    html! { p.reason.brief title=(reason) { (reason) } }
}

/// The beginning of a digest, with all of it as a tooltip.
pub(super) fn digest(digest: &str) -> Html {
    html! { code title=(digest) { (short(digest)) } }
}

/// `1 node`, `2 nodes`.
pub(super) fn count(count: usize, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}

/// Such as `97.5 %`.
pub(super) fn percent(ratio: f64) -> String {
    format!("{:.1} %", ratio * 100.0)
}

/// `part` of `whole` in percent; 0 if `whole` is 0.
pub(super) fn hundredths(part: u64, whole: u64) -> u64 {
    match whole {
        0 => 0,
        whole => u64::try_from(u128::from(part) * 100 / u128::from(whole)).unwrap_or(100),
    }
}

/// The shares of `parts` in percent. They add up to 100, unless all parts are 0.
pub(super) fn shares(parts: &[u64]) -> Vec<u64> {
    let whole: u128 = parts.iter().map(|part| u128::from(*part)).sum();
    if whole == 0 {
        return vec![0; parts.len()];
    }
    let exact = parts.iter().map(|part| u128::from(*part) * 100);
    let (mut shares, rests): (Vec<_>, Vec<_>) = exact
        .map(|part| (u64::try_from(part / whole).unwrap_or(100), part % whole))
        .unzip();
    let mut largest: Vec<_> = (0..parts.len()).collect();
    sort::by_key(&mut largest, |at| std::cmp::Reverse(rests[*at]));
    let missing = 100 - shares.iter().sum::<u64>();
    for at in largest
        .into_iter()
        .take(usize::try_from(missing).unwrap_or(0))
    {
        shares[at] += 1;
    }
    shares
}

/// A name that may be broken behind each slash.
pub(super) fn breakable(name: &str) -> Html {
    html! { @for part in name.split_inclusive('/') { (part) wbr; } }
}

/// The note that names the period of a page's traffic.
pub(super) fn traffic_period(since_ms: u64) -> Html {
    let since = darner_api::pulls::views::utc_text(since_ms);
    html! { p.note { "Traffic since " (since) " UTC. " a href="/savings" { "Savings" } " has other periods." } }
}

/// A digest shortened to the first characters.
pub(super) fn short(digest: &str) -> &str {
    digest.get(..19).unwrap_or(digest)
}

/// A unix time in ms, as `3 s ago` or `in 2 h`, with the exact time as a tooltip.
pub(super) fn time(ms: u64) -> Html {
    let now = darner_manager::time::now().unsigned_abs();
    let seconds = now.abs_diff(ms) / 1000;
    let relative = if ms > now {
        format!("in {}", duration(seconds))
    } else {
        format!("{} ago", duration(seconds))
    };
    let (written, exact) = exactly(ms);
    html! { time datetime=(written) title=(exact) { (relative) } }
}

/// A unix time in ms, to the second.
pub(super) fn exact_time(ms: u64) -> Html {
    let (written, exact) = exactly(ms);
    html! { time datetime=(written) { (exact) } }
}

fn exactly(ms: u64) -> (String, String) {
    let at = UNIX_EPOCH + Duration::from_millis(ms);
    let written = humantime::format_rfc3339_seconds(at).to_string();
    let exact = written.replace('T', " ").replace('Z', " UTC");
    (written, exact)
}

/// Such as `90 s` or `6 h`.
pub(super) fn duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped() {
        assert_eq!(number(7), "7");
        assert_eq!(number(1_234_567), "1\u{202f}234\u{202f}567");
        assert_eq!(hundredths(1, 3), 33);
        assert_eq!(hundredths(u64::MAX, u64::MAX), 100);
        assert_eq!(hundredths(1, 0), 0);
        assert_eq!(clock(50_700_000), "14:05");
    }

    #[test]
    fn shares_add_up() {
        assert_eq!(shares(&[1, 1, 1]), [34, 33, 33]);
        assert_eq!(shares(&[0, 995, 5]), [0, 100, 0]);
        assert_eq!(shares(&[0, 0]), [0, 0]);
        assert_eq!(shares(&[u64::MAX, u64::MAX, u64::MAX, 0]), [34, 33, 33, 0]);
    }

    #[test]
    fn times_are_shown_relative_to_now() {
        let now = darner_manager::time::now().unsigned_abs();
        let text = |ms| time(ms).into_string();
        assert!(text(now - 3_600_000).contains(">60 min ago<"));
        assert!(text(now - 3 * 86_400_000).contains(">3 days ago<"));
        assert!(text(now + 10_000_000).contains(">in 2 h<"));
    }
}
