//! The client that pulls through the mirrors: the library `oci-client`, which shares no code with
//! them.

use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_cli_images::pull::MAX_CONCURRENT_BLOBS;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use indicatif::ProgressBar;
use oci_distribution::client::{ClientConfig, ClientProtocol};
use oci_distribution::secrets::RegistryAuth;
use oci_distribution::{Client, Reference};

use super::image::DemoImage;

const READ_TIMEOUT: Duration = Duration::from_secs(120);
const CA_VARIABLE: &str = "SSL_CERT_FILE";
const STDIN: &str = "/dev/stdin";

pub(super) struct DemoClient(Client);

impl DemoClient {
    /// The library needs a system CA even for plain HTTP. On a host that has none, this starts the
    /// process again with a CA whose key is thrown away, so call it before anything needs cleaning
    /// up.
    pub(super) fn new() -> Result<Self> {
        let client = Client::try_from(ClientConfig {
            protocol: ClientProtocol::Http,
            read_timeout: Some(READ_TIMEOUT),
            // Never used. Naming a proxy is the library's only way to ignore those of the
            // environment.
            https_proxy: Some("http://127.0.0.1:0".to_owned()),
            ..ClientConfig::default()
        });
        if client.is_ok() || std::env::var_os(CA_VARIABLE).is_some_and(|it| it == STDIN) {
            return Ok(Self(client?));
        }
        let mut ca = tempfile::tempfile()?;
        ca.write_all(
            rcgen::generate_simple_self_signed([])?
                .cert
                .pem()
                .as_bytes(),
        )?;
        let mut again = Command::new(std::env::current_exe()?);
        again.args(std::env::args_os().skip(1));
        Err(again.env(CA_VARIABLE, STDIN).stdin(ca).exec().into())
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
