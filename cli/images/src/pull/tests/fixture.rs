//! One repository of the mock registry in the role of a mirror, and pulls from it.

use std::collections::HashMap;
use std::path::Path;

use darner_cli_client::transfer::TransferEvent;
use darner_mock::{
    InjectedFault, InjectionRule, MANIFEST, MockRegistry, MockRequest, MockResponse,
};
use darner_proto::digest::Digest;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::pull::progress::{PullEvent, PullObserver};
use crate::pull::{ImagePullRequest, PlatformChoice, PullError, Pulled, check, pull};

const REPOSITORY: &str = "team/app";

#[derive(Debug)]
pub(super) struct PullFixture {
    pub(super) mock: MockRegistry,
    /// By digest: how many of its requests [`PullFixture::requests`] has returned.
    reported: Mutex<HashMap<String, usize>>,
}

impl PullFixture {
    pub(super) fn start() -> Self {
        Self::with_quirk(|_, normal| normal)
    }

    pub(super) fn with_quirk(
        quirk: impl Fn(&MockRequest, MockResponse) -> MockResponse + Send + Sync + 'static,
    ) -> Self {
        let mock = MockRegistry::with_quirk(move |request, normal| {
            let mut response = quirk(request, normal);
            if response.status >= 400 {
                let errors = json!([{ "code": "DENIED", "message": "by the\u{7} script" }]);
                response.body = json!({ "errors": errors }).to_string().into();
            }
            response.with("x-darner-source", "peer")
        });
        Self {
            mock,
            reported: Mutex::default(),
        }
    }

    fn put(&self, media_type: &str, bytes: &[u8]) -> (Digest, Value) {
        let digest = self.mock.put(REPOSITORY, media_type, bytes);
        let size = bytes.len();
        let descriptor =
            json!({ "mediaType": media_type, "digest": digest.to_string(), "size": size });
        (digest, descriptor)
    }

    pub(super) fn blob(&self, bytes: impl AsRef<[u8]>) -> Value {
        self.put("application/vnd.oci.image.layer.v1.tar", bytes.as_ref())
            .1
    }

    pub(super) fn manifest(&self, tag: Option<&str>, media_type: &str, document: &Value) -> Value {
        let (digest, descriptor) = self.put(media_type, document.to_string().as_bytes());
        if let Some(tag) = tag {
            self.mock.tag(REPOSITORY, tag, digest);
        }
        descriptor
    }

    /// An image for `architecture` with these layers.
    pub(super) fn image(&self, tag: Option<&str>, architecture: &str, layers: &[Value]) -> Value {
        let config = json!({ "os": "linux", "architecture": architecture });
        let config = self.blob(config.to_string());
        let document = json!({
            "schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": layers,
        });
        self.manifest(tag, MANIFEST, &document)
    }

    /// One fault for each of the next requests for `descriptor`.
    pub(super) fn fault(&self, descriptor: &Value, faults: &[InjectedFault]) {
        let digest = descriptor["digest"].as_str().unwrap();
        for fault in faults {
            self.mock.rule(InjectionRule::new(digest, *fault).times(1));
        }
    }

    /// `?<query> <range>` of the requests for `descriptor` since the last call.
    pub(super) fn requests(&self, descriptor: &Value) -> Vec<String> {
        let digest = descriptor["digest"].as_str().unwrap();
        let mut seen = self.mock.server.seen();
        seen.retain(|request| request.path.ends_with(digest));
        let before = self.reported.lock().insert(digest.to_owned(), seen.len());
        let new = seen.iter().skip(before.unwrap_or(0));
        new.map(|request| format!("?{} {}", request.query, request.header("range")))
            .collect()
    }

    pub(super) async fn pull(
        &self,
        image: &str,
        output: &Path,
        choice: PlatformChoice,
    ) -> Result<Pulled, PullError> {
        let image = format!("registry.example:5000/{REPOSITORY}{image}");
        let request = ImagePullRequest {
            image: &image.parse().unwrap(),
            via: &self.mock.server.url().parse().unwrap(),
            ca: None,
            output,
            choice,
        };
        let counter = ByteCounter::default();
        let pulled = pull(&request, &counter).await;
        if let Ok(pulled) = &pulled {
            let reported: u64 = counter.0.lock().values().sum();
            assert_eq!(reported, pulled.bytes);
        }
        pulled
    }

    pub(super) async fn check(&self, tag: &str, output: &Path) -> Result<Pulled, PullError> {
        let image = format!("registry.example:5000/{REPOSITORY}:{tag}");
        let request = ImagePullRequest {
            image: &image.parse().unwrap(),
            via: &self.mock.server.url().parse().unwrap(),
            ca: None,
            output,
            choice: PlatformChoice::Only("linux/amd64".parse().unwrap()),
        };
        check(&request, &ByteCounter::default()).await
    }
}

/// Adds up the reported bytes of each blob: kept, left by an earlier pull, or received.
#[derive(Debug, Default)]
struct ByteCounter(Mutex<HashMap<Digest, u64>>);

impl PullObserver for ByteCounter {
    fn on_event(&self, event: PullEvent<'_>) {
        let mut blobs = self.0.lock();
        match event {
            PullEvent::Kept { blob } => drop(blobs.insert(blob.digest, blob.size)),
            PullEvent::Transfer { blob, event } => match event {
                TransferEvent::Opened { at, source, .. } => {
                    assert_eq!(source, Some("peer"));
                    blobs.insert(blob.digest, at);
                }
                TransferEvent::Received(bytes) => *blobs.get_mut(&blob.digest).unwrap() += bytes,
                TransferEvent::Reused(bytes) => drop(blobs.insert(blob.digest, bytes)),
                TransferEvent::Cut { .. } => {}
            },
            _ => {}
        }
    }
}
