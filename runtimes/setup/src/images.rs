//! Lists the repositories that containerd pulled its blobs from, which it records in each blob's
//! labels, and its images' names with the times at which they were last set. The mirror does not
//! read this metadata itself, since it also holds the settings of every container.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use darner_proto::digest::Digest;
use darner_proto::name::{RegistryName, Repository, RepositoryName};
use darner_proto::oci::ImageName;

use crate::bolt::{BoltBucket, BoltDatabase, BoltItem};

/// The prefix of labels whose name ends in a registry's host and whose value lists repositories of
/// that registry.
const SOURCE: &str = "containerd.io/distribution.source.";
/// The prefix of labels whose value is the digest of a blob that this index or manifest lists.
const CHILD: &str = "containerd.io/gc.ref.content.";
/// Go counts seconds from the year 1.
const GO_SECONDS_UNTIL_1970: u64 = 62_135_596_800;
/// containerd may write while this reads.
const MAX_ATTEMPTS: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Write down which images containerd has, for the mirror
///
/// Reads containerd's metadata and writes a list of digests and repositories; an empty one where
/// there is no containerd. A mirror with [store] runtime_content that finds the list as
/// runtime-images in its data directory offers those images to other nodes, if they are public.
/// Also creates containerd's content folder if it is still missing, so that the mirror's service
/// can mount it.
#[allow(rustdoc::broken_intra_doc_links, reason = "help text")]
#[derive(Debug, Args)]
pub struct RuntimeImagesArgs {
    /// containerd's metadata
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/var/lib/containerd/io.containerd.metadata.v1.bolt/meta.db"
    )]
    pub(crate) metadata: PathBuf,
    /// Choose among the containerds in DIR/*, each with the directories metadata and content, and
    /// link DIR/content to its content
    #[arg(long, value_name = "DIR", conflicts_with = "metadata")]
    pub(crate) choose_in: Option<PathBuf>,
    /// The list to write
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/var/lib/darner/runtime-images"
    )]
    pub(crate) list: PathBuf,
}

#[derive(Debug, Default)]
struct BlobLabels {
    /// Hosts and repositories that the blob was pulled from.
    sources: Vec<(String, RepositoryName)>,
    has_invalid_source: bool,
    children: Vec<Digest>,
}

struct ImageRecord {
    /// That of its index or manifest.
    digest: Digest,
    /// `None` for the runtime's name by id, and for Docker's name of an image whose tag has moved
    /// on.
    name: Option<ImageName>,
    /// In Unix milliseconds. containerd sets it at the end of each pull.
    updated_ms: Option<u64>,
}

impl ImageRecord {
    fn line(&self) -> String {
        let time = self.updated_ms.map(|it| format!(" {it}"));
        let (digest, time) = (self.digest, time.unwrap_or_default());
        match &self.name {
            Some(name) => format!("image {digest} {name}{time}\n"),
            None => format!("dangling {digest}\n"),
        }
    }
}

impl RuntimeImagesArgs {
    /// The list: a line for each blob and repository, one for each image and name, and one for each
    /// image without a name.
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

/// Links to the content of the kubelet's containerd, and returns the path of its metadata. A node
/// may have several, or the remains of one. The kubelet's has just recorded this container, so its
/// metadata is the newest.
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
        let images = database.bucket(&namespace, "images")?;
        let mut images = images.map_or(Ok(Vec::new()), |it| names(&database, &it))?;
        let named = BTreeSet::from_iter(
            images
                .iter()
                .filter_map(|it| it.name.as_ref().and(Some(it.digest))),
        );
        images.retain(|it| it.name.is_some() || !named.contains(&it.digest));
        lines.extend(images.iter().map(ImageRecord::line));
        let images = Vec::from_iter(
            images
                .into_iter()
                .filter_map(|it| Some((it.digest, it.name?))),
        );
        let mut labels = BTreeMap::new();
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
                labels.insert(digest, labels_of(&database, &blob)?);
            }
        }
        lines.extend(source_lines(&images, &labels));
    }
    Ok(lines)
}

fn names(database: &BoltDatabase, images: &BoltBucket) -> io::Result<Vec<ImageRecord>> {
    let mut found = Vec::new();
    for (name, item) in database.items(images)? {
        let name = String::from_utf8(name).ok().filter(|it| it.contains('/'));
        let name = name.and_then(|it| it.parse::<ImageName>().ok());
        let BoltItem::Bucket(image) = item else {
            continue;
        };
        let target = database.bucket(&image, "target")?;
        let digest = target.map_or(Ok(None), |it| database.value(&it, "digest"))?;
        if let Some(digest) = digest.and_then(|it| String::from_utf8_lossy(&it).parse().ok()) {
            let updated = database.value(&image, "updatedat")?;
            found.push(ImageRecord {
                digest,
                name,
                updated_ms: updated.as_deref().and_then(unix_ms),
            });
        }
    }
    Ok(found)
}

/// Parses the result of Go's `Time.MarshalBinary`: a version, the seconds and nanoseconds in UTC,
/// and the time zone.
fn unix_ms(time: &[u8]) -> Option<u64> {
    let [1 | 2, rest @ ..] = time else {
        return None;
    };
    let (seconds, rest) = rest.split_first_chunk()?;
    let seconds = u64::from_be_bytes(*seconds).checked_sub(GO_SECONDS_UNTIL_1970)?;
    let milliseconds = u32::from_be_bytes(*rest.first_chunk()?) / 1_000_000;
    seconds.checked_mul(1000)?.checked_add(milliseconds.into())
}

fn labels_of(database: &BoltDatabase, blob: &BoltBucket) -> io::Result<BlobLabels> {
    let mut found = BlobLabels::default();
    let Some(labels) = database.bucket(blob, "labels")? else {
        return Ok(found);
    };
    for (key, item) in database.items(&labels)? {
        let BoltItem::Value(value) = item else {
            continue;
        };
        let (key, value) = (
            String::from_utf8_lossy(&key),
            String::from_utf8_lossy(&value),
        );
        if let Some(host) = key.strip_prefix(SOURCE) {
            for name in value.split(',') {
                match name.parse::<RepositoryName>() {
                    Ok(name) => found.sources.push((host.to_ascii_lowercase(), name)),
                    Err(_) => found.has_invalid_source = true,
                }
            }
        } else if key.starts_with(CHILD) {
            found.children.extend(value.parse::<Digest>().ok());
        }
    }
    Ok(found)
}

/// The lines `DIGEST REPOSITORY` of one namespace.
///
/// containerd's labels omit the registry's port, so it comes from the names of the images that
/// contain the blob. A name alone proves nothing, since any image can be tagged with it. A label
/// whose port is in doubt is left out: a public repository on one port must not vouch for a private
/// blob from another. The line `doubt DIGEST` then says that the blob has further sources.
fn source_lines(
    images: &[(Digest, ImageName)],
    blobs: &BTreeMap<Digest, BlobLabels>,
) -> Vec<String> {
    let containing = repositories_by_blob(images, blobs);
    let registries = images.iter().map(|(_, name)| &name.repository.registry);
    let with_port: BTreeSet<_> = registries.filter(|it| it.has_port()).map(host_of).collect();
    let mut lines = Vec::new();
    for (digest, labels) in blobs {
        let mut is_in_doubt = labels.has_invalid_source;
        for (host, name) in &labels.sources {
            let named = containing.get(digest).into_iter().flatten();
            let mut named =
                named.filter(|it| it.name == *name && host_of(&it.registry) == host.as_str());
            let registry: Option<RegistryName> = match (named.next(), named.next()) {
                (Some(only), None) => Some(only.registry.clone()),
                (None, _) if !with_port.contains(host.as_str()) => host.parse().ok(),
                _ => None,
            };
            is_in_doubt |= registry.is_none();
            lines.extend(registry.map(|registry| format!("{digest} {registry}/{name}\n")));
        }
        lines.extend(is_in_doubt.then(|| format!("doubt {digest}\n")));
    }
    lines
}

/// For each blob, the repositories in the names of the images that contain it.
fn repositories_by_blob<'a>(
    images: &'a [(Digest, ImageName)],
    blobs: &BTreeMap<Digest, BlobLabels>,
) -> BTreeMap<Digest, BTreeSet<&'a Repository>> {
    let mut found = BTreeMap::<Digest, BTreeSet<&Repository>>::new();
    for (target, name) in images {
        let mut unvisited = vec![*target];
        while let Some(digest) = unvisited.pop() {
            if found.entry(digest).or_default().insert(&name.repository)
                && let Some(labels) = blobs.get(&digest)
            {
                unvisited.extend_from_slice(&labels.children);
            }
        }
    }
    found
}

/// A registry as in containerd's labels: without its port, and without the brackets of an IPv6
/// address.
fn host_of(registry: &RegistryName) -> &str {
    let name = registry.as_str();
    let parts = name.rsplit_once(':').filter(|_| registry.has_port());
    parts
        .map_or(name, |(host, _)| host)
        .trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use super::super::bolt::tests::{BoltTestNode, database};
    use super::*;

    /// `time.Unix(1700000000, 123456789).UTC()`
    const GO_TIME: &[u8] = b"\x01\x00\x00\x00\x0e\xdc\xe5\xe8\x00\x07\x5b\xcd\x15\xff\xff";

    #[test]
    fn a_damaged_time_is_left_out() {
        for time in [&GO_TIME[..12], &GO_TIME[1..], &[1; 15], &[]] {
            assert_eq!(unix_ms(time), None, "{time:?}");
        }
    }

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
        const DANGLING: &str =
            "sha256:0000000000000000000000000000000000000000000000000000000000000000";
        let image = |digest| {
            let target = vec![("digest", BoltTestNode::Value(digest))];
            BoltTestNode::Bucket(vec![
                ("target", BoltTestNode::Bucket(target)),
                ("updatedat", BoltTestNode::Bytes(GO_TIME)),
            ])
        };
        let images = vec![
            ("docker.io/library/a:1", image(DIGEST)),
            ("moby-dangling@sha256:0", image(DANGLING)),
            (DIGEST, image(DIGEST)),
        ];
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
                "dangling {DANGLING}\nimage {DIGEST} docker.io/library/a:1 1700000000123\n{DIGEST} docker.io/library/a\n{DIGEST} docker.io/team/b\n{DIGEST} r.example:5000/c\n"
            )
        );
    }

    /// The repositories of layer 2, which index 0 contains through manifest 1. All three have the
    /// label `host` = `a`.
    fn sources_of_layer(host: &str, images: &[(u8, &str)]) -> String {
        let digest = |number: u8| Digest::sha256(&[number]);
        let blobs = BTreeMap::from([0_u8, 1, 2].map(|number| {
            let labels = BlobLabels {
                sources: vec![(host.to_owned(), "a".parse().unwrap())],
                has_invalid_source: false,
                children: vec![digest(number + 1)],
            };
            (digest(number), labels)
        }));
        let images: Vec<(Digest, ImageName)> = images
            .iter()
            .map(|(target, name)| (digest(*target), name.parse().unwrap()))
            .collect();
        let (lines, layer) = (source_lines(&images, &blobs), digest(2).to_string());
        lines
            .iter()
            .filter(|line| line.contains(&layer))
            .map(|line| line.replace(&layer, "").trim().to_owned())
            .collect()
    }

    #[test]
    fn a_label_gets_the_port_of_the_image_that_contains_the_blob() {
        let (plain, port) = ("r.test/a:1", "r.test:5000/a:1");
        assert_eq!(
            sources_of_layer("r.test", &[(0, port), (9, plain)]),
            "r.test:5000/a"
        );
        assert_eq!(
            sources_of_layer("r.test", &[(9, port), (0, plain)]),
            "r.test/a"
        );
        assert_eq!(
            sources_of_layer("::1", &[(0, "[::1]:5000/a:1")]),
            "[::1]:5000/a"
        );
        assert_eq!(sources_of_layer("other.test", &[(0, port)]), "other.test/a");
    }

    #[test]
    fn a_label_whose_port_is_in_doubt_is_left_out() {
        let (plain, port) = ("r.test/a:1", "r.test:5000/a:1");
        assert_eq!(
            sources_of_layer("r.test", &[(0, port), (0, plain)]),
            "doubt"
        );
        assert_eq!(sources_of_layer("r.test", &[(9, port)]), "doubt");
        assert_eq!(
            sources_of_layer("r.test", &[(0, "r.test:5000/b:1")]),
            "doubt"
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
