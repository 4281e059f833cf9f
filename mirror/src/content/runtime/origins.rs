//! Where the runtime's blobs are from. That a public manifest lists a blob proves nothing, because anyone can write a
//! manifest with the digest of a private layer. So a public repository's link counts only if the runtime has pulled the
//! blob from that repository, or if the public store has held the blob.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use darner_mirror_store::ContentStore;
use darner_proto::digest::Digest;
use darner_proto::name::{RegistryName, Repository};
use darner_proto::oci::ImageName;

/// In the data directory: what `darner setup runtime-images` has found in the runtime's labels.
const LABELS: &str = "runtime-images";
/// In the data directory: the runtime's blobs that the public store has held. A digest on each line.
const HELD: &str = "runtime-public";
/// More than any node has.
const MAX_ENTRIES: usize = 100_000;

#[derive(Debug)]
pub(super) struct RuntimeBlobOrigins {
    labels: HashMap<Digest, Vec<Repository>>,
    /// The images, each with the digest of its index or manifest.
    pub(super) names: Vec<(Digest, ImageName)>,
    held: HashSet<Digest>,
    held_file: PathBuf,
    is_saved: bool,
}

impl RuntimeBlobOrigins {
    /// Missing files and invalid lines only make the node offer less. Blocks.
    pub(super) fn load(data_dir: &Path) -> Self {
        let read = |name| {
            let bytes = std::fs::read(data_dir.join(name)).unwrap_or_default();
            String::from_utf8_lossy(&bytes).into_owned()
        };
        let mut labels: HashMap<_, Vec<_>> = HashMap::new();
        let list = read(LABELS);
        for (digest, repository) in list.lines().filter_map(label).take(MAX_ENTRIES) {
            labels.entry(digest).or_default().push(repository);
        }
        let held = read(HELD);
        let held = held.lines().filter_map(|line| line.parse().ok());
        Self {
            labels,
            names: list.lines().filter_map(name).take(MAX_ENTRIES).collect(),
            held: held.take(MAX_ENTRIES).collect(),
            held_file: data_dir.join(HELD),
            is_saved: true,
        }
    }

    /// Each blob with each repository that the runtime has pulled it from.
    pub(super) fn labels(&self) -> Vec<(Digest, Repository)> {
        let labels = self.labels.iter();
        labels
            .flat_map(|(digest, repositories)| {
                repositories
                    .iter()
                    .map(|repository| (*digest, repository.clone()))
            })
            .collect()
    }

    /// The registries of those repositories among `repositories` that the runtime has pulled the blob from.
    pub(super) fn registries_among(
        &self,
        repositories: &HashSet<Repository>,
        digest: &Digest,
    ) -> Vec<RegistryName> {
        let labels = self.labels.get(digest).into_iter().flatten();
        let among = labels.filter(|repository| repositories.contains(repository));
        among
            .map(|repository| repository.registry.clone())
            .collect()
    }

    /// Whether a link from the public repository `repository` makes the runtime's blob public.
    pub(super) fn accepts(&self, repository: &Repository, digest: &Digest) -> bool {
        let repositories = self.labels.get(digest);
        self.held.contains(digest)
            || repositories.is_some_and(|repositories| repositories.contains(repository))
    }

    /// Records which of the runtime's blobs the public store holds, and forgets those that the runtime has removed.
    /// Blocks.
    pub(super) fn update(&mut self, listed: &HashMap<Digest, u64>, public: &ContentStore) {
        let is_held =
            |digest: &&Digest| self.held.contains(digest) || public.size_of(digest).is_some();
        let held: HashSet<_> = listed.keys().filter(is_held).copied().collect();
        if held == self.held && self.is_saved {
            return;
        }
        self.held = held;
        let lines: String = self.held.iter().map(|one| format!("{one}\n")).collect();
        let new = self.held_file.with_extension("new");
        let saved =
            std::fs::write(&new, lines).and_then(|()| std::fs::rename(new, &self.held_file));
        self.is_saved = saved.is_ok();
        if let Err(error) = saved {
            tracing::debug!(%error, "cannot record which of the runtime's blobs are public; will retry");
        }
    }
}

fn name(line: &str) -> Option<(Digest, ImageName)> {
    let (digest, name) = line.strip_prefix("image ")?.split_once(' ')?;
    Some((digest.parse().ok()?, name.parse().ok()?))
}

fn label(line: &str) -> Option<(Digest, Repository)> {
    let (digest, repository) = line.split_once(' ')?;
    let (registry, name) = repository.split_once('/')?;
    let repository = Repository {
        registry: registry.parse().ok()?,
        name: name.parse().ok()?,
    };
    Some((digest.parse().ok()?, repository))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_labels_are_skipped() {
        let digest = Digest::sha256(b"");
        let (found, repository) = label(&format!("{digest} r.example:5000/team/app")).unwrap();
        assert_eq!(
            (found, repository.to_string()),
            (digest, "r.example:5000/team/app".to_owned())
        );
        for wrong in [
            "",
            "x",
            "x y/z",
            &digest.to_string(),
            &format!("{digest} app"),
        ] {
            assert!(label(wrong).is_none(), "{wrong}");
        }
    }
}
