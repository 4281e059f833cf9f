//! The real registry: Debian's `docker-registry` with a storage directory.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use darner_mock::RegistryContent;
use darner_proto::digest::Digest;
use http::header::AUTHORIZATION;
use http::{HeaderMap, StatusCode};

use crate::data::image::TestImage;
use crate::machine;
use crate::network::authority::Pair;
use crate::process::TestProcess;
use crate::scene::Scene;

/// The clients that may read.
#[derive(Debug, Clone, Default)]
pub enum RegistryAccess {
    /// All clients.
    #[default]
    Open,
    /// The users in this file, which has the format of Apache's htpasswd with bcrypt.
    Password(PathBuf),
    /// The same, and the registry uses TLS.
    PasswordWithTls { users: PathBuf, server: Pair },
    /// Clients with a token.
    Token {
        /// The URL of the token server.
        realm: String,
        /// A file with the certificate of the key that signs tokens.
        certificate: PathBuf,
    },
    /// Clients with a certificate of this authority. The registry uses TLS.
    Certificate {
        /// The registry's certificate.
        server: Pair,
        /// A file with the authority of the clients' certificates.
        clients: PathBuf,
    },
}

/// The audience of tokens.
pub const SERVICE: &str = "registry-of-the-tests";
pub const ISSUER: &str = "tokens-of-the-tests";

impl RegistryAccess {
    /// The section `auth` of the registry's configuration.
    pub fn settings(&self) -> String {
        match self {
            Self::Open | Self::Certificate { .. } => String::new(),
            Self::Password(file) | Self::PasswordWithTls { users: file, .. } => format!(
                "auth: {{htpasswd: {{realm: registry, path: '{}'}}}}\n",
                file.display()
            ),
            Self::Token { realm, certificate } => format!(
                "auth: {{token: {{realm: '{realm}', service: {SERVICE}, issuer: {ISSUER}, \
                 rootcertbundle: '{}'}}}}\n",
                certificate.display()
            ),
        }
    }

    /// The TLS settings that follow the listener's address.
    fn tls(&self) -> String {
        match self {
            Self::Certificate { server, clients } => format!(
                ", tls: {{certificate: '{}', key: '{}', clientcas: ['{}']}}",
                server.certificate.display(),
                server.key.display(),
                clients.display()
            ),
            Self::PasswordWithTls { server, .. } => format!(
                ", tls: {{certificate: '{}', key: '{}'}}",
                server.certificate.display(),
                server.key.display()
            ),
            Self::Open | Self::Password(_) | Self::Token { .. } => String::new(),
        }
    }
}

#[derive(Debug)]
pub struct DistributionRegistry {
    _process: TestProcess,
    address: SocketAddr,
}

impl DistributionRegistry {
    /// Starts a read-only registry with the scene's images. They are pushed once on each machine.
    pub async fn with_images(scene: &Scene, name: &str, access: &RegistryAccess) -> Result<Self> {
        let images = scene.images();
        let digests = images.all().map(|image| image.digest.hex()[..8].to_owned());
        let (storage, lock) = machine::cache_directory(&format!("registry-{}", digests.concat()))?;
        let complete = storage.join("complete");
        if !complete.exists() {
            let writable =
                Self::start(&scene.make_directory("first-push")?, &storage, false).await?;
            for image in images.all() {
                writable.pusher().image(&images.content, image).await?;
            }
            std::fs::write(complete, "")?;
        }
        drop(lock);
        Self::start_as(&scene.path(""), name, &storage, true, access).await
    }

    /// Starts a registry with this storage. Its configuration and log are in `directory`.
    pub async fn start(directory: &Path, storage: &Path, read_only: bool) -> Result<Self> {
        let name = "docker-registry";
        Self::start_as(directory, name, storage, read_only, &RegistryAccess::Open).await
    }

    /// As [`DistributionRegistry::start`], with a name for its files and restricted access.
    pub async fn start_as(
        directory: &Path,
        name: &str,
        storage: &Path,
        read_only: bool,
        access: &RegistryAccess,
    ) -> Result<Self> {
        let config = directory.join(format!("{name}.yml"));
        let (tls, access) = (access.tls(), access.settings());
        let text = format!(
            "version: 0.1\n\
             log: {{level: info, accesslog: {{disabled: true}}}}\n\
             http: {{addr: '127.0.0.1:0', secret: 'not used by one instance'{tls}}}\n\
             storage:\n  filesystem: {{rootdirectory: '{}', maxthreads: 200}}\n  \
             maintenance: {{readonly: {{enabled: {read_only}}}, uploadpurging: {{enabled: false}}}}\n\
             validation: {{manifests: {{urls: {{allow: ['^https://elsewhere[.]example/']}}}}}}\n\
             {access}",
            storage.display()
        );
        std::fs::write(&config, text)?;
        let mut command = Command::new(machine::required_tool("docker-registry")?);
        command.arg("serve").arg(&config);
        let log = directory.join(format!("{name}.log"));
        let mut process = TestProcess::start("docker-registry", command, &log)?;
        let address = process
            .wait_output("its address", |output| {
                let (_, rest) = output.split_once("listening on ")?;
                let end =
                    rest.find(|byte: char| !(byte.is_ascii_digit() || ".:".contains(byte)))?;
                rest[..end].parse().ok()
            })
            .await?;
        Ok(Self {
            _process: process,
            address,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn pusher(&self) -> Pusher {
        Pusher {
            http: reqwest::Client::new(),
            base: format!("http://{}", self.address),
        }
    }
}

/// Pushes through the registry API.
#[derive(Debug)]
pub struct Pusher {
    http: reqwest::Client,
    base: String,
}

impl Pusher {
    /// For a registry that accepts Basic authentication.
    pub(super) fn with_password(address: SocketAddr, user: &str, password: &str) -> Result<Self> {
        let login = BASE64_STANDARD.encode(format!("{user}:{password}"));
        let headers = HeaderMap::from_iter([(AUTHORIZATION, format!("Basic {login}").parse()?)]);
        let http = reqwest::Client::builder().no_proxy();
        Ok(Self {
            http: http.default_headers(headers).build()?,
            base: format!("http://{address}"),
        })
    }

    /// Copies an image from the mock registry.
    pub(super) async fn image(&self, content: &RegistryContent, image: &TestImage) -> Result<()> {
        let repository = &image.repository;
        let bytes = |digest| content.get(repository, digest).context("no such content");
        for blob in &image.blobs {
            self.blob(repository, bytes(&blob.digest)?).await?;
        }
        for manifest in image.manifests.iter().rev() {
            let digest = &manifest.digest;
            let reference = if *digest == image.digest {
                &image.tag
            } else {
                &digest.to_string()
            };
            self.manifest(repository, reference, &manifest.media_type, bytes(digest)?)
                .await?;
        }
        Ok(())
    }

    /// Pushes a blob in one request.
    pub async fn blob(&self, repository: &str, bytes: Bytes) -> Result<Digest> {
        let digest = Digest::sha256(&bytes);
        self.blob_as(repository, digest, bytes).await
    }

    /// Pushes a blob with this digest.
    pub async fn blob_as(&self, repository: &str, digest: Digest, bytes: Bytes) -> Result<Digest> {
        let url = format!("{}/v2/{repository}/blobs/uploads/", self.base);
        let upload = self.http.post(url).send().await?;
        ensure!(
            upload.status() == StatusCode::ACCEPTED,
            "upload to {repository}: {}",
            upload.status()
        );
        let location = upload.headers().get("location").context("no location")?;
        // The location may be relative.
        let location = upload.url().join(location.to_str()?)?;
        let separator = if location.query().is_some() { '&' } else { '?' };
        let url = format!("{location}{separator}digest={digest}");
        let put = self.http.put(url).body(bytes).send().await?;
        ensure!(
            put.status() == StatusCode::CREATED,
            "blob of {repository}: {}",
            put.status()
        );
        Ok(digest)
    }

    /// Pushes a manifest with a tag or by digest.
    pub async fn manifest(
        &self,
        repository: &str,
        reference: &str,
        media_type: &str,
        bytes: Bytes,
    ) -> Result<Digest> {
        let digest = Digest::sha256(&bytes);
        let url = format!("{}/v2/{repository}/manifests/{reference}", self.base);
        let put = self.http.put(url).header("content-type", media_type);
        let put = put.body(bytes).send().await?;
        let status = put.status();
        ensure!(
            status == StatusCode::CREATED,
            "manifest of {repository}: {status} {}",
            put.text().await?
        );
        Ok(digest)
    }
}
