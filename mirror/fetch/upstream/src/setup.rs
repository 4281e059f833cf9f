//! The configuration of a registry's client: this node's settings, plus what the manager adds.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::name::RegistryName;
use darner_proto::rules::Login;
use darner_service::pem;
use darner_service_settings::UpstreamSettings;

use super::Upstream;
use super::error::UpstreamFault;

/// The configuration of one registry or pattern. Equal values produce equivalent clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpstreamSetup {
    /// The part that a config file can express.
    pub settings: UpstreamSettings,
    /// Authorities to trust in place of the system's, PEM. Overrides `ca_file`.
    pub ca: Option<Arc<str>>,
    /// Overrides the credentials in the settings.
    pub login: Option<Login>,
    /// Whether it stands for the registries that no setting names.
    pub is_unnamed: bool,
    /// Whether the credentials are those of a user who runs a command, and not the operator's.
    pub is_of_user: bool,
}

/// The certificate authorities that are trusted for a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Authorities {
    System,
    /// A PEM file from this node's settings.
    File(PathBuf),
    /// PEM text from the manager.
    Given(Arc<str>),
}

impl From<&UpstreamSettings> for UpstreamSetup {
    fn from(settings: &UpstreamSettings) -> Self {
        Self {
            settings: settings.clone(),
            ca: None,
            login: None,
            is_unnamed: false,
            is_of_user: false,
        }
    }
}

impl UpstreamSetup {
    /// The configuration of one registry that this pattern covers.
    pub(super) fn of(&self, registry: &RegistryName) -> Self {
        Self {
            settings: self.settings.of(registry),
            ..self.clone()
        }
    }

    /// The configuration of one of the registry's mirrors, without the registry's password, client
    /// certificate and token service. The sources of credentials that remain are looked up by the
    /// mirror's own host.
    pub(super) fn of_mirror(&self, url: &str) -> Self {
        Self {
            settings: UpstreamSettings {
                url: url.to_owned(),
                credentials: None,
                token_service: None,
                client_cert_file: None,
                client_key_file: None,
                ..self.settings.clone()
            },
            ca: self.ca.clone(),
            login: None,
            is_unnamed: false,
            is_of_user: false,
        }
    }

    pub(super) fn authorities(&self) -> Authorities {
        match (&self.ca, &self.settings.ca_file) {
            (Some(pem), _) => Authorities::Given(pem.clone()),
            (None, Some(path)) => Authorities::File(path.clone()),
            (None, None) => Authorities::System,
        }
    }
}

impl Upstream {
    /// How long a resolved tag stays fresh.
    pub fn tag_ttl(&self) -> Duration {
        self.inner.setup.settings.tag_ttl
    }

    /// How long a stale tag is served while the registry is unreachable, if the operator has
    /// limited that.
    pub fn tag_stale(&self) -> Option<Duration> {
        self.inner.setup.settings.tag_stale
    }

    /// How long content is served after the registry has removed it.
    pub fn keep_removed(&self) -> Duration {
        self.inner.setup.settings.keep_removed
    }

    /// Whether the registry is known to always have public repositories.
    pub fn is_public(&self) -> bool {
        self.inner.setup.settings.public_registry
    }

    /// Whether its private content stays on the node that read it.
    pub fn keep_private_on_node(&self) -> bool {
        self.inner.setup.settings.keep_private_on_node
    }
}

impl Authorities {
    pub(super) fn of_file(path: Option<&PathBuf>) -> Self {
        path.map_or(Self::System, |path| Self::File(path.clone()))
    }

    /// Their certificates, PEM; `None` for the system's.
    pub(super) fn pem(&self) -> Result<Option<String>, UpstreamFault> {
        match self {
            Self::System => Ok(None),
            Self::File(path) => match pem::read(path) {
                Ok(pem) => Ok(Some(pem)),
                Err(error) => Err(UpstreamFault::File("ca_file", error)),
            },
            Self::Given(pem) => Ok(Some(pem::tidy(pem))),
        }
    }
}
