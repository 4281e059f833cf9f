//! The client that pulls through the mirrors: the library `oci-client`, which shares no code with
//! them.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use axum::http::Response;
use darner_cli_client::http_clients;
use darner_cli_images::pull::MAX_CONCURRENT_BLOBS;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use indicatif::ProgressBar;
use oci_distribution::client::{ClientConfig, ClientProtocol};
use oci_distribution::secrets::RegistryAuth;
use oci_distribution::transport::{self, Body, EffectiveUrl};
use oci_distribution::{Client, Reference};

use super::image::DemoImage;

const READ_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct DemoClient(Client);

impl DemoClient {
    /// Connects as the other commands do, so it needs none of the system's CAs and uses no proxy.
    pub(super) fn new() -> Result<Self> {
        let http = http_clients::for_node("http://").read_timeout(READ_TIMEOUT);
        let http = http.build()?;
        let transport = tower::service_fn(move |request: transport::Request| {
            let http = http.clone();
            async move {
                let url = EffectiveUrl(request.uri().clone());
                let response = http.execute(request.try_into()?).await?;
                let mut response = Response::from(response).map(Body::wrap);
                response.extensions_mut().insert(url);
                reqwest::Result::Ok(response)
            }
        });
        let config = ClientConfig {
            protocol: ClientProtocol::Http,
            ..ClientConfig::default()
        };
        Ok(Self(Client::new_with_transport(config, transport)))
    }

    /// Compares what arrives with the original, byte for byte. The library verifies the digests.
    pub(super) async fn pull(
        &self,
        image: &DemoImage,
        mirror: SocketAddr,
        bar: &ProgressBar,
    ) -> Result<()> {
        let mut name: Reference = image.name().parse()?;
        name.set_mirror_registry(mirror.to_string());
        let (manifest, digest) = self
            .0
            .pull_image_manifest(&name, &RegistryAuth::Anonymous)
            .await?;
        ensure!(
            digest == image.digest().to_string(),
            "{digest} is another image"
        );
        let pull_blob = async |digest: &str| {
            let differs = || format!("{digest} is not what the registry has");
            let mut rest = &image.blob(digest).with_context(differs)?[..];
            let mut chunks = self.0.pull_blob_stream(&name, digest).await?;
            while let Some(chunk) = chunks.try_next().await? {
                rest = rest.strip_prefix(&chunk[..]).with_context(differs)?;
                bar.inc(chunk.len() as u64);
            }
            anyhow::Ok(())
        };
        stream::iter([&manifest.config].into_iter().chain(&manifest.layers))
            .map(|blob| pull_blob(&blob.digest))
            .buffer_unordered(MAX_CONCURRENT_BLOBS)
            .try_collect()
            .await
    }
}
