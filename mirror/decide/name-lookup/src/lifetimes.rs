//! The time after which a registry is asked again about access.

use std::time::Duration;

/// The lifetime of a grant.
pub const GRANT_LIFETIME: Duration = Duration::from_secs(5 * 60);
