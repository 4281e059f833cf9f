//! Secret values, which cannot be printed, compared or serialised by accident.

use std::fmt;
use std::path::Path;

use crate::text_file::{self, TextFileError};

/// A password or token. `Debug` prints asterisks; only [`Secret::reveal`] returns the value, so
/// that all uses can be found.
#[derive(Clone)]
pub struct Secret(String);

impl Secret {
    pub fn new(value: impl Into<String>) -> Self {
        Self(value.into())
    }

    /// Reads the secret in a file, without the white space that editors and shells leave at its
    /// end.
    ///
    /// # Errors
    /// The file cannot be read, or is empty.
    pub fn read(path: &Path) -> Result<Self, TextFileError> {
        match text_file::read(path)?.trim_end() {
            "" => Err(TextFileError::Empty),
            secret => Ok(Self::new(secret)),
        }
    }

    /// The value, to send or compare it.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Whether `text` is a key as `openssl rand -hex 32` prints it.
pub fn is_key(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn white_space_at_the_end_of_a_file_is_not_part_of_the_secret() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        for text in [
            "a b",
            "a b\n",
            "a b\r\n",
            "a b\n\n",
            "a b \t\n",
            "\u{feff}a b",
        ] {
            fs::write(&path, text).unwrap();
            let read = Secret::read(&path).unwrap();
            assert_eq!(read.reveal(), "a b", "{text:?}");
            assert_eq!(format!("{read:?}"), "***");
        }
        for bad in ["", "\n", " \r\n"] {
            fs::write(&path, bad).unwrap();
            assert!(matches!(Secret::read(&path), Err(TextFileError::Empty)));
        }
    }
}
