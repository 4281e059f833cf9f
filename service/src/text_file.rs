//! Text files in UTF-8, with or without a byte-order mark, or in UTF-16 with one, as Windows
//! programs write it.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// Settings, secrets and certificate bundles are smaller; a device or a file named by mistake may
/// not be.
const MAX_BYTES: u64 = 1 << 20;

/// Why the text of a file cannot be used. The messages follow the path of the file.
#[derive(Debug, thiserror::Error)]
pub enum TextFileError {
    /// The file system reports an error.
    #[error("cannot be read: {0}")]
    Read(#[from] io::Error),
    /// It is too large to be settings, a secret or certificates.
    #[error("is larger than {MAX_BYTES} bytes")]
    TooLarge,
    /// It is in another encoding.
    #[error("is not text in UTF-8: save it in that encoding")]
    Encoding,
    /// It has only white space.
    #[error("is empty")]
    Empty,
}

/// Reads the file at `path`, without its byte-order mark.
///
/// # Errors
/// It cannot be read, or is not text in UTF-8 or UTF-16.
pub fn read(path: &Path) -> Result<String, TextFileError> {
    let text = read_lossy(path)?;
    // UTF-16 without a byte-order mark is full of NUL characters.
    if text.contains(['\0', char::REPLACEMENT_CHARACTER]) {
        Err(TextFileError::Encoding)
    } else {
        Ok(text)
    }
}

/// Like [`read`], but replaces invalid characters with U+FFFD, for files with comments in any
/// encoding.
pub(crate) fn read_lossy(path: &Path) -> Result<String, TextFileError> {
    read_from(File::open(path)?)
}

/// Reads an open file or a pipe, and replaces invalid characters with U+FFFD.
///
/// # Errors
/// It cannot be read, or is too large.
pub fn read_from(file: impl io::Read) -> Result<String, TextFileError> {
    let mut bytes = Vec::new();
    file.take(MAX_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_BYTES {
        Err(TextFileError::TooLarge)
    } else {
        Ok(encoding_rs::UTF_8.decode(&bytes).0.into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_bytes(bytes: &[u8]) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        read(file.path()).map_err(|error| error.to_string())
    }

    #[test]
    fn the_same_text_comes_out_of_every_encoding() {
        let text = "päss = \"x\"\r\n";
        let little_endian: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big_endian: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for (mark, bytes) in [
            (&b""[..], text.as_bytes()),
            (b"\xef\xbb\xbf", text.as_bytes()),
            (b"\xff\xfe", &little_endian),
            (b"\xfe\xff", &big_endian),
        ] {
            assert_eq!(read_bytes(&[mark, bytes].concat()).unwrap(), text);
        }
        assert_eq!(read_bytes(b"").unwrap(), "");
    }

    #[test]
    fn other_encodings_and_files_are_refused_with_what_to_do() {
        for bytes in [&b"a\0b\0"[..], b"p\xe4ss", b"\xff\xfea"] {
            let error = read_bytes(bytes).unwrap_err();
            assert!(error.contains("UTF-8"), "{bytes:?}: {error}");
        }
        assert!(read(Path::new("/dev/zero")).is_err());
        assert!(read(Path::new("/nowhere")).is_err());
    }
}
