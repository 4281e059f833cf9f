//! The Unix socket at which the manager's own user and root use the API without a login.
//!
//! Both can already read and change the database, so the socket gives them nothing more. It makes
//! `kubectl exec` enough to run commands, also while the identity provider is down.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use darner_api::users::LOCAL_SOCKET;
use tokio::net::{UnixListener, UnixStream};

/// After an error such as a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Dropping it removes its file.
#[derive(Debug)]
pub struct LocalSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl LocalSocket {
    /// `None` if there can be no socket in the directory. Logins work without it.
    pub async fn bind(data_dir: &Path) -> Option<Self> {
        let path = data_dir.join(LOCAL_SOCKET);
        // A killed process leaves its socket behind.
        if UnixStream::connect(&path).await.is_err() {
            let _ = fs::remove_file(&path);
        }
        let bound = || {
            let socket = Self {
                listener: UnixListener::bind(&path)?,
                path: path.clone(),
            };
            fs::set_permissions(&path, Permissions::from_mode(0o600))?;
            io::Result::Ok(socket)
        };
        bound()
            .inspect_err(|error| tracing::info!(path = %path.display(), %error, "commands on this host need a login, because the socket cannot be created"))
            .ok()
    }

    pub(super) async fn next(&self) -> UnixStream {
        let own = rustix::process::geteuid().as_raw();
        loop {
            match self.listener.accept().await {
                // Another user may have connected before the file had its mode.
                Ok((connection, _))
                    if connection
                        .peer_cred()
                        .is_ok_and(|it| [0, own].contains(&it.uid())) =>
                {
                    return connection;
                }
                Ok(_) => {}
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            }
        }
    }
}

impl Drop for LocalSocket {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}
