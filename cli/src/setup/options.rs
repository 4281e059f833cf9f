//! What the user has asked `darner setup` for.

use std::path::Path;

use darner_mirror_upstream::diagnosis::RegistryDescription;
use darner_proto::name::RegistryName;

use super::plan::{CA_FILE, Edit, OURS, TargetFile};
use crate::pull::{MirrorConnection, PullError};

#[derive(Debug, Clone, Default)]
pub(crate) struct SetupOptions {
    /// `http://host:port`, or `https://host:port` if [`SetupOptions::ca`] is set.
    pub(crate) mirror: String,
    /// The certificate authority of a mirror with TLS, in PEM form.
    pub(crate) ca: Option<String>,
    /// The registries of `--registry`.
    pub(crate) registries: Vec<RegistryName>,
    /// Whether only these registries are set up.
    pub(crate) only: bool,
    /// Whether the mirror may be added to host files that darner did not create.
    pub(crate) adopt: bool,
    /// Whether containerd is to remove layers once they are unpacked.
    pub(crate) discard_unpacked_layers: bool,
    /// Whether the mirror's service is to read the runtime's layers.
    pub(crate) runtime_content: bool,
    /// Where the mirror reads its registries; empty if it has not said so.
    pub(crate) upstreams: Vec<RegistryDescription>,
}

impl SetupOptions {
    pub(crate) fn new(mirror: &str) -> Self {
        Self {
            mirror: mirror.to_owned(),
            ..Self::default()
        }
    }

    pub(super) fn connection(&self) -> Result<MirrorConnection, PullError> {
        MirrorConnection::new(&self.mirror, self.ca.as_deref())
    }

    /// Asks the mirror for [`Self::upstreams`]. Without an answer, no file with other hosts is adopted.
    pub(super) async fn ask_for_upstreams(&mut self) {
        if let Ok(mirror) = self.connection()
            && let Ok(description) = mirror.describe(None).await
        {
            self.upstreams = description.registries;
        }
    }

    /// The registries to set up: those of `--registry` and, unless `--only` is given, `defaults`.
    pub(super) fn names<'a>(&'a self, defaults: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
        let mut names: Vec<_> = defaults.filter(|_| !self.only).collect();
        for name in self.registries.iter().map(|name| name.as_str()) {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }

    pub(super) fn address(&self) -> &str {
        let url = &self.mirror;
        let plain = url.strip_prefix("http://");
        plain.or(url.strip_prefix("https://")).unwrap_or(url)
    }

    /// The file in `directory` with the mirror's certificate authority, if it uses TLS. Readers of
    /// PEM skip the text before the certificate.
    pub(super) fn ca_in(&self, directory: &Path) -> Option<TargetFile> {
        let text = format!(
            "{OURS} --tls`, which overwrites changes; `darner teardown` removes it.\n{}",
            self.ca.as_ref()?
        );
        Some(TargetFile {
            path: directory.join(CA_FILE),
            edit: Edit::Own(text),
        })
    }
}
