//! Platforms, and which of them a container runtime prefers. The rules are those of containerd.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize};

use crate::invalid::Invalid;

/// Longer names of an operating system, architecture or variant are refused.
const MAX_WORD: usize = 32;
/// Arm v9.n includes v8.(n + 5).
const ARM_V9_LEAD: u32 = 5;
const OLDEST_ARM: u32 = 5;

/// `os/architecture[/variant]`, as an index, an image's configuration or a person writes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    #[serde(deserialize_with = "or_default")]
    os: String,
    #[serde(deserialize_with = "or_default")]
    architecture: String,
    #[serde(deserialize_with = "or_default")]
    #[serde(skip_serializing_if = "String::is_empty")]
    variant: String,
    #[serde(rename = "os.version", skip_serializing_if = "Option::is_none")]
    os_version: Option<String>,
    #[serde(rename = "os.features", skip_serializing_if = "Option::is_none")]
    os_features: Option<Vec<String>>,
}

/// Programs in Go write `null` for what is empty.
pub(super) fn or_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// An architecture and a variant by their usual names.
#[derive(Debug, PartialEq, Eq)]
struct Processor {
    architecture: String,
    variant: ProcessorVariant,
}

#[derive(Debug, PartialEq, Eq)]
enum ProcessorVariant {
    /// Major and minor version.
    Version(u32, u32),
    Named(String),
}

impl Platform {
    /// What containers on this machine are: Linux on its processor, without optional instructions.
    pub fn host() -> Self {
        let architectures = [
            (cfg!(target_arch = "x86_64"), "amd64"),
            (cfg!(target_arch = "x86"), "386"),
            (cfg!(target_arch = "aarch64"), "arm64"),
            (cfg!(target_arch = "arm"), "arm"),
            (cfg!(target_arch = "powerpc64"), "ppc64le"),
            (cfg!(target_arch = "loongarch64"), "loong64"),
            (cfg!(target_arch = "riscv64"), "riscv64"),
            (cfg!(target_arch = "s390x"), "s390x"),
        ];
        let own = architectures.into_iter().find(|(is_own, _)| *is_own);
        let architecture = own.map_or("unknown", |(_, name)| name);
        Self {
            os: "linux".to_owned(),
            architecture: architecture.to_owned(),
            ..Self::default()
        }
    }

    /// The platform in an image's configuration; `None` for artifacts, which name none.
    pub fn of_config(config: &[u8]) -> Option<Self> {
        serde_json::from_slice(config).ok().filter(Self::is_stated)
    }

    pub(super) fn is_stated(&self) -> bool {
        !self.os.is_empty() && !self.architecture.is_empty()
    }

    /// Whether it is the platform that BuildKit gives to attestations, which are not images to run.
    pub fn is_attestation(&self) -> bool {
        self.os == "unknown" && self.architecture == "unknown"
    }

    /// Whether an image for this platform runs on `machine`.
    pub fn runs_on(&self, machine: &Self) -> bool {
        self.rank_on(machine).is_some()
    }

    /// Whether an image for this platform serves the machines of one for `other`, with their own
    /// architecture.
    pub fn can_replace(&self, other: &Self) -> bool {
        self.runs_on(other) && self.processor().architecture == other.processor().architecture
    }

    /// Whether both are for the same machines. A runtime then chooses between their images by
    /// compression or by its snapshotter.
    pub fn is_alike(&self, other: &Self) -> bool {
        self.os.eq_ignore_ascii_case(&other.os)
            && self.os_version == other.os_version
            && self.processor() == other.processor()
    }

    /// How well an image for this platform suits `machine`: the lowest is the best, and `None` does
    /// not run.
    pub(super) fn rank_on(&self, machine: &Self) -> Option<(usize, bool)> {
        if !self.os.eq_ignore_ascii_case(&machine.os) {
            return None;
        }
        let (own, runnable) = (self.processor(), machine.processor().runnable());
        let position = runnable.iter().position(|it| *it == own)?;
        let needs_features = self.os_features.iter().flatten().next().is_some();
        Some((position, needs_features))
    }

    fn processor(&self) -> Processor {
        let architecture = self.architecture.to_ascii_lowercase();
        let variant = self.variant.to_ascii_lowercase();
        let (architecture, variant) = match (&*architecture, &*variant) {
            ("i386", _) => ("386", ""),
            ("amd64" | "x86_64" | "x86-64", "") => ("amd64", "v1"),
            ("x86_64" | "x86-64", variant) => ("amd64", variant),
            ("arm64" | "aarch64", "") => ("arm64", "v8"),
            ("aarch64", variant) => ("arm64", variant),
            ("armhf", _) | ("arm", "") => ("arm", "v7"),
            ("armel", _) => ("arm", "v6"),
            other => other,
        };
        let version = variant.strip_prefix('v').unwrap_or(variant);
        let (major, minor) = version.split_once('.').unwrap_or((version, "0"));
        // One byte each, which bounds the list of older versions.
        match (major.parse::<u8>(), minor.parse::<u8>()) {
            (Ok(major), Ok(minor)) => Processor::version(architecture, major.into(), minor.into()),
            _ => Processor::named(architecture, variant),
        }
    }
}

impl Processor {
    fn version(architecture: &str, major: u32, minor: u32) -> Self {
        Self {
            architecture: architecture.to_owned(),
            variant: ProcessorVariant::Version(major, minor),
        }
    }

    fn named(architecture: &str, variant: &str) -> Self {
        Self {
            architecture: architecture.to_owned(),
            variant: ProcessorVariant::Named(variant.to_owned()),
        }
    }

    /// The processors whose programs this one runs, the best first: itself, its older versions, its
    /// 32-bit form.
    fn runnable(self) -> Vec<Self> {
        let ProcessorVariant::Version(major, minor) = self.variant else {
            return vec![self];
        };
        let majors = |architecture: &'static str, oldest, newest: u32| {
            let versions = (oldest..=newest).rev();
            versions.map(move |major| Self::version(architecture, major, 0))
        };
        let arm64 = |major, newest: u32| {
            let versions = (0..=newest).rev();
            versions.map(move |minor| Self::version("arm64", major, minor))
        };
        let older: Vec<_> = match (&*self.architecture, major) {
            ("amd64", _) => {
                let i386 = Self::named("386", "");
                majors("amd64", 1, major).chain([i386]).collect()
            }
            ("arm", _) => majors("arm", OLDEST_ARM, major).collect(),
            ("arm64", 8) => {
                let v8 = arm64(8, minor);
                v8.chain(majors("arm", OLDEST_ARM, 8)).collect()
            }
            ("arm64", 9) => {
                let v9 = arm64(9, minor).chain(arm64(8, minor + ARM_V9_LEAD));
                v9.chain(majors("arm", OLDEST_ARM, 8)).collect()
            }
            _ => Vec::new(),
        };
        std::iter::once(self).chain(older).collect()
    }
}

impl FromStr for Platform {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        let is_word = |word: &str| (1..=MAX_WORD).contains(&word.len()) && word.bytes().all(fits);
        let mut words = text.split('/').map(str::to_ascii_lowercase);
        match (words.next(), words.next(), words.next(), words.next()) {
            (Some(os), Some(architecture), variant, None) if text.split('/').all(is_word) => {
                Ok(Self {
                    os,
                    architecture,
                    variant: variant.unwrap_or_default(),
                    ..Self::default()
                })
            }
            _ => Err(Invalid::new(
                "platform",
                "is not OS/ARCH or OS/ARCH/VARIANT, such as linux/amd64 or linux/arm/v7",
            )),
        }
    }
}

/// A registry may write anything into these words, so they are cut, and only visible ASCII is kept.
impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let visible = |word: &str| -> String {
            let letters = word.chars().take(MAX_WORD);
            let letters = letters.map(|it| if it.is_ascii_graphic() { it } else { '?' });
            letters.collect()
        };
        write!(f, "{}/{}", visible(&self.os), visible(&self.architecture))?;
        if self.variant.is_empty() {
            Ok(())
        } else {
            write!(f, "/{}", visible(&self.variant))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn best(machine: &str, offered: &[&'static str]) -> Option<&'static str> {
        let linux = |text: &str| format!("linux/{text}").parse::<Platform>().unwrap();
        let ranked = offered.iter();
        let ranked = ranked.filter_map(|it| Some((linux(it).rank_on(&linux(machine))?, *it)));
        ranked.min_by_key(|(rank, _)| *rank).map(|(_, it)| it)
    }

    #[test]
    fn the_newest_variant_that_runs_is_preferred() {
        let x86 = ["amd64/v3", "386", "amd64", "amd64/v2"];
        let arm = ["arm/v5", "arm/v8", "arm/v7", "arm/v6"];
        let arm64 = ["arm/v7", "arm64/v9", "arm64/v8.6", "arm64/v8.5", "arm64/v8"];
        for (machine, offered, expected) in [
            ("amd64", &x86[..], Some("amd64")),
            ("x86_64/v1", &x86, Some("amd64")),
            ("amd64/v2", &x86, Some("amd64/v2")),
            ("amd64/v4", &x86, Some("amd64/v3")),
            ("amd64", &x86[..2], Some("386")),
            ("amd64", &x86[..1], None),
            ("i386", &x86, Some("386")),
            ("arm", &arm, Some("arm/v7")),
            ("armel", &arm, Some("arm/v6")),
            ("arm/5", &arm[1..], None),
            ("arm/v6", &["arm"], None),
            ("aarch64", &arm64, Some("arm64/v8")),
            ("arm64/v8", &["arm64"], Some("arm64")),
            ("arm64/v8.7", &arm64, Some("arm64/v8.6")),
            ("arm64/v9.1", &arm64, Some("arm64/v9")),
            ("arm64/v9", &arm64[2..], Some("arm64/v8.5")),
            ("arm64", &arm, Some("arm/v8")),
            ("riscv64", &["s390x", "riscv64"], Some("riscv64")),
            ("riscv64", &["riscv64/rva22u64"], None),
        ] {
            assert_eq!(best(machine, offered), expected, "{machine} {offered:?}");
        }
        let windows: Platform = "windows/amd64".parse().unwrap();
        assert!(!windows.runs_on(&"linux/amd64".parse().unwrap()));
    }

    #[test]
    fn platforms_have_two_or_three_words() {
        let parsed: Platform = "Linux/ARM/v7".parse().unwrap();
        assert_eq!(parsed.to_string(), "linux/arm/v7");
        for text in ["", "linux", "linux/", "/amd64", "a/b/c/d", "linux/a b"] {
            assert!(text.parse::<Platform>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_configuration_names_its_platform_in_visible_characters() {
        let of = |config: &str| Platform::of_config(config.as_bytes()).map(|it| it.to_string());
        let config = r#"{"architecture":"amd64","os":"linux","variant":null,"rootfs":{}}"#;
        assert_eq!(of(config).as_deref(), Some("linux/amd64"));
        let hostile = r#"{"architecture":"a\u001b[2J\nb","os":"linux"}"#;
        assert_eq!(of(hostile).as_deref(), Some("linux/a?[2J?b"));
        assert_eq!(of("{}"), None);
    }
}
