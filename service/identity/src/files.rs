//! Certificates that another program provides and renews, such as cert-manager or a SPIFFE agent:
//! three files, which are read again when they change.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::HostId;
use darner_proto::trust::Trust;
use darner_service::clock::now_seconds;
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use darner_service_settings::IdentityFiles;

use super::material::{self, KeyMaterial, MaterialError};
use super::{IdentityError, PeerRole, ProcessIdentity, check_owner, tls};

/// How often the files are read. They are replaced hours or days before the old certificate
/// expires.
const READ_INTERVAL: Duration = Duration::from_secs(5);

pub(super) const REMEDY: &str = "renew the files of [identity] certificate, key and ca";

/// The text of certificate, key and authorities.
pub(super) type FileTexts = [String; 3];

/// Gives `identity` the certificate of the files, and follows them from then on.
pub(super) fn open(
    files: &IdentityFiles,
    (role, id): (PeerRole, &HostId),
    identity: &ProcessIdentity,
    shutdown: &ProcessShutdown,
) -> Result<(), IdentityError> {
    let held = load(files, (role, id), identity)?;
    let (files, following, task_shutdown) = (files.clone(), identity.clone(), shutdown.clone());
    shutdown.spawn(async move {
        tokio::select! {
            () = following.reload_on_change(files, held) => {}
            () = following.close_untrusted(&task_shutdown) => {}
        }
    });
    Ok(())
}

/// Gives `identity` the certificate of the files, and returns their text to compare later ones
/// with.
pub(super) fn load(
    files: &IdentityFiles,
    (role, id): (PeerRole, &HostId),
    identity: &ProcessIdentity,
) -> Result<FileTexts, IdentityError> {
    let unusable = |source| IdentityError::Material {
        origin: "[identity] certificate, key and ca".to_owned(),
        source,
    };
    let held = read(files).map_err(unusable)?;
    let (material, trust) = parse(&held).map_err(unusable)?;
    check_owner(&files.certificate, &material.peer, role, id)?;
    identity.install(material, trust).map_err(unusable)?;
    Ok(held)
}

impl ProcessIdentity {
    async fn reload_on_change(&self, files: IdentityFiles, mut held: FileTexts) {
        let files = Arc::new(files);
        let mut last_error = String::new();
        loop {
            darner_service::beat::sleep_within(READ_INTERVAL).await;
            let fault = self.own().and_then(|it| it.validity_fault(now_seconds()));
            self.set_problem(
                fault.map(|fault| format!("the certificate of this process {fault}; {REMEDY}")),
            );
            let read = files.clone();
            let found = match tokio::task::spawn_blocking(move || self::read(&read)).await {
                Ok(found) => found,
                Err(_) => continue,
            };
            let taken = match found {
                Ok(found) if found == held => continue,
                Ok(found) => self.use_files(&found).map(|()| held = found),
                Err(error) => Err(error),
            };
            let now = match taken {
                Ok(()) => String::new(),
                Err(error) => with_causes(&error).to_string(),
            };
            // A renewal replaces one file after the other: the next read finds them complete.
            if !now.is_empty() && now != last_error {
                tracing::warn!(
                    error = now,
                    "the changed certificate files cannot be used; the previous certificate stays in use"
                );
            }
            last_error = now;
        }
    }

    fn use_files(&self, found: &FileTexts) -> Result<(), MaterialError> {
        let (Some(inner), Some(held)) = (&self.inner, self.own()) else {
            return Ok(());
        };
        let (material, trust) = parse(found)?;
        if (&material.peer.id, material.peer.role) != (&held.id, held.role) {
            return Err(MaterialError::Part {
                what: "certificate",
                why: format!("belongs to {} {}", material.peer.role, material.peer.id),
            });
        }
        self.install(material, trust)?;
        inner.metrics.renewed(held.role);
        tracing::info!(role = %held.role, id = %held.id, "certificate files reloaded");
        Ok(())
    }
}

fn read(files: &IdentityFiles) -> Result<FileTexts, MaterialError> {
    let read = |path: &PathBuf| material::read(path);
    Ok([
        read(&files.certificate)?,
        read(&files.key)?,
        read(&files.ca)?,
    ])
}

fn parse([certificate, key, ca]: &FileTexts) -> Result<(KeyMaterial, Trust), MaterialError> {
    let material = KeyMaterial::from_pem(certificate, key, &tls::provider())?;
    Ok((material, authorities(ca)?))
}

pub(super) fn authorities(pem: &str) -> Result<Trust, MaterialError> {
    let authorities = material::certificates_of("ca", pem)?;
    let authorities = authorities.iter().map(|der| der.to_vec().into());
    Ok(Trust {
        authorities: authorities.collect(),
        ..Trust::default()
    })
}
