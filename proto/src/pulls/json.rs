//! Names, digests and ids as strings in JSON, which their parsers check.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::PullId;
use crate::digest::Digest;
use crate::invalid::Invalid;
use crate::name::{RegistryName, Repository, Tag};

macro_rules! as_string {
    ($name:ty, $parse:expr) => {
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                $parse(&String::deserialize(deserializer)?).map_err(de::Error::custom)
            }
        }
    };
}

as_string!(Digest, Digest::parse_key);
as_string!(PullId, PullId::from_str);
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

impl fmt::Display for PullId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:012x}", self.0)
    }
}

impl FromStr for PullId {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let id = u64::from_str_radix(text, 16).ok().map(Self::new);
        id.filter(|id| id.to_string() == text)
            .ok_or_else(|| Invalid::new("id of a pull", "is not twelve hexadecimal digits"))
    }
}
