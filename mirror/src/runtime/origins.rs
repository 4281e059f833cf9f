//! Where the runtime says that its blobs are from. containerd labels a blob with every repository
//! whose image lists it, even if that pull fails. So a label only says which registry to ask.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use darner_mirror_content::outage::RuntimeImage;
use darner_mirror_store::{ContentStore, Senders};
use darner_proto::digest::Digest;
use darner_proto::name::{RegistryName, Repository};
use darner_service::clock::now_ms;

/// In the data directory: what `darner setup runtime-images` has found in the runtime's labels.
const LABELS: &str = "runtime-images";
/// In the data directory: the runtime's blobs that a version up to 0.3.0 took as public. A digest
/// on each line.
const HELD: &str = "runtime-public";
/// More than any node has.
const MAX_ENTRIES: usize = 100_000;

#[derive(Debug)]
pub(super) struct RuntimeBlobOrigins {
    labels: HashMap<Digest, Vec<Repository>>,
    /// The labels of the blobs whose labels are all known.
    pub(super) complete_labels: Arc<HashMap<Digest, Vec<Repository>>>,
    pub(super) names: Vec<RuntimeImage>,
    /// The images that have no name in the runtime.
    pub(super) dangling: Arc<HashSet<Digest>>,
}

impl RuntimeBlobOrigins {
    /// Missing files and invalid lines only make the node offer less. Blocks.
    pub(super) fn load(data_dir: &Path) -> Self {
        let mut labels: HashMap<_, Vec<_>> = HashMap::new();
        let list = read(&data_dir.join(LABELS));
        let mut lines = list.lines().filter_map(label);
        for (digest, repository) in lines.by_ref().take(MAX_ENTRIES) {
            labels.entry(digest).or_default().push(repository);
        }
        let mut complete = labels.clone();
        let in_doubt = list
            .lines()
            .filter_map(|line| line.strip_prefix("doubt ")?.parse().ok());
        for digest in in_doubt.chain(lines.map(|(digest, _)| digest)) {
            complete.remove(&digest);
        }
        let names = list.lines().filter_map(|line| name(line, &labels));
        let dangling = list
            .lines()
            .filter_map(|line| line.strip_prefix("dangling ")?.parse().ok());
        Self {
            dangling: Arc::new(dangling.take(MAX_ENTRIES).collect()),
            complete_labels: Arc::new(complete),
            names: names.take(MAX_ENTRIES).collect(),
            labels,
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

    pub(super) fn has_labels(&self, digest: &Digest) -> bool {
        self.labels.contains_key(digest)
    }

    /// The registries of those repositories among `repositories` that the runtime has pulled the
    /// blob from.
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
}

/// Records as presumed public what an earlier version has listed. Blocks.
pub(super) fn migrate(data_dir: &Path, public: &ContentStore) {
    let list = read(&data_dir.join(HELD));
    for digest in list
        .lines()
        .filter_map(|line| line.parse().ok())
        .take(MAX_ENTRIES)
    {
        // The list has imported layers too.
        if public.senders(&digest).is_empty() && public.listed(&digest).is_none() {
            public.add_senders(&digest, &Senders::PRESUMED);
        }
    }
}

fn read(path: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

/// Parses `image DIGEST NAME [UNIX_MILLISECONDS]`. An image that was built or imported has no label
/// of its repository, and its time is not that of a pull. A time in the future would outrank later
/// pulls.
fn name(line: &str, labels: &HashMap<Digest, Vec<Repository>>) -> Option<RuntimeImage> {
    let mut words = line.strip_prefix("image ")?.split(' ');
    let mut image = RuntimeImage {
        digest: words.next()?.parse().ok()?,
        name: words.next()?.parse().ok()?,
        pulled_ms: None,
    };
    let labels = labels.get(&image.digest);
    if labels.is_some_and(|it| it.contains(&image.name.repository)) {
        let time = words.next().and_then(|it| it.parse().ok());
        image.pulled_ms = time.filter(|it| *it <= now_ms());
    }
    Some(image)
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
    fn a_name_has_a_time_only_if_the_list_has_that_of_a_past_pull() {
        let (digest, directory) = (Digest::sha256(b""), tempfile::tempdir().unwrap());
        let list = format!(
            "image {digest} r.test/app:pulled 5\nimage {digest} r.test/app:as-in-0.7.0\nimage {digest} r.test/app:ahead {}\n\
             image {digest} r.test/app:damaged x\nimage {digest} r.test/built:1 5\n{digest} r.test/app\n",
            u64::MAX
        );
        std::fs::write(directory.path().join(LABELS), list).unwrap();
        let names = RuntimeBlobOrigins::load(directory.path()).names;
        let times = Vec::from_iter(names.iter().map(|it| it.pulled_ms));
        assert_eq!(times, [Some(5), None, None, None, None]);
    }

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
