//! Finds the CA by which runtimes verify the mirror. Without TLS, a program that takes a stopped mirror's port gets their credentials.

use darner_setup::SetupRun;

use crate::mirror_connection::LOCAL_MIRROR;
use crate::pull::MirrorConnection;

/// `None` if the mirror has never run here, or has no TLS. `mirror` is its plain URL.
///
/// The file of the host's own mirror comes first, since another program may be on the port right now.
pub(super) async fn find(session: &SetupRun, mirror: &str) -> Option<String> {
    if let Some(stored) = session
        .authority(None)
        .ok()
        .filter(|_| mirror == LOCAL_MIRROR)
    {
        return Some(stored);
    }
    let description = match MirrorConnection::new(mirror, None)
        .ok()?
        .describe(None)
        .await
    {
        Ok(description) => description,
        Err(_) => return session.earlier_authority(mirror),
    };
    let authority = description.authority?;
    // A proxy in front of the mirror may speak only plain HTTP.
    let secured = MirrorConnection::new(&secured(mirror), Some(&authority)).ok()?;
    secured.ping().await.is_ok().then_some(authority)
}

pub(super) fn secured(mirror: &str) -> String {
    mirror.replacen("http://", "https://", 1)
}
