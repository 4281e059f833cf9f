//! A store with a few texts in it, for tests of code that scans held content.

use bytes::Bytes;
use darner_mirror_store::{ContentStore, StoreOptions};
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_service::metrics::MetricsRegistry;
use serde_json::json;

pub(crate) struct Fixture {
    pub(crate) store: ContentStore,
    pub(crate) directory: tempfile::TempDir,
}

pub(crate) fn fixture() -> Fixture {
    let directory = tempfile::tempdir().unwrap();
    let options = StoreOptions::new(directory.path().join("store"), Some(1 << 24));
    let store = ContentStore::open(options, &MetricsRegistry::default()).unwrap();
    Fixture { store, directory }
}

impl Fixture {
    pub(crate) async fn put(&self, text: &str) -> Digest {
        let digest = digest(text);
        let bytes = Bytes::from(text.to_owned());
        self.store.put(&digest, bytes).await.unwrap();
        digest
    }
}

pub(crate) fn digest(text: &str) -> Digest {
    Digest::sha256(text.as_bytes())
}

pub(crate) fn repository_named(repository: &str) -> Repository {
    Repository {
        registry: "docker.io".parse().unwrap(),
        name: repository.parse().unwrap(),
    }
}

/// The descriptor of a text in a manifest.
pub(crate) fn entry(text: &str) -> serde_json::Value {
    json!({ "digest": digest(text).to_string(), "size": text.len() })
}
