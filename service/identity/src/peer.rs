//! The node id and role in a certificate: one URI name,
//! `spiffe://<trust domain>/darner/<role>/<node id>`. No other field of a certificate is read.
//!
//! Any trust domain is accepted, as long as an authority of this cluster signed the certificate.
//!
//! Host names and addresses are not checked, so a certificate stays valid when they change.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use darner_proto::id::{HostId, Role};
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// The trust domain of certificates that the manager issues.
const TRUST_DOMAIN: &str = "cluster";

/// The role that a certificate gives its holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum PeerRole {
    /// Issues and revokes certificates.
    Manager,
    /// A node or scheduler.
    Member(Role),
}

/// The process at the other end of a connection, by its certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub id: HostId,
    /// The role that the certificate gives it.
    pub role: PeerRole,
    /// Start of the certificate's validity, in seconds since 1970.
    pub not_before: u64,
    /// End of the certificate's validity, in seconds since 1970.
    pub not_after: u64,
}

/// A certificate names no process of Darner.
#[derive(Debug, thiserror::Error)]
pub enum PeerNameError {
    /// It is no X.509 certificate.
    #[error("it is not an X.509 certificate: {0}")]
    Parse(String),
    /// It has no such URI name, or several.
    #[error(
        "it must have exactly one URI name, spiffe://<trust domain>/darner/<manager|scheduler|seed|mirror>/<node id>, and has {found}"
    )]
    Name {
        /// The URI names found.
        found: String,
    },
}

impl PeerRole {
    /// Seeds and mirrors.
    pub const NODES: &'static [Self] = &[Self::Member(Role::Mirror), Self::Member(Role::Seed)];
    pub const SCHEDULER: &'static [Self] = &[Self::Member(Role::Scheduler)];
    pub const MANAGER: &'static [Self] = &[Self::Manager];

    fn parse(text: &str) -> Option<Self> {
        Some(match text {
            "manager" => Self::Manager,
            "scheduler" => Self::Member(Role::Scheduler),
            "seed" => Self::Member(Role::Seed),
            "mirror" => Self::Member(Role::Mirror),
            _ => return None,
        })
    }
}

impl fmt::Display for PeerRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Manager => f.write_str("manager"),
            Self::Member(role) => role.fmt(f),
        }
    }
}

impl From<Role> for PeerRole {
    fn from(role: Role) -> Self {
        Self::Member(role)
    }
}

/// The URI name in certificates that the manager issues.
pub fn uri(role: PeerRole, id: &HostId) -> String {
    format!("spiffe://{TRUST_DOMAIN}/darner/{role}/{id}")
}

impl Peer {
    /// Reads the peer that `certificate` (DER) names. Its signature and validity are not checked
    /// here.
    ///
    /// # Errors
    /// It cannot be read, or does not have exactly one such name.
    pub fn of(certificate: &[u8]) -> Result<Self, PeerNameError> {
        let (_, certificate) = X509Certificate::from_der(certificate)
            .map_err(|error| PeerNameError::Parse(error.to_string()))?;
        let names = uri_names(&certificate);
        let parsed = match names.as_slice() {
            [name] => parse_uri(name),
            _ => None,
        };
        let (role, id) = parsed.ok_or_else(|| PeerNameError::Name {
            found: if names.is_empty() {
                "none".to_owned()
            } else {
                names.join(", ")
            },
        })?;
        let seconds = |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp());
        Ok(Self {
            id,
            role,
            not_before: seconds(certificate.validity().not_before).unwrap_or(0),
            not_after: seconds(certificate.validity().not_after).unwrap_or(0),
        })
    }

    /// Whether `now` is within the validity of the certificate.
    pub(super) fn is_within_validity(&self, now: u64) -> bool {
        (self.not_before..=self.not_after).contains(&now)
    }

    /// Completes "the certificate …" if `now` is outside its validity.
    pub(super) fn validity_fault(&self, now: u64) -> Option<String> {
        let date = |at| humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(at));
        if now < self.not_before {
            let from = date(self.not_before);
            Some(format!("is not valid until {from} by this machine's clock"))
        } else {
            (now > self.not_after).then(|| format!("expired on {}", date(self.not_after)))
        }
    }

    pub fn expiry(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(self.not_after)
    }
}

fn uri_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let extensions = certificate.extensions().iter();
    let names = extensions.filter_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectAlternativeName(names) => Some(&names.general_names),
        _ => None,
    });
    let uris = names.flatten().filter_map(|name| match name {
        GeneralName::URI(uri) => Some((*uri).to_owned()),
        _ => None,
    });
    uris.collect()
}

fn parse_uri(uri: &str) -> Option<(PeerRole, HostId)> {
    let (domain, path) = uri.strip_prefix("spiffe://")?.split_once('/')?;
    let (role, id) = path.strip_prefix("darner/")?.split_once('/')?;
    if domain.is_empty() {
        return None;
    }
    Some((PeerRole::parse(role)?, id.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_they_are_written() {
        let id: HostId = "node-1.example_2".parse().unwrap();
        for role in [
            PeerRole::Manager,
            Role::Scheduler.into(),
            Role::Seed.into(),
            Role::Mirror.into(),
        ] {
            assert_eq!(parse_uri(&uri(role, &id)), Some((role, id.clone())));
        }
    }

    #[test]
    fn foreign_names_are_refused() {
        for uri in [
            "",
            "https://cluster/darner/seed/a",
            "spiffe://cluster/seed/a",
            "spiffe://cluster/ns/darner/seed/a",
            "spiffe:///darner/seed/a",
            "spiffe://cluster/darner/seed/",
            "spiffe://cluster/darner/seed/a/b",
            "spiffe://cluster/darner/Seed/a",
            "spiffe://cluster/darner/admin/a",
            "spiffe://cluster/darner/seed/a?b",
        ] {
            assert_eq!(parse_uri(uri), None, "{uri}");
        }
    }
}
