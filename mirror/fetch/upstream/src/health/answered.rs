//! The registries that have ever answered this node. One that never has may work, and only lack a
//! route from here.
//!
//! The file has one name on each line, after a line with its format. Without the file, the stores'
//! records count.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use darner_proto::name::RegistryName;
use darner_service::replace::replace;
use parking_lot::{Mutex, RwLock};

const FORMAT: &str = "# answered registries 1";
/// Further registries count as never having answered.
const MAX_REGISTRIES: usize = 10_000;

#[derive(Debug, Default)]
pub(super) struct AnsweredRegistries(Arc<AnsweredState>);

#[derive(Debug, Default)]
struct AnsweredState {
    names: RwLock<BTreeSet<RegistryName>>,
    /// Locked while it is written.
    file: Mutex<Option<PathBuf>>,
}

impl AnsweredRegistries {
    pub(super) fn open(
        &self,
        file: PathBuf,
        recorded: impl FnOnce() -> Vec<RegistryName>,
    ) -> io::Result<()> {
        let text = fs::read_to_string(&file);
        let names = match &text {
            Ok(text) => text.lines().filter_map(|line| line.parse().ok()).collect(),
            Err(_) => recorded(),
        };
        self.0
            .names
            .write()
            .extend(names.into_iter().take(MAX_REGISTRIES));
        *self.0.file.lock() = Some(file);
        text.map(drop).or_else(|_| self.0.write())
    }

    pub(super) fn contains(&self, registry: &RegistryName) -> bool {
        self.0.names.read().contains(registry)
    }

    pub(super) fn add(&self, registry: &RegistryName) {
        if self.contains(registry) {
            return;
        }
        let mut names = self.0.names.write();
        if names.len() < MAX_REGISTRIES && names.insert(registry.clone()) {
            let state = self.0.clone();
            tokio::task::spawn_blocking(move || {
                if let Err(error) = state.write() {
                    tracing::warn!(%error, "cannot save the list of registries that have answered");
                }
            });
        }
    }
}

impl AnsweredState {
    fn write(&self) -> io::Result<()> {
        let Some(file) = &*self.file.lock() else {
            return Ok(());
        };
        let names: String = self
            .names
            .read()
            .iter()
            .map(|it| format!("{it}\n"))
            .collect();
        replace(file, format!("{FORMAT}\n{names}").as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_count_only_before_the_first_list() {
        let folder = tempfile::tempdir().unwrap();
        let [old, own, relayed] = ["old.test", "own.test:5000", "relayed.test"]
            .map(|it| it.parse::<RegistryName>().unwrap());
        let open = |recorded: &RegistryName| {
            let answered = AnsweredRegistries::default();
            answered
                .open(folder.path().join("list"), || vec![recorded.clone()])
                .unwrap();
            answered
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        runtime.block_on(async {
            open(&old).add(&own);
            while !open(&relayed).contains(&own) {
                tokio::task::yield_now().await;
            }
        });
        let answered = open(&relayed);
        assert_eq!(
            [&old, &own, &relayed].map(|it| answered.contains(it)),
            [true, true, false]
        );
    }
}
