//! What an operator can do about pulls that bypass the mirror.

use std::fmt;

use super::PullProblem;

/// Where an operator configures registries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SettingsPlace {
    /// The manager's rules, which reach every node however it was installed.
    Rules,
    /// Each mirror's own settings.
    File,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Remedy {
    Command(String),
    /// TOML for a mirror's settings.
    Settings(String),
    Advice(&'static str),
}

impl PullProblem {
    /// The change after which the mirror would serve such pulls from `registry`.
    pub fn remedy(self, registry: &str, place: SettingsPlace) -> Option<Remedy> {
        Some(match (self, place) {
            (Self::NotMirrored, SettingsPlace::Rules) => Remedy::Command(format!(
                "darner cluster registry default '{registry}' --url 'https://{registry}'"
            )),
            (Self::NotMirrored, SettingsPlace::File) => Remedy::Settings(format!(
                "[[upstream]]\nname = \"{registry}\"\nurl = \"https://{registry}\""
            )),
            (Self::NoCredentials, _) if registry == darner_proto::hub::REGISTRY => {
                Remedy::Advice("set HF_TOKEN for the client")
            }
            (Self::NoCredentials, _) => Remedy::Advice(
                "nothing, if these pulls may go to the registry. Docker with the containerd image store never sends a mirror its login, so its private images pass the mirror only with open_repositories. docs/how-to/private-images.md has that, and the steps for other runtimes",
            ),
            (Self::Busy, _) => {
                Remedy::Advice("raise [registry] max_requests in the settings of the mirrors")
            }
            (Self::NotReady, _) => Remedy::Advice(
                "set the chart's startupTaint.enabled, and add its taint to your node pools, so that a new node's pods wait for its mirror",
            ),
            (
                Self::PassedOn | Self::Blocked | Self::Denied | Self::NotFound | Self::Unavailable,
                _,
            ) => return None,
        })
    }
}

/// What can be pasted stands on lines of its own.
impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Command(command) => write!(
                f,
                "run this, with the URL that the registry has:\n{command}"
            ),
            Self::Settings(toml) => write!(
                f,
                "add this to the mirror's settings, with the URL that the registry has:\n{toml}"
            ),
            Self::Advice(advice) => f.write_str(advice),
        }
    }
}
