use std::os::unix::fs::MetadataExt as _;

use super::*;

const BYTES: &[u8] = b"the bytes of a layer";
const NAME: &str = "k8s.io/1/layer";

struct ContentFixture {
    _root: tempfile::TempDir,
    directory: ContentDirectory,
    ingest: PathBuf,
    blob: PathBuf,
}

/// containerd has an ingest that begins with these bytes.
fn fixture(earlier: &[u8]) -> ContentFixture {
    let root = tempfile::tempdir().unwrap();
    let (blobs, manifest) = (root.path().join(BLOBS), Digest::sha256(b"{}"));
    let name = Digest::sha256(NAME.as_bytes()).hex();
    let ingest = root.path().join("ingest").join(name);
    fs::create_dir_all(&ingest).unwrap();
    fs::write(ingest.join("ref"), NAME).unwrap();
    fs::write(ingest.join(DATA), earlier).unwrap();
    assert!(ContentDirectory::open(root.path().to_owned(), manifest).is_err());
    fs::create_dir_all(&blobs).unwrap();
    fs::write(blobs.join(manifest.hex()), "{}").unwrap();
    ContentFixture {
        directory: ContentDirectory::open(root.path().to_owned(), manifest).unwrap(),
        _root: root,
        ingest,
        blob: blobs.join(Digest::sha256(BYTES).hex()),
    }
}

impl ContentFixture {
    fn open(&self, length: usize) -> Result<IngestFile> {
        let digest = Digest::sha256(BYTES);
        self.directory
            .ingest("k8s.io", "layer", digest, length as u64)
    }

    fn complete(&self, from: usize) -> Option<TakenFile> {
        let mut file = self.open(from).unwrap();
        file.append(&BYTES[from..]).unwrap();
        file.check().ok().map(|it| it.take_out().unwrap())
    }
}

#[test]
fn only_the_ingest_that_containerd_has_described_is_opened() {
    let fixture = fixture(b"the");
    assert!(fixture.open(3).is_ok() && fixture.open(0).is_err());
    fs::write(fixture.ingest.join("ref"), "moby/1/layer").unwrap();
    assert!(fixture.open(3).is_err());
}

#[test]
fn the_check_covers_the_bytes_of_an_earlier_writer() {
    assert!(fixture(b"the").complete(3).is_some());
    assert!(fixture(b"teh").complete(3).is_none());
}

#[test]
fn a_linked_file_is_read_only_and_never_returns_to_its_ingest() {
    let fixture = fixture(b"");
    let mut taken = fixture.complete(0).unwrap();
    assert!(!fixture.ingest.join(DATA).exists());
    // The garbage collection takes the first link.
    taken.link().unwrap();
    fs::remove_file(&fixture.blob).unwrap();
    taken.link().unwrap();
    drop(taken);
    let about = fixture.blob.metadata().unwrap();
    assert_eq!((about.nlink(), about.mode() & 0o222), (1, 0));
    assert_eq!(fs::read(&fixture.blob).unwrap(), BYTES);
}

#[test]
fn a_blob_is_not_replaced() {
    let fixture = fixture(b"");
    fs::write(&fixture.blob, "containerd's").unwrap();
    let mut taken = fixture.complete(0).unwrap();
    taken.link().unwrap();
    taken.remove_ingest().unwrap();
    assert_eq!(fs::read(&fixture.blob).unwrap(), b"containerd's");
    assert!(!fixture.ingest.exists());
}

#[test]
fn a_file_without_a_link_returns_to_its_ingest_unless_containerd_has_begun_anew() {
    for (anew, expected) in [(None, BYTES), (Some(b"t"), b"t")] {
        let fixture = fixture(b"");
        let taken = fixture.complete(0).unwrap();
        anew.inspect(|it| fs::write(fixture.ingest.join(DATA), it).unwrap());
        drop(taken);
        assert_eq!(fs::read(fixture.ingest.join(DATA)).unwrap(), expected);
        assert!(!fixture.ingest.join(TAKEN).exists());
    }
}
