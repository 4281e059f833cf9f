//! How a member proves who it is. No manager runs, so a member that has joined one finds it
//! missing.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result};
use darner_proto::id::Role;
use darner_proto::wire;
use darner_service::secret::Secret;
use darner_service_identity::issued::pem_of;
use darner_service_identity::{ClusterKey, request};
use darner_service_settings::join_token::JoinToken;
use serde_json::json;

pub(super) const CLUSTER_KEY: &str =
    "6f6e6c7920666f722074686520686973746f72696573206f6620612074657374";
const MANAGER: &str = "https://10.0.1.2:7423";
/// A certificate lasts a week.
pub(super) const EXPIRED_AGE_SECONDS: u64 = 8 * 24 * 3600;

/// A certificate of the cluster's CA that no process renews.
pub(super) struct FixedCertificate<'a> {
    pub(super) id: &'a str,
    pub(super) role: Role,
    pub(super) issued_at: u64,
    pub(super) data_dir: &'a Path,
}

impl FixedCertificate<'_> {
    /// Writes it as an operator's files, and returns the settings that name them.
    pub(super) fn in_files(&self) -> Result<String> {
        let (own, authorities) = self.write()?;
        Ok(format!(
            "identity = {{ certificate = {own:?}, key = {own:?}, ca = {authorities:?} }}\n"
        ))
    }

    /// Writes what a manager leaves in a member's data directory, and returns the settings of such
    /// a member.
    pub(super) fn of_missing_manager(&self, scheduler: SocketAddr) -> Result<String> {
        self.write()?;
        let scheduler = json!({
            "id": "scheduler", "address": scheduler, "role": wire::Role::Scheduler as i32,
            "labels": {}, "signing_key": [], "upload_slots": 0,
        });
        let configuration = json!({
            "format": 1, "manager": MANAGER, "version": 1, "schedulers": [scheduler], "seeds": [],
        });
        let file = self.data_dir.join(format!("membership-{}.json", self.role));
        fs::write(file, configuration.to_string())?;
        let token = self.data_dir.join("join.token");
        let generated = JoinToken::generate(self.role).ok().context("no token")?;
        fs::write(&token, generated.reveal())?;
        Ok(format!(
            "manager.address = '{MANAGER}'\nidentity.token_file = {token:?}\n"
        ))
    }

    /// Returns the paths of the key with its certificate, and of the CA certificates.
    fn write(&self) -> Result<(String, String)> {
        let issuer = ClusterKey::new(Secret::new(CLUSTER_KEY), self.role.into(), self.id.parse()?);
        let (key, request) = request()?;
        let issued = issuer.certificate(&request, self.issued_at)?;
        let write = |name: &str, text: String| {
            let path = self.data_dir.join(format!("{name}-{}.pem", self.role));
            fs::write(&path, text).map(|()| path.display().to_string())
        };
        Ok((
            write("identity", key.serialize_pem() + &pem_of(&issued.chain))?,
            write("authorities", pem_of(&issued.authorities))?,
        ))
    }
}
