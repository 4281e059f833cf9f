//! Sizes, rates, durations and log filters as users write them. Flags, settings, forms and the API
//! all use these parsers.
//!
//! A text that a release has accepted keeps its value. If it is ambiguous or absurd, a warning says
//! how it was read. Forms and the API cannot warn before they act, so they refuse such a text: see
//! [`Reading::strict`].

pub mod json;
mod log;
#[cfg(test)]
mod tests;

use std::io::Write as _;
use std::time::Duration;

use bytesize::{ByteSize, GB, GIB, KB, KIB, MB, MIB, PIB, TB, TIB};

pub use log::log_filter;

/// Above the numbers that users write when they mean megabytes or megabits.
const MIN_USUAL_RATE: u64 = 10 * KIB;
const DAY_SECONDS: u64 = 24 * 3600;
pub const YEAR: Duration = Duration::from_secs(366 * DAY_SECONDS);

/// A parsed value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reading<T> {
    pub value: T,
    /// The value with its unit, unambiguously.
    pub shown: String,
    /// How the text was read, if the user may have meant something else.
    pub warning: Option<String>,
    given: String,
}

impl<T> Reading<T> {
    pub fn new(given: &str, value: T, shown: String) -> Self {
        Self {
            value,
            shown,
            warning: None,
            given: given.to_owned(),
        }
    }

    /// Adds a warning if `is_doubtful` and there is none yet.
    #[must_use]
    pub fn warn_if(mut self, is_doubtful: bool, advice: &str) -> Self {
        if is_doubtful && self.warning.is_none() {
            self.warning = Some(format!(
                "{:?} is read as {}; {advice}",
                self.given, self.shown
            ));
        }
        self
    }

    /// The value of a flag. Prints its warning to standard error.
    pub fn for_flag(self) -> T {
        if let Some(warning) = self.warning {
            let _ = writeln!(std::io::stderr(), "warning: {warning}");
        }
        self.value
    }

    /// The value, if it has no warning.
    ///
    /// # Errors
    /// The warning.
    pub fn strict(self) -> Result<T, String> {
        self.warning.map_or(Ok(self.value), Err)
    }
}

/// Parses a number of bytes: `20 GiB`, `20Gi` or `1.5TB`.
///
/// # Errors
/// The text is not a size.
pub fn size(text: &str) -> Result<Reading<u64>, String> {
    let size = bytes(text).ok_or_else(|| format!("{text:?} is not a size such as 20GiB"))?;
    Ok(Reading::new(text, size, show_size(size))
        .warn_if(
            (1..MIB).contains(&size),
            "if you meant more, write a unit as in 20GiB",
        )
        .warn_if(size > PIB, "no disk is that large: check the unit"))
}

/// Parses a rate into bytes per second: `50MB/s` or `50MB`, and in bits `400 Mbit/s` or `10Gbps`.
///
/// # Errors
/// The text is not a rate.
pub fn rate(text: &str) -> Result<Reading<u64>, String> {
    let lower = text.trim().to_ascii_lowercase();
    let amount = lower
        .trim_end_matches("/sec")
        .trim_end_matches("/s")
        .trim_end();
    let bits = ["bit", "bits", "bps"]
        .iter()
        .find_map(|end| amount.strip_suffix(end));
    let rate = match bits {
        Some(number) => bytes(&format!("{number}b")).map(|bits| bits / 8),
        None => bytes(amount),
    };
    let rate = rate.ok_or_else(|| format!("{text:?} is not a rate such as 50MB/s or 400Mbit/s"))?;
    // Network engineers write b for bits and B for bytes. A prefix alone is bits to Kubernetes, and
    // bytes to curl.
    let is_ambiguous = match bits {
        Some(_) => amount.ends_with("bps") && text.contains('B'),
        None => amount.contains(char::is_alphabetic) && !text.contains('B'),
    };
    let shown = match rate {
        0..125_000 => show_rate(rate),
        _ => format!(
            "{} ({:.0} Mbit/s)",
            show_rate(rate),
            rate as f64 / 125_000.0
        ),
    };
    Ok(Reading::new(text, rate, shown)
        .warn_if(
            is_ambiguous,
            "write bytes as in 50MB/s, and bits as in 400Mbit/s",
        )
        .warn_if(
            (1..MIN_USUAL_RATE).contains(&rate),
            "pulls stall at this rate: write a unit as in 50MB/s or 400Mbit/s",
        )
        .warn_if(rate > TIB, "no network is that fast: check the unit"))
}

/// Parses a duration: `30s`, `1h 30m`, `1.5h` or `7 days`.
///
/// # Errors
/// The text is not a duration.
pub fn duration(text: &str) -> Result<Reading<Duration>, String> {
    let terms = terms(text.trim());
    let is_months = |term: &str| term.trim_matches(|it: char| !it.is_alphabetic()) == "M";
    let has_months = terms.iter().any(|term| is_months(term));
    // Term by term, because the library panics on some sums that overflow.
    let sum = terms.iter().try_fold(Duration::ZERO, |sum, term| {
        let zero = if term.starts_with('.') { "0" } else { "" };
        // Case matters only beside an M. That refuses 1H30M, which means minutes.
        let term = if has_months {
            format!("{zero}{term}")
        } else {
            format!("{zero}{}", term.to_ascii_lowercase())
        };
        sum.checked_add(humantime::parse_duration(&term).ok()?)
    });
    let sum =
        sum.ok_or_else(|| format!("{text:?} is not a span of time such as 30s, 1h30m or 7d"))?;
    let has_two_numbers = |term: &&str| {
        let words = term.split_whitespace();
        words.filter(|word| word.contains(char::is_numeric)).count() > 1
    };
    Ok(Reading::new(text, sum, show_duration(sum))
        .warn_if(
            has_months,
            "M stands for months: write m for minutes, or d for days",
        )
        .warn_if(
            terms.iter().any(has_two_numbers),
            "give each number a unit, as in 1h30m",
        )
        .warn_if(sum > YEAR, "that is more than a year"))
}

/// As [`duration`], for what counts in whole seconds.
///
/// # Errors
/// The text is not a duration.
pub fn seconds(text: &str) -> Result<Reading<Duration>, String> {
    let exact = duration(text)?;
    let value = Duration::from_secs(exact.value.as_secs());
    let is_rounded = value != exact.value;
    let shown = show_duration(value);
    Ok(Reading {
        value,
        shown,
        ..exact
    }
    .warn_if(is_rounded, "only whole seconds count here"))
}

/// A pasted size may have a non-breaking space. A fraction without a unit is a mistake, which the
/// library reads as bytes.
fn bytes(text: &str) -> Option<u64> {
    let ByteSize(bytes) = text.trim().replace(char::is_whitespace, " ").parse().ok()?;
    (text.contains(char::is_alphabetic) || !text.contains('.')).then_some(bytes)
}

/// Splits `1h 30m` before each digit that follows a unit.
fn terms(mut text: &str) -> Vec<&str> {
    let mut terms = Vec::new();
    while let Some(unit) = text.find(char::is_alphabetic)
        && let Some(length) = text[unit..].find(char::is_numeric)
        && length > 0
    {
        let (term, rest) = text.split_at(unit + length);
        terms.push(term);
        text = rest;
    }
    terms.push(text);
    terms
}

/// Writes a size in the largest unit in which two decimals give it exactly.
pub fn show_size(size: u64) -> String {
    let units = [
        (TIB, "TiB"),
        (TB, "TB"),
        (GIB, "GiB"),
        (GB, "GB"),
        (MIB, "MiB"),
        (MB, "MB"),
        (KIB, "KiB"),
        (KB, "kB"),
    ];
    let units = units.into_iter().filter(|(unit, _)| size >= *unit);
    units
        .map(|(unit, name)| {
            format!(
                "{} {name}",
                (size as f64 / unit as f64 * 100.0).round() / 100.0
            )
        })
        .find(|text| bytes(text) == Some(size))
        .unwrap_or_else(|| format!("{size} B"))
}

/// Writes bytes per second exactly.
pub fn show_rate(rate: u64) -> String {
    format!("{}/s", show_size(rate))
}

/// Writes a duration exactly, without months and years, whose lengths vary.
pub fn show_duration(duration: Duration) -> String {
    let days = duration.as_secs() / DAY_SECONDS;
    let rest = duration - Duration::from_secs(days * DAY_SECONDS);
    match (days, rest) {
        (0, _) => humantime::format_duration(rest).to_string(),
        (_, Duration::ZERO) => format!("{days}d"),
        _ => format!("{days}d {}", humantime::format_duration(rest)),
    }
}
