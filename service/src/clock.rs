//! The wall clock, as Unix time. A clock that is set to before 1970 reads zero.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::simulation;

#[expect(clippy::disallowed_methods, reason = "the one place that reads it")]
pub fn system_time() -> SystemTime {
    simulation::host().map_or_else(SystemTime::now, |host| host.system_time())
}

pub fn unix_time() -> Duration {
    let since = system_time().duration_since(UNIX_EPOCH);
    since.unwrap_or_default()
}

pub fn now_ms() -> u64 {
    u64::try_from(unix_time().as_millis()).unwrap_or(u64::MAX)
}

pub fn now_seconds() -> u64 {
    unix_time().as_secs()
}
