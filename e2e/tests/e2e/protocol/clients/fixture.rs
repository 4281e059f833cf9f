//! The test registries and their mirror.

use std::fmt::Write as _;

use anyhow::Result;
use darner_e2e::clients::runtime::{LoginFiles, PASSWORD, PASSWORD_HASH, USER};
use darner_e2e::cluster::up_settings;
use darner_e2e::darner::Darner;
use darner_e2e::registry::distribution::{DistributionRegistry, RegistryAccess};
use darner_e2e::registry::nginx::{DockerHub, RedirectingRegistry};
use darner_e2e::registry::tokens::{TokenPolicy, TokenServer};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::Scene;

use super::cases::{BASIC, ELSEWHERE, TOKEN};

/// Registries, and the mirror of all of them.
pub(super) struct ClientsFixture {
    pub(super) open: TestUpstream,
    pub(super) basic: TestUpstream,
    pub(super) token: TestUpstream,
    pub(super) elsewhere: RedirectingRegistry,
    pub(super) hub: DockerHub,
    pub(super) mirror: Darner,
    /// Where the mirror looks for an unpacker's `socket`.
    pub(super) sockets: tempfile::TempDir,
    _behind: (DistributionRegistry, TokenServer),
}

impl ClientsFixture {
    pub(super) async fn new(scene: &Scene) -> Result<Self> {
        let images = scene.images();
        let registry = async |name: &str, access: RegistryAccess| {
            DistributionRegistry::with_images(scene, name, &access).await
        };
        let open = registry("registry-open", RegistryAccess::Open).await?;
        let open = TestUpstream::in_front_of(scene, open).await?;
        let users = scene.path("htpasswd");
        std::fs::write(&users, format!("{USER}:{PASSWORD_HASH}\n"))?;
        let basic = registry("registry-basic", RegistryAccess::Password(users)).await?;
        let basic = TestUpstream::in_front_of(scene, basic).await?;
        let public = [&images.multi, &images.middle];
        let policy = TokenPolicy {
            user: USER.to_owned(),
            password: PASSWORD.to_owned(),
            public: public.map(|image| image.repository.clone()).into(),
        };
        let tokens = TokenServer::start(&scene.path(""), policy).await?;
        let token = registry("registry-token", tokens.access()).await?;
        let token = TestUpstream::in_front_of(scene, token).await?;
        let behind = registry("registry-behind", RegistryAccess::Open).await?;
        let elsewhere = RedirectingRegistry::start(scene, behind.address()).await?;
        let hub = DockerHub::start(scene, &token.url()).await?;
        // The paths of sockets must be short.
        let sockets = tempfile::Builder::new().prefix("e2e-").tempdir()?;
        let settings = up_settings(scene, &open)?
            .set("registry.default_upstream", "docker.io")
            .set("log.filter", "trace")
            .set(
                "runtimes.unpacker",
                sockets.path().join("socket").display().to_string(),
            )
            .upstream(BASIC, &basic.url())
            .upstream(TOKEN, &token.url())
            .upstream(ELSEWHERE, &elsewhere.url())
            .upstream("docker.io", &token.url());
        let mirror = Darner::start(scene, "up", "up", &settings).await?;
        Ok(Self {
            open,
            basic,
            token,
            elsewhere,
            hub,
            mirror,
            sockets,
            _behind: (behind, tokens),
        })
    }

    /// Name and URL of each registry.
    pub(super) fn registries(&self) -> [(&'static str, String); 4] {
        [
            (NAME, self.open.url()),
            (BASIC, self.basic.url()),
            (TOKEN, self.token.url()),
            (ELSEWHERE, self.elsewhere.url()),
        ]
    }

    pub(super) fn off(&mut self) {
        for upstream in [&mut self.open, &mut self.basic, &mut self.token] {
            upstream.off();
        }
    }

    pub(super) async fn on(&mut self) -> Result<()> {
        for upstream in [&mut self.open, &mut self.basic, &mut self.token] {
            upstream.on().await?;
        }
        Ok(())
    }

    /// Writes a `registries.conf` with all registries and the mirror, for Podman, Buildah and
    /// skopeo.
    pub(super) fn registries_conf(&self, scene: &Scene) -> Result<std::path::PathBuf> {
        let mirror = self.mirror.address("registry")?;
        let mut text = String::new();
        for (name, url) in self.registries() {
            let location = url.trim_start_matches("http://");
            write!(
                text,
                "[[registry]]\nprefix = \"{name}\"\nlocation = \"{location}\"\ninsecure = true\n\
                 [[registry.mirror]]\nlocation = \"{mirror}/{name}\"\ninsecure = true\n"
            )?;
        }
        let path = scene.path("registries.conf");
        std::fs::write(&path, text)?;
        Ok(path)
    }

    /// Writes logins under the registries' own addresses, where Podman, Buildah and skopeo look
    /// them up.
    pub(super) fn logins(&self, scene: &Scene) -> Result<LoginFiles> {
        let urls = self.registries().map(|(_, url)| url);
        let hosts = urls.iter().map(|url| url.trim_start_matches("http://"));
        LoginFiles::write(&scene.path(""), &hosts.collect::<Vec<_>>())
    }
}
