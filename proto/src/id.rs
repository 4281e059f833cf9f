//! Hosts, their roles, and the keys by which the swarm is organised.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::digest::Digest;
use crate::invalid::Invalid;
use crate::name::{Repository, Tag};
use crate::wire;

/// A task is the transfer of one content. Its id is the content's digest, so the same layer in two
/// repositories or registries is one task.
pub type TaskId = Digest;

/// As long as a DNS name may be.
const MAX_HOST_ID: usize = 253;
pub(crate) const MAX_LABELS: usize = 32;

/// The name that the operator gave a process. Clones share the string.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct HostId(Arc<str>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Role {
    /// Serves clients and holds what they pulled.
    Mirror,
    /// Reads upstream for the other nodes.
    Seed,
    /// Knows which node holds what.
    Scheduler,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct SigningKey(pub [u8; 32]);

/// A process as other processes see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    pub id: HostId,
    /// `host:port` of its listener.
    pub address: String,
    pub role: Role,
    /// Location labels such as `zone` and `rack`, and any others that the operator set.
    pub labels: BTreeMap<String, String>,
    /// The key for its piece maps; `None` for a scheduler.
    pub signing_key: Option<SigningKey>,
    /// How many pieces it sends at the same time.
    pub upload_slots: u32,
}

pub const WEIGHT_LABEL: &str = "weight";
/// The weight of a host without the label. A seed of weight 1 reads a hundredth of what a default
/// one does, one of [`MAX_WEIGHT`] a hundred times as much.
pub const DEFAULT_WEIGHT: u32 = 100;
pub const MAX_WEIGHT: u32 = 10_000;

/// Whether a process with these labels loses its data directory when its pod is replaced.
pub fn has_temporary_volume(labels: &BTreeMap<String, String>) -> bool {
    labels.get("volume").is_some_and(|it| it == "ephemeral")
}

impl Host {
    /// The host's share of work relative to other hosts. It is a label, so that every part that
    /// forwards labels forwards it.
    pub fn weight(&self) -> u32 {
        let label = self.labels.get(WEIGHT_LABEL);
        let label = label.and_then(|weight| weight.parse::<u32>().ok());
        label.map_or(DEFAULT_WEIGHT, |weight| weight.clamp(1, MAX_WEIGHT))
    }
}

impl HostId {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for HostId {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let fits = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
        if text.is_empty() || text.len() > MAX_HOST_ID || !text.bytes().all(fits) {
            return Err(Invalid::new(
                "host id",
                "is not 1 to 253 letters, digits, '.', '-' and '_'",
            ));
        }
        Ok(Self(text.into()))
    }
}

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Digest::Sha256(self.0).hex())
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Mirror => "mirror",
            Self::Seed => "seed",
            Self::Scheduler => "scheduler",
        })
    }
}

/// The key under which the scheduler finds holders of a repository's records (tags, whether it is
/// public, links). Records share the key space of tasks; no registry content starts with the prefix
/// hashed here, so the keys never collide.
pub fn repository_key(repository: &Repository) -> Digest {
    Digest::sha256(format!("darner repository record\0{repository}").as_bytes())
}

/// The key under which nodes announce that they know [manifests of a
/// registry](darner_proto_reports::outage::knowledge).
pub fn registry_key(registry: &crate::name::RegistryName) -> Digest {
    Digest::sha256(format!("darner registry record\0{registry}").as_bytes())
}

/// The key under which nodes announce that they know what a tag resolves to.
pub fn tag_key(repository: &Repository, tag: &Tag) -> Digest {
    Digest::sha256(format!("darner tag record\0{repository}:{tag}").as_bytes())
}

impl From<Role> for wire::Role {
    fn from(role: Role) -> Self {
        match role {
            Role::Mirror => Self::Mirror,
            Role::Seed => Self::Seed,
            Role::Scheduler => Self::Scheduler,
        }
    }
}

impl TryFrom<wire::Role> for Role {
    type Error = Invalid;

    fn try_from(role: wire::Role) -> Result<Self, Invalid> {
        match role {
            wire::Role::Mirror => Ok(Self::Mirror),
            wire::Role::Seed => Ok(Self::Seed),
            wire::Role::Scheduler => Ok(Self::Scheduler),
            wire::Role::Unspecified => Err(Invalid::new("role", "is missing")),
        }
    }
}

impl From<&Host> for wire::Host {
    fn from(host: &Host) -> Self {
        Self {
            id: host.id.0.to_string(),
            address: host.address.clone(),
            role: wire::Role::from(host.role).into(),
            labels: host.labels.clone().into_iter().collect(),
            signing_key: host
                .signing_key
                .map(|key| key.0.to_vec())
                .unwrap_or_default()
                .into(),
            upload_slots: host.upload_slots,
        }
    }
}

impl TryFrom<wire::Host> for Host {
    type Error = Invalid;

    fn try_from(host: wire::Host) -> Result<Self, Invalid> {
        if host.labels.len() > MAX_LABELS {
            return Err(Invalid::new("labels", "are more than 32"));
        }
        Ok(Self {
            id: host.id.parse()?,
            role: host.role().try_into()?,
            address: parse_address(host.address)?,
            signing_key: parse_key(&host.signing_key)?,
            labels: host.labels.into_iter().collect(),
            upload_slots: host.upload_slots,
        })
    }
}

fn parse_key(bytes: &[u8]) -> Result<Option<SigningKey>, Invalid> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let key = bytes
        .try_into()
        .map_err(|_| Invalid::new("signing key", "is not 32 bytes"))?;
    Ok(Some(SigningKey(key)))
}

/// Checks that `address` is `host:port` with a host that can be used in a URL.
pub fn parse_address(address: String) -> Result<String, Invalid> {
    let bad = || Invalid::new("address", "is not host:port");
    let (host, port) = address.rsplit_once(':').ok_or_else(bad)?;
    let bare = host
        .strip_prefix('[')
        .and_then(|inner| inner.strip_suffix(']'));
    let host_fits = match bare {
        Some(inner) => inner.parse::<std::net::Ipv6Addr>().is_ok(),
        None => {
            !host.is_empty()
                && host
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-'))
        }
    };
    if !host_fits || port.parse::<u16>().is_err() || address.len() > 300 {
        return Err(bad());
    }
    Ok(address)
}
