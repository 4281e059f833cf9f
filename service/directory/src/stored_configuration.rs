//! The last configuration from the manager, on disk in `<data_dir>/membership-<role>.json`.
//! Processes of different roles may share a data directory.
//!
//! The manager has the original, so a damaged file is logged and ignored. But a file of a later
//! format belongs to a later version of this program: the start fails before it is overwritten.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use darner_proto::id::{Host, Role};
use darner_proto::invalid::Invalid;
use darner_proto::manager::Configuration;
use darner_proto::rules::Rules;
use darner_proto::wire;
use darner_service::member_files::configuration_of;
use darner_service::replace::replace;
use serde::{Deserialize, Serialize};

use super::DirectoryError;

/// Raised only when older versions could misread the file, because they then refuse to start after
/// a rollback.
const FORMAT: u32 = 1;

/// The file, and the URL of the manager that its configuration has to be from.
#[derive(Debug)]
pub(super) struct StoredConfiguration {
    path: PathBuf,
    manager: String,
    lacks_logins: bool,
}

/// Read first, to tell a later format from a damaged file.
#[derive(Deserialize)]
struct FormatVersion {
    format: u32,
}

#[derive(Serialize, Deserialize)]
struct MembershipRecord {
    format: u32,
    manager: String,
    version: u64,
    schedulers: Vec<HostRecord>,
    seeds: Vec<HostRecord>,
    /// By host, until when its certificates are revoked. The authorities are stored with the
    /// process's own certificate.
    #[serde(default)]
    revoked: BTreeMap<String, u64>,
    /// The same fields as on the wire, without passwords.
    #[serde(default)]
    rules: RulesRecord,
}

#[derive(Default, Serialize, Deserialize)]
struct RulesRecord {
    /// The messages themselves; `login` is not serialised.
    upstreams: Vec<wire::UpstreamRule>,
    /// Whether a registry had a login, which is not stored.
    #[serde(default)]
    logins: bool,
    upload: u64,
    download: u64,
    upstream: u64,
    blocked: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct HostRecord {
    id: String,
    address: String,
    role: i32,
    labels: BTreeMap<String, String>,
    signing_key: Vec<u8>,
    upload_slots: u32,
}

impl StoredConfiguration {
    /// Opens the file of `role` in `data_dir`, and reads its configuration if it is from `manager`.
    pub(super) fn open(
        data_dir: &Path,
        role: Role,
        manager: &str,
    ) -> Result<(Self, Configuration), DirectoryError> {
        let mut stored = Self {
            path: configuration_of(role, data_dir),
            manager: manager.to_owned(),
            lacks_logins: false,
        };
        let configuration = stored.read()?.unwrap_or_default();
        Ok((stored, configuration))
    }

    /// Replaces the file atomically: a crash leaves the old configuration or the new one.
    pub(super) fn write(&self, configuration: &Configuration) -> io::Result<()> {
        let record = MembershipRecord::new(&self.manager, configuration);
        replace(&self.path, &serde_json::to_vec_pretty(&record)?)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the configuration had logins for registries when it was stored.
    pub(super) fn lacks_logins(&self) -> bool {
        self.lacks_logins
    }

    fn read(&mut self) -> Result<Option<Configuration>, DirectoryError> {
        let path = self.path.clone();
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "the stored configuration cannot be read and is ignored");
                return Ok(None);
            }
        };
        match serde_json::from_slice::<FormatVersion>(&text) {
            Ok(FormatVersion { format }) if format > FORMAT => {
                return Err(DirectoryError::NewerFormat {
                    path,
                    found: format,
                    known: FORMAT,
                });
            }
            _ => {}
        }
        match self.parse(&text) {
            Ok(configuration) => Ok(configuration),
            Err(error) => {
                tracing::warn!(path = %path.display(), error, "the stored configuration is damaged and ignored");
                Ok(None)
            }
        }
    }

    fn parse(&mut self, text: &[u8]) -> Result<Option<Configuration>, String> {
        let record: MembershipRecord =
            serde_json::from_slice(text).map_err(|error| error.to_string())?;
        // The file may have the host name in the case in which it was configured.
        if !record.manager.eq_ignore_ascii_case(&self.manager) {
            tracing::info!(
                was = record.manager,
                now = self.manager,
                "the stored configuration is from another manager and ignored"
            );
            return Ok(None);
        }
        self.lacks_logins = record.rules.logins;
        let configuration = Configuration::try_from(record);
        configuration.map(Some).map_err(|error| error.to_string())
    }
}

impl MembershipRecord {
    fn new(manager: &str, configuration: &Configuration) -> Self {
        Self {
            format: FORMAT,
            manager: manager.to_owned(),
            version: configuration.version,
            schedulers: configuration.schedulers.iter().map(Into::into).collect(),
            seeds: configuration.seeds.iter().map(Into::into).collect(),
            revoked: configuration
                .trust
                .revoked
                .iter()
                .map(|(id, until)| (id.to_string(), *until))
                .collect(),
            rules: configuration.rules.as_ref().into(),
        }
    }
}

impl From<&Rules> for RulesRecord {
    fn from(rules: &Rules) -> Self {
        let wire = wire::Rules::from(rules);
        let limits = wire.limits.unwrap_or_default();
        let logins = wire.upstreams.iter().any(|rule| rule.login.is_some());
        Self {
            upstreams: wire.upstreams,
            logins,
            upload: limits.upload,
            download: limits.download,
            upstream: limits.upstream,
            blocked: wire.blocked,
        }
    }
}

impl From<RulesRecord> for wire::Rules {
    fn from(record: RulesRecord) -> Self {
        Self {
            upstreams: record.upstreams,
            limits: Some(wire::LimitRules {
                upload: record.upload,
                download: record.download,
                upstream: record.upstream,
            }),
            blocked: record.blocked,
        }
    }
}

impl TryFrom<MembershipRecord> for Configuration {
    type Error = Invalid;

    fn try_from(record: MembershipRecord) -> Result<Self, Invalid> {
        let hosts = |hosts: Vec<HostRecord>| hosts.into_iter().map(Into::into).collect();
        Self::try_from(wire::Configuration {
            version: record.version,
            schedulers: hosts(record.schedulers),
            seeds: hosts(record.seeds),
            trust: Some(wire::Trust {
                authorities: Vec::new(),
                revoked: record
                    .revoked
                    .into_iter()
                    .map(|(id, until)| wire::Revocation { id, until })
                    .collect(),
            }),
            rules: Some(record.rules.into()),
        })
    }
}

impl From<&Host> for HostRecord {
    fn from(host: &Host) -> Self {
        let wire = wire::Host::from(host);
        Self {
            id: wire.id,
            address: wire.address,
            role: wire.role,
            labels: host.labels.clone(),
            signing_key: wire.signing_key.to_vec(),
            upload_slots: wire.upload_slots,
        }
    }
}

impl From<HostRecord> for wire::Host {
    fn from(record: HostRecord) -> Self {
        Self {
            id: record.id,
            address: record.address,
            role: record.role,
            labels: record.labels.into_iter().collect(),
            signing_key: record.signing_key.into(),
            upload_slots: record.upload_slots,
        }
    }
}
