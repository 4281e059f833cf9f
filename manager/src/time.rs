//! Times in the form that the database stores.

use std::time::Duration;

use darner_service::clock::unix_time;

/// The current Unix time in ms, signed as the database stores it.
pub fn now() -> i64 {
    milliseconds(unix_time())
}

/// A duration in ms.
pub(crate) fn milliseconds(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}
