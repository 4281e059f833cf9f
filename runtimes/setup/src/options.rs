//! What the user has asked `darner setup` for.

use std::path::Path;

use darner_proto::name::RegistryName;
use darner_service_settings::config::KNOWN;

use crate::ca_file::{self, CA_FILE};
use crate::choices::SetupChoices;
use crate::edit::hosts::HostFields;
use crate::mirror_entries::DIGESTS;
use crate::plan::TargetFile;
use crate::runtimes::RuntimeFamily;

#[derive(Debug, Clone, Default)]
pub struct SetupOptions {
    /// `http://host:port`, or `https://host:port` if [`SetupOptions::ca`] is set.
    pub mirror: String,
    /// The certificate authority of a mirror with TLS, in PEM form.
    pub ca: Option<String>,
    pub wants_plain_http: bool,
    /// The files are for another root, and [`Self::ca`] comes from a mirror outside it.
    pub is_ca_from_outside: bool,
    /// The registries of `--registry`.
    pub registries: Vec<RegistryName>,
    /// Those of them that show every account the same images.
    pub same_for_all: Vec<RegistryName>,
    /// Whether only these registries are set up.
    pub only: bool,
    pub adopt: Adoption,
    /// Whether Docker, Podman and CRI-O get the mirror's second entry. The mirror cannot see their
    /// images, so a held tag could replace a newer one.
    pub held_tags: bool,
    /// Whether containerd is to remove layers once they are unpacked.
    pub discard_unpacked_layers: bool,
    /// Whether the mirror's service is to read the runtime's layers.
    pub runtime_content: bool,
    /// Whether `darner fast-unpack` is to run beside that service.
    pub fast_unpack: bool,
    /// Whether that process also unpacks for Docker.
    pub fast_unpack_for_docker: bool,
    /// Where the mirror reads its registries; empty if it has not said so.
    pub upstreams: Vec<MirrorUpstream>,
    /// The runtimes that the user has not named. Those that the host does not use are passed over
    /// in silence.
    pub unnamed_runtimes: Vec<RuntimeFamily>,
    /// What the journal is to keep for the next run.
    pub choices: SetupChoices,
}

/// To which hosts.toml files of other programs the mirror may be added.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Adoption {
    #[default]
    None,
    /// Those of one registry that name only that registry and its CA.
    Plain,
    All,
}

/// A registry as the mirror reads it.
#[derive(Debug, Clone)]
pub struct MirrorUpstream {
    pub name: String,
    /// The URLs that repositories' names are appended to, in the order in which they are asked.
    pub endpoints: Vec<String>,
    /// Whether it shows every account the images that it shows anonymous clients.
    pub is_same_for_all: bool,
}

impl SetupOptions {
    pub fn new(mirror: &str) -> Self {
        Self {
            mirror: mirror.to_owned(),
            ..Self::default()
        }
    }

    /// The options for these choices, with TLS if the mirror has the CA certificate `ca`.
    pub fn of(choices: SetupChoices, ca: Option<String>) -> Self {
        let scheme = if ca.is_some() { "https://" } else { "http://" };
        Self {
            mirror: choices.mirror_url().replacen("http://", scheme, 1),
            ca,
            wants_plain_http: choices.tls == Some(false),
            registries: choices.named_registries(),
            same_for_all: choices.same_for_all.clone(),
            only: choices.only,
            adopt: if choices.adopt {
                Adoption::All
            } else {
                Adoption::None
            },
            held_tags: choices.held_tags,
            discard_unpacked_layers: choices.discard_unpacked_layers,
            runtime_content: !choices.no_runtime_content,
            fast_unpack: choices.fast_unpack,
            fast_unpack_for_docker: choices.fast_unpack_for_docker,
            choices,
            ..Self::default()
        }
    }

    /// The registries to set up: those of `--registry` and, unless `--only` is given, `defaults`.
    pub(crate) fn names<'a>(&'a self, defaults: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
        let mut names: Vec<_> = defaults.filter(|_| !self.only).collect();
        for name in self.registries.iter().map(|name| name.as_str()) {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }

    /// Whether a login at `host` may change the image that a tag resolves to, as it does in a
    /// virtual repository. containerd gives a mirror no login from its own settings.
    pub(crate) fn login_may_change_tags(&self, host: &RegistryName) -> bool {
        let registry = host.clone().without_alias();
        let same = self.upstreams.iter().filter(|it| it.is_same_for_all);
        let mut same = same
            .map(|it| it.name.as_str())
            .chain(self.same_for_all.iter().map(RegistryName::as_str))
            .chain(KNOWN.map(|(name, _)| name));
        !same.any(|name| name == registry.as_str())
    }

    /// Whether a runtime that sends the mirror no credentials must resolve the tags of the registry
    /// `name` itself.
    pub(crate) fn needs_login_for_tags(&self, name: &str) -> bool {
        !name
            .parse()
            .is_ok_and(|it| !self.login_may_change_tags(&it))
    }

    /// Where the entries of such a runtime begin.
    pub(crate) fn mirror_without_login(&self, name: &str) -> String {
        let path = if self.needs_login_for_tags(name) {
            DIGESTS
        } else {
            ""
        };
        format!("{}{path}", self.mirror)
    }

    /// What that costs such a runtime for the registries of `--registry`, and how to avoid it.
    pub(crate) fn note_on_tags(&self, cost: &str) -> Option<String> {
        let mut names = Vec::from_iter(self.registries.iter().map(RegistryName::as_str));
        names.retain(|it| self.needs_login_for_tags(it));
        let first = names.first()?;
        Some(format!(
            "it resolves the tags of {} itself, since a virtual repository may show its login other images than the mirror sees. {cost}. \
             If a registry shows everyone the same images, name it with --same-for-all {first}",
            names.join(", ")
        ))
    }

    /// What the `[host]` tables of a registry's directory need for [`Self::ca_in`] the folder
    /// `place` beside that directory.
    pub(crate) fn host_fields(&self, place: &str) -> HostFields {
        HostFields {
            ca: self
                .ca
                .as_ref()
                .map(|_| Path::new("..").join(place).join(CA_FILE)),
            has_referrers: false,
        }
    }

    pub(crate) fn address(&self) -> &str {
        let url = &self.mirror;
        let plain = url.strip_prefix("http://");
        plain.or(url.strip_prefix("https://")).unwrap_or(url)
    }

    /// The file in `directory` with the mirror's CA certificate, if it uses TLS.
    pub(crate) fn ca_in(&self, directory: &Path) -> Option<TargetFile> {
        Some(ca_file::target(directory, self.ca.as_ref()?))
    }
}
