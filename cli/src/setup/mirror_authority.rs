//! Finds the CA by which runtimes verify the mirror. Without TLS, a program that takes a stopped mirror's port gets their credentials.

use darner_setup::SetupRun;

use crate::mirror_connection::LOCAL_MIRROR;
use crate::pull::MirrorConnection;

#[derive(Debug, thiserror::Error)]
#[error(
    "nothing was changed: the program at {LOCAL_MIRROR} has another CA than /var/lib/darner/registry-tls/authority.pem. If it is your \
     mirror, with another data_dir, remove that file or pass --ca DATA_DIR/registry-tls/authority.pem"
)]
pub(super) struct OtherAuthority;

/// `None` if the mirror has never run here, or has no TLS. `mirror` is its plain URL.
///
/// The file of the host's own mirror comes first, since another program may be on the port right now.
pub(super) async fn find(
    session: &SetupRun,
    mirror: &str,
) -> Result<Option<String>, OtherAuthority> {
    let stored = session
        .authority(None)
        .ok()
        .filter(|_| mirror == LOCAL_MIRROR);
    let offered = offered_at(mirror).await;
    match (stored, offered) {
        (Some(stored), Some(Some(_)))
            if session.is_of_running_host() && !verifies(mirror, &stored).await =>
        {
            Err(OtherAuthority)
        }
        (Some(stored), _) => Ok(Some(stored)),
        (None, None) => Ok(session.earlier_authority(mirror)),
        // A proxy in front of the mirror may speak only plain HTTP.
        (None, Some(Some(offered))) if verifies(mirror, &offered).await => Ok(Some(offered)),
        (None, Some(_)) => Ok(None),
    }
}

/// `None` if no mirror answers, and `Some(None)` from one without TLS.
async fn offered_at(mirror: &str) -> Option<Option<String>> {
    let description = MirrorConnection::new(mirror, None)
        .ok()?
        .describe(None)
        .await;
    Some(description.ok()?.authority)
}

async fn verifies(mirror: &str, authority: &str) -> bool {
    match MirrorConnection::new(&secured(mirror), Some(authority)) {
        Ok(connection) => connection.ping().await.is_ok(),
        Err(_) => false,
    }
}

pub(super) fn secured(mirror: &str) -> String {
    mirror.replacen("http://", "https://", 1)
}
