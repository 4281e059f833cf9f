//! The key with which this node signs piece maps. It is made once and kept in the data directory;
//! the node's certificate vouches for it. A damaged key is replaced: peers learn the new one when
//! the node registers.

use std::fs;
use std::io;
use std::io::ErrorKind::{NotFound, QuotaExceeded, StorageFull};
use std::path::{Path, PathBuf};

use darner_proto::id::HostId;
use darner_proto::invalid::Invalid;
use darner_proto::piece_map::PieceSigner;
use darner_service::replace::replace;

pub(super) const KEY_FILE: &str = "piece-signing.key";

/// Why there is no signing key.
#[derive(Debug, thiserror::Error)]
pub enum SignerError {
    /// The key file cannot be read or written.
    #[error("signing key {path}")]
    File {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("a signing key cannot be made")]
    Make(#[from] Invalid),
}

/// Reads the signing key from `data_dir`, or makes one there with mode 0600.
pub fn piece_signer(data_dir: &Path, host: HostId) -> Result<PieceSigner, SignerError> {
    if let Some(signer) = stored_signer(data_dir, host.clone())? {
        return Ok(signer);
    }
    let (path, document) = (data_dir.join(KEY_FILE), PieceSigner::generate()?);
    if path.exists() {
        tracing::warn!(path = %path.display(), "the signing key is damaged; making a new one");
    }
    match replace(&path, &document) {
        Ok(()) => {}
        Err(error) if matches!(error.kind(), StorageFull | QuotaExceeded) => {
            tracing::warn!(path = %path.display(), %error, "the signing key is kept only in memory");
        }
        Err(source) => return Err(SignerError::File { path, source }),
    }
    Ok(PieceSigner::from_pkcs8(host, &document)?)
}

/// The signing key in `data_dir`; `None` if it is missing or damaged.
///
/// # Errors
/// The file cannot be read.
pub fn stored_signer(data_dir: &Path, host: HostId) -> Result<Option<PieceSigner>, SignerError> {
    let path = data_dir.join(KEY_FILE);
    match fs::read(&path) {
        Ok(document) => Ok(PieceSigner::from_pkcs8(host, &document).ok()),
        Err(error) if error.kind() == NotFound => Ok(None),
        Err(source) => Err(SignerError::File { path, source }),
    }
}
