//! Parsers for flags with a size, a rate or a duration. They print the warnings of
//! [`darner_service_settings::values`].

use std::ops::RangeInclusive;
use std::time::Duration;

use darner_service_settings::values::{self, Reading};

pub fn size(text: &str) -> Result<u64, String> {
    values::size(text).map(Reading::for_flag)
}

/// Bytes per second.
pub fn rate(text: &str) -> Result<u64, String> {
    values::rate(text).map(Reading::for_flag)
}

/// A duration in whole seconds.
pub fn seconds(text: &str) -> Result<Duration, String> {
    values::seconds(text).map(Reading::for_flag)
}

/// As [`seconds`], within the bounds of the API, whose own error would name a field and not the
/// flag.
pub fn seconds_in(
    bounds: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<Duration, String> + Clone {
    move |text| {
        let duration = seconds(text)?;
        if bounds.contains(&duration.as_secs()) {
            return Ok(duration);
        }
        let [min, max] = [bounds.start(), bounds.end()]
            .map(|it| values::show_duration(Duration::from_secs(*it)));
        Err(format!("must be {min} to {max}"))
    }
}

/// As [`seconds`], above zero.
pub fn nonzero_seconds(text: &str) -> Result<Duration, String> {
    match seconds(text)? {
        Duration::ZERO => Err("must be at least one second".to_owned()),
        duration => Ok(duration),
    }
}
