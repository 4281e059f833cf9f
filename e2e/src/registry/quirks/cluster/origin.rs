//! The healthy server behind a broken cluster, and the clients that pull from it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_mock::{MockRequest, MockResponse, MockServer, RegistryContent};
use parking_lot::Mutex;

use crate::clients::http::TestClient;
use crate::darner::{Darner, TestSettings};
use crate::data::image::TestImage;
use crate::origins::hub::{self, ModelHub};
use crate::registry::quirks::content::{self, REPOSITORY};

const REGISTRY: &str = "well.test";
/// Enough that a wait for each would exceed every limit.
const SMALL_LAYERS: usize = 24;
/// Larger than [`SMALL_STORE`].
const LARGE_LAYER: usize = 3 << 20;
const SMALL_STORE: &str = "2MiB";
const TOKEN: &str = "good";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContentKind {
    Image,
    PrivateImage,
    /// An image whose layers the mirrors pass through.
    WithoutRoom,
    Files,
    Model,
}

/// How the registry treats the seeds.
#[derive(Debug, Clone, Copy)]
pub enum SeedsWay {
    NoConnection,
    NoResponse,
    /// The registry answers, and its storage for blobs does not.
    NoResponseForBlobs,
    Status(u16),
    StatusForBlobs(u16),
}

#[derive(Debug)]
pub struct Origin {
    kind: ContentKind,
    content: RegistryContent,
    server: MockServer,
    for_seeds: MockServer,
    seeds_way: Arc<Mutex<Option<SeedsWay>>>,
    blob_bytes: Arc<AtomicU64>,
    hub: Option<ModelHub>,
}

impl Origin {
    pub fn start(kind: ContentKind) -> Result<Self> {
        let (content, blob_bytes) = (RegistryContent::default(), Arc::<AtomicU64>::default());
        if kind == ContentKind::PrivateImage {
            content.make_private(REPOSITORY);
        }
        let seeds_way = Arc::<Mutex<Option<SeedsWay>>>::default();
        let [server, for_seeds] = [Arc::default(), seeds_way.clone()].map(|way| {
            let (content, blob_bytes) = (content.clone(), blob_bytes.clone());
            MockServer::start(move |request| {
                let response = respond(&content, request, *way.lock());
                if request.is_blob() && !request.is_head() && response.status < 300 {
                    blob_bytes.fetch_add(response.body.len() as u64, Ordering::Relaxed);
                }
                response
            })
        });
        let hub = (kind == ContentKind::Model).then(ModelHub::start);
        Ok(Self {
            kind,
            content,
            server,
            for_seeds,
            seeds_way,
            blob_bytes,
            hub: hub.transpose()?,
        })
    }

    pub(super) fn configure(&self, settings: TestSettings, is_seed: bool) -> TestSettings {
        let server = if is_seed {
            &self.for_seeds
        } else {
            &self.server
        };
        let settings = settings.upstream(REGISTRY, &server.url());
        let settings = settings.of_upstream("tag_ttl", "0s");
        match (self.kind, &self.hub) {
            (ContentKind::WithoutRoom, _) if !is_seed => {
                settings.set("store.capacity", SMALL_STORE)
            }
            (ContentKind::Files, _) => {
                settings.route(&format!("localhost:{}", self.server.address().port()))
            }
            (_, Some(hub)) => hub.add_as_upstream(settings),
            _ => settings,
        }
    }

    pub(super) async fn change_for_seeds(&self, way: SeedsWay) {
        *self.seeds_way.lock() = Some(way);
        if matches!(way, SeedsWay::NoConnection) {
            self.for_seeds.stop().await;
        }
    }

    /// Pushes a tiny image and pulls it through `mirror`, so that the cluster has connections, and
    /// knows the tag.
    pub async fn warm_up(&self, mirror: &Darner) -> Result<()> {
        let image = content::image(&self.content, "old", &[1000], "v1");
        self.client(Some(mirror))?.pull(&image).await.map(drop)
    }

    /// Pushes a new image under the same tag.
    pub fn push(&self) -> TestImage {
        let layers: Vec<_> = match self.kind {
            ContentKind::WithoutRoom => (0..9).map(|number| LARGE_LAYER + number).collect(),
            _ => (0..SMALL_LAYERS)
                .map(|number| 300_000 + number)
                .chain([2 * LARGE_LAYER])
                .collect(),
        };
        content::image(&self.content, "new", &layers, "v1")
    }

    /// The bytes of blobs that were sent since the last call.
    pub fn take_blob_bytes(&self) -> u64 {
        self.blob_bytes.swap(0, Ordering::Relaxed)
    }

    /// Gets and checks the content, through `mirror` or directly. The files are the blobs of
    /// `image`.
    pub async fn pull(&self, image: &TestImage, mirror: Option<&Darner>) -> Result<()> {
        let base = mirror.map(|mirror| mirror.url("registry")).transpose()?;
        let http = reqwest::Client::builder().no_proxy().build()?;
        let get = async |request: reqwest::RequestBuilder| {
            anyhow::Ok(request.send().await?.error_for_status()?.bytes().await?)
        };
        match self.kind {
            ContentKind::Files => {
                for blob in &image.blobs {
                    let url = self.server.url_as_localhost() + "/v2/" + &image.blob_path(blob);
                    let request = match &base {
                        Some(base) => http.get(format!("{base}/file")).header("darner-url", url),
                        None => http.get(url),
                    };
                    ensure!(blob.digest.matches(&get(request).await?), "wrong bytes");
                }
            }
            ContentKind::Model => {
                let hub = self.hub.as_ref().context("no hub")?;
                let base = base.map_or_else(|| hub.url(), |base| base + hub::PATH);
                for file in [hub::VOCABULARY, hub::WEIGHTS] {
                    let url = format!("{base}/{}/resolve/main/{file}", hub::MODEL);
                    ensure!(
                        get(http.get(url)).await? == hub.content(file)?,
                        "wrong bytes"
                    );
                }
            }
            _ => {
                let pulled = self.client(mirror)?.pull(image).await?;
                // Podman and skopeo fail on a response that breaks off.
                ensure!(pulled.cuts == 0, "{pulled:?}");
            }
        }
        Ok(())
    }

    fn client(&self, mirror: Option<&Darner>) -> Result<TestClient> {
        let client = match mirror {
            Some(mirror) => TestClient::new(mirror, REGISTRY)?,
            None => TestClient::at(&self.server.url(), REGISTRY)?,
        };
        Ok(match self.kind {
            ContentKind::PrivateImage => client.with_token(TOKEN),
            _ => client,
        })
    }
}

fn respond(
    content: &RegistryContent,
    request: &MockRequest,
    way: Option<SeedsWay>,
) -> MockResponse {
    let never = || MockResponse {
        after: Duration::from_secs(3600),
        ..MockResponse::refusal(504)
    };
    match way {
        Some(SeedsWay::NoResponse) => never(),
        Some(SeedsWay::NoResponseForBlobs) if request.is_blob() => never(),
        Some(SeedsWay::Status(status)) => MockResponse::refusal(status),
        Some(SeedsWay::StatusForBlobs(status)) if request.is_blob() => {
            MockResponse::refusal(status)
        }
        // Files need a validator.
        _ => content.respond(request).with("etag", "\"1\""),
    }
}
