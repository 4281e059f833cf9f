//! The side with a network: a registry with a password, behind a company's proxy and authority.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use anyhow::Result;
use bytes::Bytes;
use darner_e2e::clients::runtime::{PASSWORD, PASSWORD_HASH, USER};
use darner_e2e::clients::system::System;
use darner_e2e::network::authority::TestAuthority;
use darner_e2e::network::tunnel::Tunnel;
use darner_e2e::process;
use darner_e2e::registry::distribution::{DistributionRegistry, Pusher, RegistryAccess};
use darner_e2e::scene::Scene;
use darner_proto::digest::Digest;
use darner_proto::oci::media_type::{
    DOCKER_CONFIG, DOCKER_INDEX, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST,
};
use serde_json::{Value, json};

use super::{REGISTRY, shell};

/// The media types of an index, a manifest, a configuration and a layer.
pub(super) type MediaTypes = [&'static str; 4];
pub(super) const OCI: MediaTypes = [
    OCI_INDEX,
    OCI_MANIFEST,
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.oci.image.layer.v1.tar",
];
pub(super) const DOCKER: MediaTypes = [
    DOCKER_INDEX,
    DOCKER_MANIFEST,
    DOCKER_CONFIG,
    "application/vnd.docker.image.rootfs.diff.tar",
];

pub(super) struct Office<'a> {
    scene: &'a Scene,
    /// Two registries with one storage. The test pushes to the one without a password.
    _registries: [DistributionRegistry; 2],
    pusher: Pusher,
    proxy: Tunnel,
    pub(super) authority: TestAuthority,
    /// The first layer of every image.
    pub(super) base: Bytes,
}

impl<'a> Office<'a> {
    pub(super) async fn start(scene: &'a Scene) -> Result<Self> {
        let (directory, storage) = (scene.path(""), scene.make_directory("storage")?);
        let authority = TestAuthority::new(scene, "company")?;
        let users = scene.path("htpasswd");
        fs::write(&users, format!("{USER}:{PASSWORD_HASH}\n"))?;
        let access = RegistryAccess::PasswordWithTls {
            server: authority.certify("registry", &[REGISTRY])?,
            users,
        };
        let guarded =
            DistributionRegistry::start_as(&directory, "guarded", &storage, false, &access).await?;
        let open = DistributionRegistry::start(&directory, &storage, false).await?;

        let helper = scene.path("bin/docker-credential-company");
        let login = json!({ "Username": USER, "Secret": PASSWORD });
        fs::write(
            &helper,
            format!("#!/bin/sh\n[ \"$(cat)\" = {REGISTRY} ] && echo '{login}'\n"),
        )?;
        fs::set_permissions(helper, fs::Permissions::from_mode(0o755))?;
        let logins = json!({ "credHelpers": { REGISTRY: "company" } });
        fs::write(
            scene.make_directory(".docker")?.join("config.json"),
            logins.to_string(),
        )?;
        Ok(Self {
            scene,
            pusher: open.pusher(),
            proxy: Tunnel::start(&format!("{REGISTRY}:443"), guarded.address()).await?,
            _registries: [open, guarded],
            authority,
            base: layer(scene, "base").await?,
        })
    }

    /// The operator's shell.
    pub(super) fn command(&self, system: &System, line: &str) -> Result<Command> {
        let mut command = shell(self.scene, system, line)?;
        command
            .env("HTTPS_PROXY", self.proxy.url())
            .env("SSL_CERT_FILE", self.authority.file());
        Ok(command)
    }

    pub(super) async fn run(&self, line: &str) -> Result<std::process::Output> {
        process::run(self.command(&System::here(), line)?).await
    }

    /// Pushes an image of two platforms, and returns the digest of its index.
    pub(super) async fn push(
        &self,
        repository: &str,
        tag: &str,
        types: MediaTypes,
    ) -> Result<Digest> {
        let [index_type, manifest_type, config_type, layer_type] = types;
        let base = self.blob(repository, layer_type, self.base.clone()).await?;
        let mut manifests = Vec::new();
        for architecture in ["amd64", "arm64"] {
            let own = layer(
                self.scene,
                &format!("{repository}:{tag} for {architecture}"),
            )
            .await?;
            let own = self.blob(repository, layer_type, own).await?;
            let platform = json!({ "os": "linux", "architecture": architecture });
            let mut config = platform.clone();
            config["rootfs"] =
                json!({ "type": "layers", "diff_ids": [base["digest"], own["digest"]] });
            let config = self
                .blob(repository, config_type, config.to_string().into())
                .await?;
            let manifest = json!({ "schemaVersion": 2, "mediaType": manifest_type, "config": config, "layers": [base, own] }).to_string();
            let (digest, size) = (
                Digest::sha256(manifest.as_bytes()).to_string(),
                manifest.len(),
            );
            self.pusher
                .manifest(repository, &digest, manifest_type, manifest.into())
                .await?;
            manifests.push(json!({ "mediaType": manifest_type, "digest": digest, "size": size, "platform": platform }));
        }
        let index = json!({ "schemaVersion": 2, "mediaType": index_type, "manifests": manifests });
        self.pusher
            .manifest(repository, tag, index_type, index.to_string().into())
            .await
    }

    async fn blob(&self, repository: &str, media_type: &str, bytes: Bytes) -> Result<Value> {
        let size = bytes.len();
        let digest = self.pusher.blob(repository, bytes).await?;
        Ok(json!({ "mediaType": media_type, "digest": digest, "size": size }))
    }
}

async fn layer(scene: &Scene, text: &str) -> Result<Bytes> {
    fs::write(scene.path("content"), text)?;
    let mut tar = Command::new("tar");
    tar.args(["-c", "content"]).current_dir(scene.path(""));
    Ok(process::run(tar).await?.stdout.into())
}
