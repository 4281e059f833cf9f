use std::io::Write as _;

use darner_proto::imports::ImportedImage;
use darner_proto::oci::media_type::{OCI_INDEX, OCI_MANIFEST};
use serde_json::{Value, json};
use tar::{Builder, EntryType, Header};

use super::layout::Layout;
use super::*;

#[derive(Default, Clone)]
struct TestLayout {
    files: Vec<(String, Vec<u8>)>,
    entries: Vec<Value>,
}

impl TestLayout {
    fn blob(&mut self, media_type: &str, bytes: &[u8]) -> Value {
        let digest = Digest::sha256(bytes);
        self.files
            .push((format!("blobs/sha256/{}", digest.hex()), bytes.to_vec()));
        json!({ "mediaType": media_type, "digest": digest, "size": bytes.len() })
    }

    /// Adds a configuration, a layer and a manifest, in this order.
    fn image(&mut self, text: &str, subject: Option<&Value>) -> Value {
        let config = self.blob("a/config", format!("config {text}").as_bytes());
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

    fn archive(&self) -> Vec<u8> {
        let index = json!({ "manifests": self.entries })
            .to_string()
            .into_bytes();
        archive(
            self.files
                .iter()
                .cloned()
                .chain([("./index.json".to_owned(), index)]),
            EntryType::Regular,
        )
    }
}

fn archive(files: impl IntoIterator<Item = (String, Vec<u8>)>, kind: EntryType) -> Vec<u8> {
    let mut builder = Builder::new(Vec::new());
    for (path, bytes) in files {
        let mut header = Header::new_gnu();
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_size(bytes.len() as u64);
        header.set_entry_type(kind);
        header.set_cksum();
        builder.append(&header, &bytes[..]).unwrap();
    }
    builder.into_inner().unwrap()
}

fn plan(archive: &[u8], name: Option<&str>) -> Result<Vec<ImportedImage>, LayoutError> {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(archive).unwrap();
    let layout = Layout::open(file.path(), &std::env::temp_dir())?;
    plan::images(&layout, name.map(|it| it.parse().unwrap()).as_ref())
}

fn summary(archive: &[u8], name: Option<&str>) -> Vec<String> {
    match plan(archive, name) {
        Ok(images) => images
            .iter()
            .map(|it| format!("{it} {}", it.contents.len()))
            .collect(),
        Err(error) => vec![error.to_string()],
    }
}

fn one_image() -> TestLayout {
    let mut layout = TestLayout::default();
    let image = layout.image("app", None);
    layout.list(
        &image,
        json!({ "org.opencontainers.image.ref.name": "r.example/app:1" }),
    );
    layout
}

#[test]
fn an_image_has_the_platforms_and_referrers_that_the_layout_has() {
    let mut layout = TestLayout::default();
    let (held, absent) = (
        layout.image("amd64", None),
        TestLayout::default().image("arm64", None),
    );
    let index = layout.index(&[&held, &absent]);
    let materials = layout.image("materials", Some(&held));
    let signature = layout.image("signature", Some(&materials));
    let names = json!({ "io.containerd.image.name": "docker.io/library/app:1", "org.opencontainers.image.ref.name": "1" });
    layout.list(&index, names);
    for unnamed in [&held, &signature, &materials] {
        layout.list(unnamed, json!({}));
    }
    assert_eq!(
        summary(&layout.archive(), None),
        ["docker.io/library/app:1 10"]
    );
    let mut compressed = flate2::write::GzEncoder::new(Vec::new(), Default::default());
    compressed.write_all(&layout.archive()).unwrap();
    let compressed = compressed.finish().unwrap();
    assert_eq!(
        summary(&compressed, Some("r.example:5000/b")),
        ["r.example:5000/b:1 10"]
    );
    assert!(summary(&compressed[..compressed.len() - 9], None)[0].contains("cut off"));
}

#[test]
fn a_tag_alone_needs_a_repository_and_signatures_keep_their_tags() {
    let mut layout = TestLayout::default();
    let (image, signature) = (layout.image("app", None), layout.image("signature", None));
    layout.list(&image, json!({ "org.opencontainers.image.ref.name": "v1" }));
    layout.list(
        &signature,
        json!({ "kind": "dev.cosignproject.cosign/sigs" }),
    );
    assert!(summary(&layout.archive(), None)[0].contains("--name"));
    let hex = &image["digest"].as_str().unwrap()[7..];
    let expected = [
        "r.example/a:2 3".to_owned(),
        format!("r.example/a:sha256-{hex}.sig 3"),
    ];
    assert_eq!(summary(&layout.archive(), Some("r.example/a:2")), expected);
    let other = layout.image("other", None);
    layout.list(&other, json!({ "org.opencontainers.image.ref.name": "v2" }));
    assert!(summary(&layout.archive(), Some("r.example/a:2"))[0].contains("two different"));
}

#[test]
fn each_fault_of_an_archive_is_named() {
    let changed = |change: fn(&mut TestLayout)| {
        let mut layout = one_image();
        change(&mut layout);
        layout.archive()
    };
    let whole = one_image().archive();
    let one = |path: &str, size: usize, kind| archive([(path.to_owned(), vec![b'a'; size])], kind);
    for (archive, expected) in [
        (changed(|it| drop(it.files.remove(0))), "lacks"),
        (changed(|it| drop(it.files.remove(1))), "lacks"),
        (changed(|it| drop(it.files.remove(2))), "lacks"),
        (
            changed(|it| it.files[1].1.push(0)),
            "does not have that digest",
        ),
        (
            changed(|it| it.files[2].1[3] ^= 1),
            "does not have that digest",
        ),
        (changed(|it| it.entries.clear()), "no images"),
        (
            changed(|it| it.files.push(("a/../../etc/x".to_owned(), vec![]))),
            "leads out",
        ),
        (one("/etc/x", 1, EntryType::Regular), "leads out"),
        (one("index.json", 0, EntryType::Symlink), "as a link"),
        (
            one("index.json", 1, EntryType::Regular),
            "invalid index.json",
        ),
        (
            one("manifest.json", 1, EntryType::Regular),
            "skopeo copy docker-archive:",
        ),
        (
            one("././@LongLink", 2 << 20, EntryType::GNULongName),
            "longer than 1 MiB",
        ),
        (whole[..515].to_vec(), "cut off"),
        (whole[..1024].to_vec(), "cut off"),
        (Vec::new(), "cut off"),
        (vec![b'x'; 2000], "no tar archive"),
        (b"\x28\xb5\x2f\xfd".to_vec(), "zstd -dc"),
    ] {
        let said = &summary(&archive, None)[0];
        assert!(said.contains(expected), "{expected}: {said}");
    }
}

#[test]
fn a_link_does_not_lead_out_of_a_folder() {
    let (folder, outside) = (
        tempfile::tempdir().unwrap(),
        tempfile::NamedTempFile::new().unwrap(),
    );
    std::os::unix::fs::symlink(outside.path(), folder.path().join("index.json")).unwrap();
    let layout = Layout::open(folder.path(), folder.path()).unwrap();
    assert!(matches!(
        plan::images(&layout, None),
        Err(LayoutError::Escapes(_))
    ));
}

#[test]
fn mutated_archives_give_whole_images_or_an_error() {
    darner_mutate::each("image-archives", &[&one_image().archive()], |bytes| {
        for image in plan(bytes, None).unwrap_or_default() {
            assert!(
                image
                    .content(&image.digest)
                    .is_some_and(|it| it.is_manifest())
            );
        }
    });
}
