use std::io;
use std::path::PathBuf;

use crate::apply::ApplyError;
use crate::authority::MirrorAuthorityError;
use crate::journal::JournalError;
use crate::plan::PlanError;
use crate::probe::ProbeFailure;

/// Why a run failed. All files are as before, unless the message says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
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
    #[error("the changes were rolled back: {}", .0.message)]
    Proof(ProbeFailure),
    /// A signal was received during the test.
    #[error("the changes were rolled back: the run was interrupted")]
    Interrupted,
}

/// Why a command failed that a mirror's pod runs on its node.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error("{path} was left as it is: {why}. This table names the mirror:\n{table}")]
    Foreign {
        path: PathBuf,
        why: String,
        /// What would have to be added.
        table: String,
    },
    #[error("no hosts.toml can be written in {path}: {why}")]
    NotMounted { path: PathBuf, why: String },
    #[error("no hosts.toml is written before the mirror has put its CA certificate in {0}")]
    WithoutAuthority(PathBuf),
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
}

impl SetupError {
    pub fn exit_status(&self) -> u8 {
        match self {
            Self::Proof(failure) => failure.exit_status,
            Self::Interrupted => 130,
            _ => 1,
        }
    }
}
