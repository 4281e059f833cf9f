//! Sets containerd's `discard_unpacked_layers` from a mirror's pod, which keeps no journal and does
//! not know containerd's version.

use std::path::{Path, PathBuf};

use clap::{ArgAction, Args};

use crate::edit::line_endings;
use crate::error::NodeError;
use crate::host::{FileState, HostRoot};
use crate::plan::PlanError;
use crate::runtimes::containerd;
use crate::step::FileStep;

/// Set discard_unpacked_layers in containerd's configuration, and nothing else
///
/// With true, containerd removes each layer once it is unpacked, so that only the mirror keeps a
/// copy. containerd reads the setting when it starts; this command does not restart it. On a host
/// outside Kubernetes, use `darner setup --discard-unpacked-layers`.
#[derive(Debug, Args)]
pub struct DiscardLayersArgs {
    /// The new value
    #[arg(action = ArgAction::Set)]
    pub(crate) discard: bool,
    /// The directory with the host's etc/containerd
    #[arg(long, value_name = "DIR", default_value = "/")]
    pub(crate) root: PathBuf,
}

impl DiscardLayersArgs {
    /// Returns the command's output.
    pub(crate) fn run(&self) -> Result<String, NodeError> {
        let host = HostRoot::new(self.root.clone());
        // At most one file changes.
        let Some((path, text)) = containerd::with_discard(&host, self.discard)?.pop() else {
            return Ok(format!(
                "discard_unpacked_layers is {} already",
                self.discard
            ));
        };
        let (resolved, file) = changed_file(&host, &path, &text)?;
        for step in FileStep::replace(resolved, file) {
            let path = path.clone();
            step.perform()
                .map_err(|source| NodeError::File { path, source })?;
        }
        Ok(format!(
            "{}: changed; it takes effect when containerd restarts",
            path.display()
        ))
    }
}

/// Where to write, and the file with `text` that keeps its mode, owner and line endings.
fn changed_file(
    host: &HostRoot,
    path: &Path,
    text: &str,
) -> Result<(PathBuf, FileState), PlanError> {
    let file = match host.read(path)? {
        Some(old) => old.with_text(&line_endings::saved_as(
            &String::from_utf8_lossy(&old.bytes),
            text,
        )),
        None => FileState::new(text),
    };
    Ok((host.resolve_for_write(path)?, file))
}
