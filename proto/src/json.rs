//! Names and digests as strings in JSON, which their parsers check.

use std::str::FromStr;

use crate::digest::Digest;
use crate::invalid::Invalid;
use crate::name::{RegistryName, Repository, Tag};

/// Makes serde write a type as its text, and read it with this parser.
#[macro_export]
macro_rules! as_string {
    ($name:ty, $parse:expr) => {
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                $parse(&<String as serde::Deserialize>::deserialize(deserializer)?)
                    .map_err(serde::de::Error::custom)
            }
        }
    };
}

as_string!(Digest, Digest::parse_key);
as_string!(RegistryName, RegistryName::from_str);
as_string!(Repository, parse_repository);
as_string!(Tag, Tag::from_str);

fn parse_repository(text: &str) -> Result<Repository, Invalid> {
    let parts = text.split_once('/');
    let (registry, name) = parts.ok_or_else(|| Invalid::new("repository", "has no registry"))?;
    Ok(Repository {
        registry: registry.parse()?,
        name: name.parse()?,
    })
}
