use std::io;
use std::path::PathBuf;

use super::apply::ApplyError;
use super::authority::MirrorAuthorityError;
use super::journal::JournalError;
use super::plan::PlanError;
use super::test_pull::MirrorProbeError;

/// Why a run failed. All files are as before, unless the message says otherwise.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SetupError {
    #[error(transparent)]
    SetupJournal(#[from] JournalError),
    #[error(transparent)]
    Apply(#[from] ApplyError),
    #[error("{0} was not found on this host: none of {1} exists")]
    Absent(String, String),
    /// Without signal handlers, a signal could end the process halfway.
    #[error("nothing was changed: signal handlers cannot be installed")]
    Signals(#[source] io::Error),
    #[error(transparent)]
    Authority(#[from] MirrorAuthorityError),
    /// The mirror failed the test.
    #[error("the changes were rolled back: {0}{advice}", advice = advice(.0))]
    Proof(MirrorProbeError),
}

/// Why a command failed that a mirror's pod runs on its node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NodeError {
    #[error("{path} was left as it is: {why}. This table names the mirror:\n{table}")]
    Foreign {
        path: PathBuf,
        why: String,
        /// What would have to be added.
        table: String,
    },
    #[error("containerd's images are not known")]
    Images(#[source] io::Error),
    #[error(transparent)]
    Config(#[from] PlanError),
    #[error("{path} cannot be written")]
    File {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Without a handler, the process would not end on SIGTERM.
    #[error("signal handlers cannot be installed")]
    Signals(#[source] io::Error),
}

fn advice(error: &MirrorProbeError) -> &'static str {
    match error {
        MirrorProbeError::Unreachable { .. } => {
            "; start it, give another URL with --mirror, or skip the test with --no-proof"
        }
        MirrorProbeError::Refused(_) => "; give an image that the mirror can pull with --probe",
        _ => "",
    }
}

impl SetupError {
    pub(crate) fn exit_status(&self) -> u8 {
        match self {
            Self::Proof(error) => error.exit_status(),
            _ => 1,
        }
    }
}
