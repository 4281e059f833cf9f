//! The outcome of the test that decides whether a run is committed. The caller of a run tests the
//! mirror.

/// The results of the test, for the user.
#[derive(Debug, Default)]
pub struct ProbeReport {
    pub shown: Vec<String>,
    /// Problems of single registries or runtimes.
    pub probe_warnings: Vec<String>,
}

/// Why the mirror failed the test.
#[derive(Debug)]
pub struct ProbeFailure {
    /// The cause, and what the user can do.
    pub message: String,
    pub exit_status: u8,
}
