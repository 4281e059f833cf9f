//! The types of files that darner creates or edits, and how its changes are removed from each.

use serde::{Deserialize, Serialize};

use crate::edit::{EditError, hosts, json, line_endings, nerdctl, registries_conf, toml, yaml};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum FileKind {
    /// Created by darner; nothing in it has to be kept.
    Own,
    /// A hosts.toml that darner did not create.
    Hosts,
    DaemonJson,
    ContainerdConfig,
    NerdctlConfig,
    RegistriesConf,
    RegistriesYaml,
}

impl FileKind {
    /// Removes the changes for `mirror`; `None` if nothing else is left.
    pub(crate) fn strip(self, text: &str, mirror: &str) -> Result<Option<String>, EditError> {
        let plain = line_endings::plain(text);
        let left = match self {
            Self::Own => Ok(None),
            Self::Hosts => hosts::strip(&plain).map(Some),
            Self::DaemonJson => json::strip(&plain, mirror),
            Self::ContainerdConfig => toml::unset(&plain).map(Some),
            Self::NerdctlConfig => nerdctl::strip(&plain),
            Self::RegistriesConf => registries_conf::strip(&plain),
            Self::RegistriesYaml => yaml::strip(&plain),
        }?;
        Ok(left.map(|left| line_endings::saved_as(text, &left)))
    }
}
