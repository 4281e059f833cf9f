mod archives;
mod docker_archives;
mod entries;

use std::collections::BTreeSet;
use std::io::Write as _;

use darner_proto::digest::Digest;
use darner_proto::oci::media_type::{OCI_INDEX, OCI_MANIFEST};
use darner_proto_reports::imports::TagChange;
use serde_json::{Value, json};
use tar::{Builder, EntryType, Header};

use super::archive::SpoolRoom;
use super::contents::ContentSources;
use super::layout::Bundle;
use super::plan::{self, ImportPlan};
use super::{BundleError, LayoutError};

const REF_NAME: &str = "org.opencontainers.image.ref.name";
const FULL_NAME: &str = "io.containerd.image.name";
const SPOOL_LIMIT: u64 = 1 << 20;

/// Paths with their content. A content of `-> TARGET` makes a symbolic link, and `=> TARGET` a hard
/// one.
type TestFiles = Vec<(String, Vec<u8>)>;

#[derive(Default, Clone)]
struct TestLayout {
    files: TestFiles,
    entries: Vec<Value>,
}

impl TestLayout {
    fn blob(&mut self, media_type: &str, bytes: &[u8]) -> Value {
        let digest = Digest::sha256(bytes);
        self.files
            .push((format!("blobs/sha256/{}", digest.hex()), bytes.to_vec()));
        json!({ "mediaType": media_type, "digest": digest, "size": bytes.len() })
    }

    /// Adds a configuration, a layer and a manifest, in this order. Its platform is arm64 if `text`
    /// is that.
    fn image(&mut self, text: &str, subject: Option<&Value>) -> Value {
        let architecture = if text == "arm64" { text } else { "amd64" };
        let config = json!({ "os": "linux", "architecture": architecture, "author": text });
        let config = self.blob("a/config", config.to_string().as_bytes());
        let layer = self.blob("a/layer", text.as_bytes());
        let manifest =
            json!({ "schemaVersion": 2, "config": config, "layers": [layer], "subject": subject });
        self.blob(OCI_MANIFEST, manifest.to_string().as_bytes())
    }

    fn index(&mut self, manifests: &[&Value]) -> Value {
        let index = json!({ "schemaVersion": 2, "manifests": manifests });
        self.blob(OCI_INDEX, index.to_string().as_bytes())
    }

    fn list(&mut self, entry: &Value, annotations: Value) {
        self.entries
            .push(json!({ "digest": entry["digest"], "annotations": annotations }));
    }

    fn named(&mut self, text: &str, name: &str) -> Value {
        let image = self.image(text, None);
        self.list(&image, json!({ REF_NAME: name }));
        image
    }

    fn files_in(&self, folder: &str) -> TestFiles {
        let index = file("index.json", json!({ "manifests": self.entries }));
        let files = self.files.iter().cloned().chain([index]);
        files
            .map(|(path, bytes)| (format!("{folder}/{path}"), bytes))
            .collect()
    }

    fn archive(&self) -> Vec<u8> {
        archive(self.files_in("."), EntryType::Regular)
    }
}

fn file(path: &str, content: impl ToString) -> (String, Vec<u8>) {
    (path.to_owned(), content.to_string().into_bytes())
}

fn digest(descriptor: &Value) -> Digest {
    descriptor["digest"].as_str().unwrap().parse().unwrap()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), Default::default());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn zstd(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
    encoder.include_checksum(true).unwrap();
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn archive(files: impl IntoIterator<Item = (String, Vec<u8>)>, kind: EntryType) -> Vec<u8> {
    let mut builder = Builder::new(Vec::new());
    for (path, mut bytes) in files {
        let mut header = Header::new_gnu();
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_entry_type(kind);
        for (arrow, link) in [(b"-> ", EntryType::Symlink), (b"=> ", EntryType::Link)] {
            if let Some(target) = bytes.strip_prefix(arrow) {
                header.set_link_name_literal(target).unwrap();
                header.set_entry_type(link);
                bytes.clear();
            }
        }
        header.set_size(bytes.len() as u64);
        header.set_cksum();
        builder.append(&header, &bytes[..]).unwrap();
    }
    builder.into_inner().unwrap()
}

fn room() -> SpoolRoom {
    let mut room = SpoolRoom::in_directory(std::env::temp_dir());
    room.limit = SPOOL_LIMIT;
    room
}

fn open(archives: &[&[u8]]) -> Result<Bundle, BundleError> {
    let files = Vec::from_iter(archives.iter().map(|archive| {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(archive).unwrap();
        file
    }));
    Bundle::open(
        &Vec::from_iter(files.iter().map(|it| it.path().to_owned())),
        room(),
    )
}

fn plan(archives: &[&[u8]], name: Option<&str>) -> Result<ImportPlan, BundleError> {
    let sources = ContentSources {
        bundle: &open(archives)?,
        imported: &|_| None,
        missing: &BTreeSet::new(),
    };
    plan::plan(
        &sources,
        name.map(|it| it.parse().unwrap()).as_ref(),
        TagChange::KeepPlatforms,
    )
}

/// Each image with the number of its contents, and then the warnings; or the error.
fn lines(plan: Result<ImportPlan, BundleError>) -> Vec<String> {
    match plan {
        Ok(plan) => plan
            .images
            .iter()
            .map(|it| format!("{it} {}", it.contents.len()))
            .chain(plan.warnings)
            .collect(),
        Err(error) => vec![error.to_string()],
    }
}

fn summary(archive: &[u8], name: Option<&str>) -> Vec<String> {
    lines(plan(&[archive], name))
}

/// Each line must contain its part.
#[track_caller]
fn check(lines: Vec<String>, parts: &[&str]) {
    let is_right = lines.len() == parts.len()
        && lines
            .iter()
            .zip(parts)
            .all(|(line, part)| line.contains(part));
    assert!(is_right, "{lines:#?} are not {parts:#?}");
}

fn check_whole_or_refused(archive: &[u8], name: Option<&str>) {
    for image in plan(&[archive], name).unwrap_or_default().images {
        assert!(
            image
                .content(&image.digest)
                .is_some_and(|it| it.is_manifest())
        );
    }
}

fn one_image() -> TestLayout {
    let mut layout = TestLayout::default();
    layout.named("app", "r.example/app:1");
    layout
}
