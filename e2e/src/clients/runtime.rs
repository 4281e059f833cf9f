//! All clients of all releases behind one interface, for tests that apply to each of them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};

use crate::clients::containerd::{Containerd, Platforms};
use crate::clients::copier::Copier;
use crate::clients::docker::Dockerd;
use crate::clients::podman::Podman;
use crate::clients::skopeo::Skopeo;
use crate::data::image::TestImage;

/// The program or API that makes containerd pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerdClient {
    /// The API that the kubelet uses.
    Cri,
    Crictl,
    Ctr,
}

/// A client that pulls images.
#[derive(Debug)]
pub enum TestRuntime {
    Containerd(Arc<Containerd>, ContainerdClient),
    Docker(Arc<Dockerd>),
    /// podman or buildah.
    Podman(Podman),
    Skopeo(Skopeo),
    /// crane or oras.
    Copier(Copier),
}

/// The user that pulls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PullUser {
    Anonymous,
    /// The user with access.
    Alice,
    /// The same user name with a wrong password.
    Impostor,
}

pub const USER: &str = "alice";
pub const PASSWORD: &str = "canary-of-alice";
/// The bcrypt hash of [`PASSWORD`].
pub const PASSWORD_HASH: &str = "$2b$05$abcdefghijklmnopqrstuuVdg0lUX73VRs4AEPiU47j60PcEtGdZu";

impl PullUser {
    fn login(self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::Anonymous => None,
            Self::Alice => Some((USER, PASSWORD)),
            Self::Impostor => Some((USER, "canary-of-an-impostor")),
        }
    }

    /// A file of logins for these registries, in the format of Docker's config.json.
    pub fn logins(self, registries: &[&str]) -> String {
        use base64::Engine as _;
        let logins = self.login().map(|(user, password)| {
            let login = format!("{user}:{password}");
            let login = base64::prelude::BASE64_STANDARD.encode(login);
            let one = |name: &&str| ((*name).to_owned(), serde_json::json!({"auth": login}));
            registries.iter().map(one).collect()
        });
        let logins: serde_json::Map<_, _> = logins.unwrap_or_default();
        serde_json::json!({"auths": logins}).to_string()
    }
}

#[derive(Debug, Clone)]
pub struct ImagePull<'a> {
    pub image: &'a TestImage,
    /// The registry. For a Docker daemon, a `host:port` is used as such, and any other name means
    /// Docker Hub.
    pub registry: &'a str,
    /// By digest rather than by tag.
    pub by_digest: bool,
    pub user: PullUser,
}

impl ImagePull<'_> {
    fn reference(&self) -> String {
        if self.by_digest {
            self.image.digest_reference(self.registry)
        } else {
            self.image.reference(self.registry)
        }
    }

    fn tag_or_digest(&self) -> String {
        if self.by_digest {
            self.image.digest.to_string()
        } else {
            self.image.tag.clone()
        }
    }

    fn docker_name(&self) -> String {
        let separator = if self.by_digest { '@' } else { ':' };
        format!(
            "{}{separator}{}",
            self.docker_repository(),
            self.tag_or_digest()
        )
    }

    fn docker_repository(&self) -> String {
        if self.registry.contains(':') {
            format!("{}/{}", self.registry, self.image.repository)
        } else {
            self.image.repository.clone()
        }
    }
}

/// Files of logins, one for each [`PullUser`].
#[derive(Debug, Clone)]
pub struct LoginFiles {
    pub directory: PathBuf,
}

impl LoginFiles {
    /// Writes the files for these registries.
    pub fn write(directory: &Path, registries: &[&str]) -> Result<Self> {
        for user in [PullUser::Anonymous, PullUser::Alice, PullUser::Impostor] {
            std::fs::write(Self::file(directory, user), user.logins(registries))?;
        }
        Ok(Self {
            directory: directory.to_owned(),
        })
    }

    fn file(directory: &Path, user: PullUser) -> PathBuf {
        directory.join(format!("logins-{user:?}.json"))
    }

    fn of(&self, user: PullUser) -> PathBuf {
        Self::file(&self.directory, user)
    }
}

impl TestRuntime {
    /// Pulls the image. Fails with the runtime's error.
    pub async fn pull(&self, image_pull: &ImagePull<'_>, logins: &LoginFiles) -> Result<()> {
        let (reference, login) = (image_pull.reference(), image_pull.user.login());
        match self {
            Self::Containerd(daemon, ContainerdClient::Cri) => {
                daemon.pull_as(&reference, login).await.map(drop)
            }
            Self::Containerd(daemon, ContainerdClient::Crictl) => {
                let pulled = daemon.crictl_pull_as(&reference, login).await?;
                ensure!(pulled, "crictl is not installed");
                Ok(())
            }
            Self::Containerd(daemon, ContainerdClient::Ctr) => {
                daemon.ctr_pull_as(&reference, Platforms::Own, login).await
            }
            Self::Docker(daemon) => {
                let repository = image_pull.docker_repository();
                let version = image_pull.tag_or_digest();
                daemon.pull_image(&repository, &version, login).await
            }
            Self::Podman(podman) => podman.pull(&reference, &logins.of(image_pull.user)).await,
            Self::Skopeo(skopeo) => {
                let skopeo = skopeo.with_logins(&logins.of(image_pull.user));
                skopeo.copy(image_pull.image, &reference).await
            }
            Self::Copier(copier) => copier.copy(&reference).await,
        }
    }

    /// Checks that the image was pulled correctly.
    pub async fn check(&self, image_pull: &ImagePull<'_>) -> Result<()> {
        let image = image_pull.image;
        match self {
            Self::Containerd(daemon, client) => {
                ensure!(
                    self.has(image_pull).await?,
                    "{client:?} does not list the image"
                );
                let blobs: Vec<_> = image.own_blobs()?.into_iter().cloned().collect();
                daemon.check_blobs(&blobs)
            }
            Self::Docker(daemon) => daemon.check(image, &image_pull.docker_name()).await,
            Self::Podman(podman) => podman.check(image),
            // skopeo's copy was checked when it was made.
            Self::Skopeo(skopeo) => {
                ensure!(skopeo.has_any(), "nothing was copied");
                Ok(())
            }
            Self::Copier(copier) => copier.check(image),
        }
    }

    /// Whether the runtime lists the image.
    pub async fn has(&self, image_pull: &ImagePull<'_>) -> Result<bool> {
        match self {
            Self::Containerd(daemon, ContainerdClient::Ctr) => {
                daemon.ctr_has(&image_pull.reference()).await
            }
            Self::Containerd(daemon, _) => daemon.has(&image_pull.reference()).await,
            Self::Docker(daemon) => Ok(daemon.has(&image_pull.docker_name()).await),
            Self::Podman(podman) => podman.has_any(),
            Self::Skopeo(skopeo) => Ok(skopeo.has_any()),
            Self::Copier(copier) => Ok(copier.has_any()),
        }
    }

    /// Removes the image, so that the next pull downloads it again.
    pub async fn remove(&self, image_pull: &ImagePull<'_>) -> Result<()> {
        let removed = match self {
            Self::Containerd(daemon, ContainerdClient::Ctr) => {
                daemon
                    .ctr_remove(image_pull.image, &image_pull.reference())
                    .await
            }
            Self::Containerd(daemon, _) => {
                daemon
                    .remove(image_pull.image, &image_pull.reference())
                    .await
            }
            Self::Docker(daemon) => {
                daemon
                    .remove(image_pull.image, &image_pull.docker_name())
                    .await
            }
            Self::Podman(podman) => podman.remove(),
            Self::Skopeo(skopeo) => skopeo.remove(),
            Self::Copier(copier) => copier.remove(),
        };
        removed.context("the image cannot be removed")
    }
}
