//! Finds the CA by which runtimes verify the mirror. Without TLS, a program that takes a stopped
//! mirror's port gets their credentials.

use darner_cli_client::mirror_connection::LOCAL_MIRROR;
use darner_cli_images::pull::MirrorApi;
use darner_setup::{SetupChoices, SetupError, SetupRun};

#[derive(Debug, thiserror::Error)]
pub(super) enum AuthorityError {
    #[error(
        "nothing was changed: the program at {LOCAL_MIRROR} has another CA than /var/lib/darner/registry-tls/authority.pem. If it is your \
         mirror, with another data_dir, remove that file or pass --ca DATA_DIR/registry-tls/authority.pem"
    )]
    OtherAuthority,
    #[error(transparent)]
    Unreadable(#[from] SetupError),
}

#[derive(Debug, Default)]
pub(super) struct ChosenAuthority {
    /// In PEM form; `None` for plain HTTP.
    pub(super) certificate: Option<String>,
    /// The files are for another root, and the certificate comes from a mirror outside it.
    pub(super) is_from_outside: bool,
}

/// `is_named_now` says whether this run has `--ca`, and not only an earlier one.
pub(super) async fn choose(
    session: &SetupRun,
    choices: &SetupChoices,
    is_named_now: bool,
) -> Result<ChosenAuthority, AuthorityError> {
    if choices.tls == Some(false) {
        return Ok(ChosenAuthority::default());
    }
    let mirror = choices.mirror_url();
    let certain = |certificate| ChosenAuthority {
        certificate: Some(certificate),
        is_from_outside: false,
    };
    if let Some(path) = &choices.ca {
        // An earlier run may have named a temporary file.
        let copy = || session.earlier_authority(mirror).filter(|_| !is_named_now);
        let read = session.authority(Some(path));
        return Ok(certain(read.or_else(|error| copy().ok_or(error))?));
    }
    let found = find(session, mirror).await?;
    if choices.tls == Some(true) {
        return Ok(certain(found.map_or_else(|| session.authority(None), Ok)?));
    }
    Ok(ChosenAuthority {
        is_from_outside: found.is_some()
            && !session.is_of_running_host()
            && session.authority(None).ok() != found,
        certificate: found,
    })
}

/// `None` if the mirror has never run here, or has no TLS. `mirror` is its plain URL.
///
/// The file of the host's own mirror comes first, since another program may be on the port right
/// now.
async fn find(session: &SetupRun, mirror: &str) -> Result<Option<String>, AuthorityError> {
    let stored = session
        .authority(None)
        .ok()
        .filter(|_| mirror == LOCAL_MIRROR);
    let offered = offered_at(mirror).await;
    match (stored, offered) {
        (Some(stored), Some(Some(_)))
            if session.is_of_running_host() && !verifies(mirror, &stored).await =>
        {
            Err(AuthorityError::OtherAuthority)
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
    let description = MirrorApi::new(mirror, None).ok()?.describe(None).await;
    Some(description.ok()?.authority)
}

async fn verifies(mirror: &str, authority: &str) -> bool {
    match MirrorApi::new(&secured(mirror), Some(authority)) {
        Ok(connection) => connection.ping().await.is_ok(),
        Err(_) => false,
    }
}

fn secured(mirror: &str) -> String {
    mirror.replacen("http://", "https://", 1)
}
