//! Encrypts ("seals") secrets such as the CA key with a key from a file, so that a
//! copy of the database is not enough to join the cluster. The cipher is AES-256-GCM (NIST SP
//! 800-38D), with a random nonce in front of the ciphertext and the owner's name as associated
//! data.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use darner_service::secret::Secret;

use super::state::AuthorityState;

/// The encryption key. `Debug` does not show it.
#[derive(Debug)]
pub struct Seal(LessSafeKey);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// A secret is encrypted, and no key is configured.
    #[error(
        "the CA key is encrypted: set [manager] seal_key_file to the key it was encrypted with"
    )]
    Sealed,
    /// The key is wrong, or the ciphertext was changed.
    #[error(
        "the CA key cannot be decrypted with the key in [manager] seal_key_file: it was encrypted with another one"
    )]
    WrongKey,
    /// The key file has no valid key.
    #[error("[manager] seal_key_file does not hold 64 hexadecimal digits")]
    Key,
}

impl Seal {
    /// Parses the key from hexadecimal digits.
    pub fn new(digits: &Secret) -> Result<Self, SealError> {
        let bytes = hex::decode(digits.reveal()).map_err(|_| SealError::Key)?;
        let key = UnboundKey::new(&AES_256_GCM, &bytes).map_err(|_| SealError::Key)?;
        Ok(Self(LessSafeKey::new(key)))
    }

    pub fn seal(&self, name: &str, plain: &[u8]) -> Result<Vec<u8>, SealError> {
        let nonce = crate::random::bytes::<NONCE_LEN>();
        let mut sealed = plain.to_vec();
        let (unique, bound) = (
            Nonce::assume_unique_for_key(nonce),
            Aad::from(name.as_bytes()),
        );
        self.0
            .seal_in_place_append_tag(unique, bound, &mut sealed)
            .map_err(|_| SealError::Key)?;
        Ok([nonce.as_slice(), &sealed].concat())
    }

    pub fn open(&self, name: &str, sealed: &[u8]) -> Result<Vec<u8>, SealError> {
        let split = sealed.split_first_chunk::<NONCE_LEN>();
        let (nonce, sealed) = split.ok_or(SealError::WrongKey)?;
        let (unique, bound) = (
            Nonce::assume_unique_for_key(*nonce),
            Aad::from(name.as_bytes()),
        );
        let mut opened = sealed.to_vec();
        let plain = self.0.open_in_place(unique, bound, &mut opened);
        Ok(plain.map_err(|_| SealError::WrongKey)?.to_vec())
    }
}

/// Encrypts the signing keys in `state` for the database, if there is a key to do so.
pub(super) fn sealed(
    seal: Option<&Seal>,
    mut state: AuthorityState,
) -> Result<AuthorityState, SealError> {
    let Some(seal) = seal else { return Ok(state) };
    for authority in &mut state.authorities {
        if let Some(key) = authority.key.take() {
            authority.sealed = Some(seal.seal(&authority.name, &key)?);
        }
    }
    Ok(state)
}

/// Decrypts the signing keys in a `state` from the database.
pub(super) fn opened(
    seal: Option<&Seal>,
    mut state: AuthorityState,
) -> Result<AuthorityState, SealError> {
    for authority in &mut state.authorities {
        if let Some(sealed) = authority.sealed.take() {
            let seal = seal.ok_or(SealError::Sealed)?;
            authority.key = Some(seal.open(&authority.name, &sealed)?);
        }
    }
    Ok(state)
}
