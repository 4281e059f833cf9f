//! Lists the repositories that containerd pulled its blobs from, which it records in each blob's labels, and its images' names.
//! The mirror does not read this metadata itself, since it also holds the settings of every container.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto::oci::ImageName;

use crate::bolt::{BoltBucket, BoltDatabase, BoltItem};

/// The prefix of labels whose name ends in a registry and whose value lists repositories of that registry.
const SOURCE: &str = "containerd.io/distribution.source.";
/// containerd may write while this reads.
const MAX_ATTEMPTS: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Write down which images containerd has, for the mirror
///
/// Reads containerd's metadata and writes a list of digests and repositories; an empty one where there is
/// no containerd. A mirror with [store] runtime_content that finds the list as runtime-images in its data
/// directory offers those images to other nodes, if they are public.
#[allow(rustdoc::broken_intra_doc_links, reason = "help text")]
#[derive(Debug, Args)]
pub struct RuntimeImagesArgs {
    /// containerd's metadata
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/var/lib/containerd/io.containerd.metadata.v1.bolt/meta.db"
    )]
    metadata: PathBuf,
    /// Choose among the containerds in DIR/*, each with the directories metadata and content, and link DIR/content to its content
    #[arg(long, value_name = "DIR", conflicts_with = "metadata")]
    choose_in: Option<PathBuf>,
    /// The list to write
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/var/lib/darner/runtime-images"
    )]
    pub(crate) list: PathBuf,
}

impl RuntimeImagesArgs {
    /// The list: a line for each blob and repository, and one for each image and name.
    pub(crate) fn read(&self) -> io::Result<String> {
        let metadata = match &self.choose_in {
            Some(directory) => choose_containerd(directory)?,
            None => self.metadata.clone(),
        };
        let mut tries = 1;
        loop {
            match sources(&metadata) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
                Err(_) if tries < MAX_ATTEMPTS => {
                    tries += 1;
                    std::thread::sleep(RETRY_DELAY);
                }
                read => return Ok(read?.into_iter().collect()),
            }
        }
    }
}

/// Links to the content of the kubelet's containerd, and returns the path of its metadata. A node may have several, or the
/// remains of one. The kubelet's has just recorded this container, so its metadata is the newest.
fn choose_containerd(directory: &Path) -> io::Result<PathBuf> {
    let link = directory.join("content");
    // The container may run twice in one pod.
    if link.is_symlink() {
        fs::remove_file(&link)?;
    }
    let metadata = |root: &Path| root.join("metadata/meta.db");
    let roots = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    let newest =
        roots.max_by_key(|root| metadata(root).metadata().and_then(|it| it.modified()).ok());
    let root = std::path::absolute(newest.ok_or(io::ErrorKind::NotFound)?)?;
    std::os::unix::fs::symlink(root.join("content"), link)?;
    Ok(metadata(&root))
}

fn sources(metadata: &Path) -> io::Result<BTreeSet<String>> {
    let (database, root) = BoltDatabase::open(metadata)?;
    let mut lines = BTreeSet::new();
    let Some(version) = database.bucket(&root, "v1")? else {
        return Ok(lines);
    };
    for (_, item) in database.items(&version)? {
        let BoltItem::Bucket(namespace) = item else {
            continue;
        };
        if let Some(images) = database.bucket(&namespace, "images")? {
            lines.extend(names(&database, &images)?);
        }
        let content = database.bucket(&namespace, "content")?;
        let blobs = match &content {
            Some(content) => database.bucket(content, "blob")?,
            None => None,
        };
        for (name, item) in blobs.map_or(Ok(Vec::new()), |blobs| database.items(&blobs))? {
            let digest = std::str::from_utf8(&name)
                .ok()
                .and_then(|name| name.parse().ok());
            if let (Some(digest), BoltItem::Bucket(blob)) = (digest, item) {
                lines.extend(lines_of(&database, &digest, &blob)?);
            }
        }
    }
    Ok(lines)
}

/// The lines `image DIGEST NAME`, which earlier versions skip.
fn names(database: &BoltDatabase, images: &BoltBucket) -> io::Result<Vec<String>> {
    let mut lines = Vec::new();
    for (name, item) in database.items(images)? {
        // The runtime also names each image by its id.
        let name = String::from_utf8(name).ok().filter(|it| it.contains('/'));
        let name = name.and_then(|it| it.parse::<ImageName>().ok());
        let (Some(name), BoltItem::Bucket(image)) = (name, item) else {
            continue;
        };
        let target = database.bucket(&image, "target")?;
        for (key, item) in target.map_or(Ok(Vec::new()), |it| database.items(&it))? {
            if let (b"digest", BoltItem::Value(digest)) = (&key[..], item)
                && let Ok(digest) = String::from_utf8_lossy(&digest).parse::<Digest>()
            {
                lines.push(format!("image {digest} {name}\n"));
            }
        }
    }
    Ok(lines)
}

fn lines_of(
    database: &BoltDatabase,
    digest: &Digest,
    blob: &BoltBucket,
) -> io::Result<Vec<String>> {
    let Some(labels) = database.bucket(blob, "labels")? else {
        return Ok(Vec::new());
    };
    let mut lines = Vec::new();
    for (key, item) in database.items(&labels)? {
        let BoltItem::Value(value) = item else {
            continue;
        };
        let (key, value) = (
            String::from_utf8_lossy(&key),
            String::from_utf8_lossy(&value),
        );
        let Some(registry) = key.strip_prefix(SOURCE).and_then(|name| name.parse().ok()) else {
            continue;
        };
        let repositories = value.split(',').filter_map(|name| name.parse().ok());
        lines.extend(repositories.map(|repository| {
            let source = Repository {
                registry: Clone::clone(&registry),
                name: repository,
            };
            format!("{digest} {source}\n")
        }));
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::super::bolt::tests::{BoltTestNode, database};
    use super::*;

    #[test]
    fn blobs_are_listed_with_the_repositories_in_their_labels() {
        const DIGEST: &str =
            "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        let labels = vec![
            (
                "containerd.io/distribution.source.docker.io",
                BoltTestNode::Value("library/a,team/b"),
            ),
            (
                "containerd.io/distribution.source.r.example:5000",
                BoltTestNode::Value("c"),
            ),
            ("containerd.io/gc.ref.content.0", BoltTestNode::Value("x")),
        ];
        let blob = vec![
            ("labels", BoltTestNode::Bucket(labels)),
            ("size", BoltTestNode::Value("1")),
        ];
        let blobs = vec![
            (DIGEST, BoltTestNode::Bucket(blob)),
            ("other", BoltTestNode::Bucket(vec![])),
        ];
        let image = || {
            let target = vec![("digest", BoltTestNode::Value(DIGEST))];
            BoltTestNode::Bucket(vec![("target", BoltTestNode::Bucket(target))])
        };
        let images = vec![("docker.io/library/a:1", image()), (DIGEST, image())];
        let namespace = vec![
            (
                "content",
                BoltTestNode::Bucket(vec![("blob", BoltTestNode::Bucket(blobs))]),
            ),
            ("images", BoltTestNode::Bucket(images)),
        ];
        let version = vec![
            ("k8s.io", BoltTestNode::Bucket(namespace)),
            ("version", BoltTestNode::Value("3")),
        ];
        let directory = tempfile::tempdir().unwrap();
        let metadata = directory.path().join("meta.db");
        std::fs::write(
            &metadata,
            database(&[("v1", BoltTestNode::Bucket(version))]),
        )
        .unwrap();
        let images = RuntimeImagesArgs {
            choose_in: None,
            metadata,
            list: PathBuf::new(),
        };
        assert_eq!(
            images.read().unwrap(),
            format!(
                "image {DIGEST} docker.io/library/a:1\n{DIGEST} docker.io/library/a\n{DIGEST} docker.io/team/b\n{DIGEST} r.example:5000/c\n"
            )
        );
    }

    #[test]
    fn the_containerd_that_wrote_last_is_chosen() {
        let directory = tempfile::tempdir().unwrap();
        let at = |path: &str| directory.path().join(path);
        fs::create_dir_all(at("unused/metadata")).unwrap();
        for (name, seconds, chosen) in [("k3s", 2, "k3s"), ("old", 1, "k3s"), ("new", 3, "new")] {
            fs::create_dir_all(at(name).join("metadata")).unwrap();
            let file = fs::File::create(at(name).join("metadata/meta.db")).unwrap();
            file.set_modified(std::time::UNIX_EPOCH + Duration::from_secs(seconds))
                .unwrap();
            assert!(
                choose_containerd(directory.path())
                    .unwrap()
                    .starts_with(at(chosen))
            );
            assert_eq!(
                at("content").read_link().unwrap(),
                at(chosen).join("content")
            );
        }
    }
}
