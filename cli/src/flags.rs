//! Parsers for flags with a size, a rate or a duration. They print the warnings of [`darner_service::values`].

use std::time::Duration;

use darner_service::values::{self, Reading};

pub(crate) fn size(text: &str) -> Result<u64, String> {
    values::size(text).map(Reading::for_flag)
}

/// Bytes per second.
pub(crate) fn rate(text: &str) -> Result<u64, String> {
    values::rate(text).map(Reading::for_flag)
}

/// A duration in whole seconds.
pub(crate) fn seconds(text: &str) -> Result<Duration, String> {
    values::seconds(text).map(Reading::for_flag)
}

/// As [`seconds`], above zero.
pub(crate) fn nonzero_seconds(text: &str) -> Result<Duration, String> {
    match seconds(text)? {
        Duration::ZERO => Err("must be at least one second".to_owned()),
        duration => Ok(duration),
    }
}
