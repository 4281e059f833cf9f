//! The key with which this node signs piece maps. It is made once and kept in the data directory; the
//! node's certificate vouches for it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use darner_proto::id::HostId;
use darner_proto::invalid::Invalid;
use darner_proto::piece_map::PieceSigner;

use crate::replace::replace;

const KEY_FILE: &str = "piece-signing.key";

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
    /// The file holds no key. It is not replaced, because peers know the old key.
    #[error("signing key {path} is damaged; restore it, or remove it to get a new one")]
    Damaged {
        path: PathBuf,
        #[source]
        source: Invalid,
    },
}

/// Reads the signing key from `data_dir`, or makes one there with mode 0600.
pub fn piece_signer(data_dir: &Path, host: HostId) -> Result<PieceSigner, SignerError> {
    if let Some(signer) = stored_signer(data_dir, host.clone())? {
        return Ok(signer);
    }
    let path = data_dir.join(KEY_FILE);
    match create_key(&path) {
        Ok(document) => signer(path, host, &document),
        Err(source) => Err(SignerError::File { path, source }),
    }
}

/// The signing key in `data_dir`; `None` before the first start.
///
/// # Errors
/// Its key cannot be read or used.
pub fn stored_signer(data_dir: &Path, host: HostId) -> Result<Option<PieceSigner>, SignerError> {
    let path = data_dir.join(KEY_FILE);
    match fs::read(&path) {
        Ok(document) => signer(path, host, &document).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(SignerError::File { path, source }),
    }
}

fn signer(path: PathBuf, host: HostId, document: &[u8]) -> Result<PieceSigner, SignerError> {
    PieceSigner::from_pkcs8(host, document).map_err(|source| SignerError::Damaged { path, source })
}

fn create_key(path: &Path) -> io::Result<Vec<u8>> {
    let document = PieceSigner::generate().map_err(io::Error::other)?;
    replace(path, &document)?;
    Ok(document)
}
