//! The flags of `darner setup` that last: the journal keeps them, and each run adds its own. Pure.
//!
//! They apply to the whole host, so a runtime that is set up later gets them too. `--forget` drops
//! one, and a teardown of all runtimes drops all.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use darner_proto::invalid::Invalid;
use darner_proto::name::RegistryName;
use serde::{Deserialize, Serialize};

pub(crate) mod from_files;

/// The mirror that runtimes use without `--mirror`.
pub(crate) const DEFAULT_MIRROR: &str = "http://127.0.0.1:7420";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SetupChoices {
    /// The mirror's plain URL; `None` for the default.
    pub mirror: Option<String>,
    /// `--tls` or `--no-tls`. Without either, runtimes use TLS if the mirror has it.
    pub tls: Option<bool>,
    /// The file with the mirror's CA certificate.
    pub ca: Option<PathBuf>,
    #[serde(with = "registry_names")]
    pub registries: Vec<RegistryName>,
    /// None of them is in [`Self::registries`].
    #[serde(with = "registry_names")]
    pub same_for_all: Vec<RegistryName>,
    pub only: bool,
    pub held_tags: bool,
    pub adopt: bool,
    pub discard_unpacked_layers: bool,
    pub fast_unpack: bool,
    pub fast_unpack_for_docker: bool,
    pub no_runtime_content: bool,
    /// The last run had `--root`, as for a machine image.
    pub is_for_other_root: bool,
}

/// What `--forget` drops.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForgottenChoice {
    All,
    /// A flag, without its dashes.
    Flag(&'static str),
    Registry(RegistryName),
}

/// The flags that `--forget` takes by name.
const FLAGS: [&str; 10] = [
    "mirror",
    "tls",
    "no-tls",
    "ca",
    "only",
    "held-tags",
    "adopt",
    "discard-unpacked-layers",
    "fast-unpack",
    "no-runtime-content",
];

impl SetupChoices {
    /// The mirror's plain URL.
    pub fn mirror_url(&self) -> &str {
        self.mirror.as_deref().unwrap_or(DEFAULT_MIRROR)
    }

    /// The registries of `--registry` and `--same-for-all`.
    pub fn named_registries(&self) -> Vec<RegistryName> {
        [&self.registries[..], &self.same_for_all].concat()
    }

    pub fn forget(&mut self, choice: &ForgottenChoice) {
        match choice {
            ForgottenChoice::All => *self = Self::default(),
            ForgottenChoice::Registry(name) => {
                self.registries.retain(|it| it != name);
                self.same_for_all.retain(|it| it != name);
            }
            ForgottenChoice::Flag(flag) => self.forget_flag(flag),
        }
    }

    fn forget_flag(&mut self, flag: &str) {
        match flag {
            "mirror" => self.mirror = None,
            "tls" => self.tls = self.tls.filter(|is_on| !is_on),
            "no-tls" => self.tls = self.tls.filter(|is_on| *is_on),
            "ca" => self.ca = None,
            "only" => self.only = false,
            "held-tags" => self.held_tags = false,
            "adopt" => self.adopt = false,
            "discard-unpacked-layers" => self.discard_unpacked_layers = false,
            "fast-unpack" => (self.fast_unpack, self.fast_unpack_for_docker) = (false, false),
            "no-runtime-content" => self.no_runtime_content = false,
            _ => {}
        }
    }

    /// These choices together with the flags of a new run, which win where the two conflict.
    pub fn with(mut self, given: Self) -> Self {
        // A machine image cannot contain the CA of the machines that start from it, so the first
        // run on each finds that CA.
        if self.is_for_other_root && !given.is_for_other_root {
            (self.tls, self.ca) = (None, None);
        }
        if let Some(url) = given.mirror {
            // The CA belongs to the earlier mirror.
            if url != self.mirror_url() {
                self.ca = None;
            }
            self.mirror = Some(url).filter(|it| it != DEFAULT_MIRROR);
        }
        if given.ca.is_some() {
            (self.tls, self.ca) = (None, given.ca);
        }
        self.tls = given.tls.or(self.tls);
        if self.tls == Some(false) {
            self.ca = None;
        }
        for name in given.registries {
            move_name(name, &mut self.same_for_all, &mut self.registries);
        }
        for name in given.same_for_all {
            move_name(name, &mut self.registries, &mut self.same_for_all);
        }
        self.only |= given.only;
        self.held_tags |= given.held_tags;
        self.adopt |= given.adopt;
        self.discard_unpacked_layers |= given.discard_unpacked_layers;
        self.fast_unpack |= given.fast_unpack;
        self.fast_unpack_for_docker |= given.fast_unpack_for_docker;
        self.no_runtime_content |= given.no_runtime_content;
        self.is_for_other_root = given.is_for_other_root;
        self
    }

    /// Each choice as the user types it.
    pub fn flags(&self) -> Vec<String> {
        let mut flags = Vec::from_iter(self.mirror.iter().map(|url| format!("--mirror {url}")));
        flags.extend(self.ca.iter().map(|it| format!("--ca {}", it.display())));
        flags.extend(self.registries.iter().map(|it| format!("--registry {it}")));
        let same_for_all = self.same_for_all.iter();
        flags.extend(same_for_all.map(|it| format!("--same-for-all {it}")));
        let switches = [
            (self.tls == Some(true), "--tls"),
            (self.tls == Some(false), "--no-tls"),
            (self.only, "--only"),
            (self.held_tags, "--held-tags"),
            (self.adopt, "--adopt"),
            (self.discard_unpacked_layers, "--discard-unpacked-layers"),
            (self.no_runtime_content, "--no-runtime-content"),
            (self.fast_unpack, "--fast-unpack"),
        ];
        let switches = switches.into_iter().filter(|(is_on, _)| *is_on);
        flags.extend(switches.map(|(_, flag)| flag.to_owned()));
        flags
    }
}

fn move_name(name: RegistryName, from: &mut Vec<RegistryName>, to: &mut Vec<RegistryName>) {
    from.retain(|it| *it != name);
    if !to.contains(&name) {
        to.push(name);
    }
}

impl fmt::Display for SetupChoices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.flags().join(" "))?;
        if self.fast_unpack_for_docker {
            f.write_str(" (also for Docker)")?;
        }
        Ok(())
    }
}

impl FromStr for ForgottenChoice {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let name = text.trim_start_matches("--");
        if name == "all" {
            return Ok(Self::All);
        }
        match FLAGS.into_iter().find(|flag| *flag == name) {
            Some(flag) => Ok(Self::Flag(flag)),
            None => text.parse().map(Self::Registry),
        }
    }
}

impl ForgottenChoice {
    /// A mistyped flag parses as a registry's name. Returns a name that `choices` do not have.
    pub fn unknown_to(&self, choices: &SetupChoices) -> Option<&RegistryName> {
        match self {
            Self::Registry(name) if !choices.named_registries().contains(name) => Some(name),
            _ => None,
        }
    }
}

mod registry_names {
    use darner_proto::name::RegistryName;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(
        names: &[RegistryName],
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_seq(names.iter().map(RegistryName::as_str))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Vec<RegistryName>, D::Error> {
        let names = Vec::<String>::deserialize(from)?.into_iter();
        names
            .map(|name| name.parse().map_err(D::Error::custom))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(texts: &[&str]) -> Vec<RegistryName> {
        texts.iter().map(|it| it.parse().unwrap()).collect()
    }

    fn everything() -> SetupChoices {
        SetupChoices {
            mirror: Some("http://127.0.0.1:1".to_owned()),
            tls: Some(true),
            ca: Some("/ca.pem".into()),
            registries: names(&["a.example"]),
            same_for_all: names(&["b.example:5000"]),
            only: true,
            held_tags: true,
            adopt: true,
            discard_unpacked_layers: true,
            fast_unpack: true,
            fast_unpack_for_docker: true,
            no_runtime_content: true,
            is_for_other_root: false,
        }
    }

    #[test]
    fn a_run_without_flags_keeps_every_choice() {
        assert_eq!(everything().with(SetupChoices::default()), everything());
        let stored = serde_json::to_string(&everything()).unwrap();
        assert_eq!(
            serde_json::from_str::<SetupChoices>(&stored).unwrap(),
            everything()
        );
    }

    #[test]
    fn each_printed_choice_can_be_dropped_alone() {
        let plain = SetupChoices {
            tls: Some(false),
            ..SetupChoices::default()
        };
        for all in [everything(), plain] {
            for flag in all.flags() {
                let word = match flag.split_once(' ') {
                    Some(("--registry" | "--same-for-all", name)) => name,
                    Some((name, _)) => name,
                    None => &flag,
                };
                let mut left = all.clone();
                left.forget(&word.parse().unwrap());
                let mut expected = all.flags();
                expected.retain(|it| *it != flag);
                assert_eq!(left.flags(), expected, "{flag}");
            }
        }
    }

    #[test]
    fn a_new_flag_replaces_the_choices_that_it_contradicts() {
        let after = |given| everything().with(given);
        let swapped = after(SetupChoices {
            registries: names(&["b.example:5000"]),
            same_for_all: names(&["a.example"]),
            ..SetupChoices::default()
        });
        assert_eq!(swapped.registries, names(&["b.example:5000"]));
        assert_eq!(swapped.same_for_all, names(&["a.example"]));
        let plain = after(SetupChoices {
            tls: Some(false),
            ..SetupChoices::default()
        });
        assert_eq!((plain.tls, &plain.ca), (Some(false), &None));
        let secured = plain.with(SetupChoices {
            ca: Some("/new.pem".into()),
            ..SetupChoices::default()
        });
        assert_eq!((secured.tls, secured.ca), (None, Some("/new.pem".into())));
        let moved = after(SetupChoices {
            mirror: Some(DEFAULT_MIRROR.to_owned()),
            ..SetupChoices::default()
        });
        assert_eq!((moved.mirror, moved.ca), (None, None));
    }

    #[test]
    fn a_machine_does_not_keep_the_plain_http_of_its_image() {
        let image = SetupChoices {
            tls: Some(false),
            held_tags: true,
            is_for_other_root: true,
            ..SetupChoices::default()
        };
        assert_eq!(image.clone().with(image.clone()), image);
        assert_eq!(image.with(SetupChoices::default()).flags(), ["--held-tags"]);
    }
}
