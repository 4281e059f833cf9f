//! The keys of content: a digest as the OCI image specification writes it, or the key of a file
//! that has none. That key holds the file's git blob hash if it is known ([`Digest::git_blob`]),
//! and else a hash of its URL and version (see [`crate::file`]).

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA512};
use sha2::Digest as _;

use crate::invalid::Invalid;

const HEX: &[u8; 16] = b"0123456789abcdef";
/// Starts the key of a git blob. Its size follows in four bytes, then its SHA-1.
const GIT_BLOB: [u8; 8] = *b"git blob";
/// Starts the id of a task for private content.
const PRIVATE_TASK: [u8; 8] = *b"private:";

/// The key of a content. The OCI image specification registers no digest weaker than sha256.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Digest {
    /// `sha256:` and 64 lower-case hex digits.
    Sha256([u8; 32]),
    /// `sha512:` and 128 lower-case hex digits.
    Sha512([u8; 64]),
    /// A file without such a digest, written `file:` and 64 hex digits: a
    /// [git blob](Digest::git_blob), or one version of the file at a URL. The latter says nothing
    /// about the bytes, which are checked by signed piece hashes. No client, manifest or registry
    /// can name it.
    File([u8; 32]),
}

/// Computes a digest over bytes that come in order.
///
/// On CPUs without SHA extensions, aws-lc takes two thirds of the time of the `sha2` crate.
#[derive(Clone)]
pub struct Hasher {
    context: Context,
    /// The expected size of a git blob, which git hashes before the bytes.
    git_size: Option<u32>,
}

/// Bytes that are loaded into the cache before they are hashed. A hash waits for one cache line
/// after the other; a plain read loads many at once. For bytes outside the caches, sha256 takes
/// 0.69 CPU seconds for a GiB instead of 0.97; for cached bytes it makes no difference.
const PREFETCH: usize = 1 << 10;
const CACHE_LINE: usize = 64;

impl Digest {
    pub fn sha256(bytes: &[u8]) -> Self {
        Self::Sha256(sha2::Sha256::digest(bytes).into())
    }

    /// The key of `size` bytes with this git object ID. It is verified like a digest. It has the
    /// form of a file's key, which all versions of the protocol and the store accept.
    pub fn git_blob(hex: &str, size: u64) -> Result<Self, Invalid> {
        let size =
            u32::try_from(size).map_err(|_| Invalid::new("git blob", "has 4 GiB or more"))?;
        Ok(Self::of_git_hash(&parse_hex::<20>(hex)?, size))
    }

    fn of_git_hash(sha1: &[u8], size: u32) -> Self {
        let mut key = [0; 32];
        key[..8].copy_from_slice(&GIT_BLOB);
        key[8..12].copy_from_slice(&size.to_be_bytes());
        key[12..].copy_from_slice(sha1);
        Self::File(key)
    }

    /// The size in the key of a git blob; `None` for all other keys.
    fn git_size(&self) -> Option<u32> {
        let Self::File(key) = self else {
            return None;
        };
        let size = key.strip_prefix(&GIT_BLOB)?.first_chunk()?;
        Some(u32::from_be_bytes(*size))
    }

    /// The id under which schedulers know a private blob, made from a hash that does not reveal it.
    /// It has the form of a file's key, which schedulers of all versions accept. No store has
    /// content under it.
    pub fn private_task(hash: &[u8; 32]) -> Self {
        let mut key = *hash;
        key[..8].copy_from_slice(&PRIVATE_TASK);
        Self::File(key)
    }

    pub fn is_private_task(&self) -> bool {
        matches!(self, Self::File(key) if key.starts_with(&PRIVATE_TASK))
    }

    pub fn algorithm(&self) -> &'static str {
        match self {
            Self::Sha256(_) => "sha256",
            Self::Sha512(_) => "sha512",
            Self::File(_) => "file",
        }
    }

    /// False for the key of a URL.
    pub fn is_of_content(&self) -> bool {
        !matches!(self, Self::File(_)) || self.git_size().is_some()
    }

    /// Whether content with the digest `found` can be stored under this key. The key of a URL
    /// admits any digest, since only its pieces can be checked.
    pub fn admits(&self, found: &Self) -> bool {
        !self.is_of_content() || self == found
    }

    /// Parses a digest or the key of a URL. Input from outside the cluster uses [`str::parse`],
    /// which refuses the latter.
    pub fn parse_key(text: &str) -> Result<Self, Invalid> {
        let (algorithm, hex) = text
            .split_once(':')
            .ok_or_else(|| Invalid::new("digest", "has no algorithm"))?;
        Self::from_hex(algorithm, hex)
    }

    pub fn hash(&self) -> &[u8] {
        match self {
            Self::Sha256(hash) => hash,
            Self::Sha512(hash) => hash,
            Self::File(hash) => hash,
        }
    }

    /// The hash in lower-case hex: the file's name in an OCI layout.
    pub fn hex(&self) -> String {
        let digit = |value: u8| char::from(HEX[usize::from(value)]);
        let mut hex = String::with_capacity(2 * self.hash().len());
        for byte in self.hash() {
            hex.push(digit(byte >> 4));
            hex.push(digit(byte & 0xf));
        }
        hex
    }

    /// The inverse of [`Digest::algorithm`] and [`Digest::hex`].
    pub fn from_hex(algorithm: &str, hex: &str) -> Result<Self, Invalid> {
        match algorithm {
            "sha256" => Ok(Self::Sha256(parse_hex(hex)?)),
            "sha512" => Ok(Self::Sha512(parse_hex(hex)?)),
            "file" => Ok(Self::File(parse_hex(hex)?)),
            _ => Err(Invalid::new(
                "digest",
                "algorithm is neither sha256 nor sha512",
            )),
        }
    }

    /// A hasher of this digest's algorithm; for the key of a URL, of sha256.
    pub fn hasher(&self) -> Hasher {
        let git_size = self.git_size();
        let algorithm = match self {
            Self::File(_) if git_size.is_some() => &SHA1_FOR_LEGACY_USE_ONLY,
            Self::Sha256(_) | Self::File(_) => &SHA256,
            Self::Sha512(_) => &SHA512,
        };
        Hasher::new(Context::new(algorithm), git_size)
    }

    /// Always false for the key of a URL.
    pub fn matches(&self, bytes: &[u8]) -> bool {
        let mut hasher = self.hasher();
        hasher.update(bytes);
        hasher.finish() == *self
    }

    /// One algorithm byte, then the hash.
    pub fn to_wire(&self) -> Vec<u8> {
        let algorithm = match self {
            Self::Sha256(_) => 1,
            Self::Sha512(_) => 2,
            Self::File(_) => 3,
        };
        let mut wire = Vec::with_capacity(65);
        wire.push(algorithm);
        wire.extend_from_slice(self.hash());
        wire
    }

    /// The inverse of [`Digest::to_wire`].
    pub fn from_wire(wire: &[u8]) -> Result<Self, Invalid> {
        let bad = || Invalid::new("digest", "not an algorithm byte and its hash");
        match wire.split_first().ok_or_else(bad)? {
            (1, hash) => Ok(Self::Sha256(hash.try_into().map_err(|_| bad())?)),
            (2, hash) => Ok(Self::Sha512(hash.try_into().map_err(|_| bad())?)),
            (3, hash) => Ok(Self::File(hash.try_into().map_err(|_| bad())?)),
            _ => Err(bad()),
        }
    }
}

impl Hasher {
    fn new(mut context: Context, git_size: Option<u32>) -> Self {
        if let Some(size) = git_size {
            context.update(format!("blob {size}\0").as_bytes());
        }
        Self { context, git_size }
    }

    pub fn update(&mut self, bytes: &[u8]) {
        for part in bytes.chunks(PREFETCH) {
            let lines = part.iter().step_by(CACHE_LINE);
            std::hint::black_box(lines.fold(0, |all, byte| all ^ byte));
            self.context.update(part);
        }
    }

    pub fn finish(self) -> Digest {
        let hash = self.context.finish();
        if let Some(size) = self.git_size {
            return Digest::of_git_hash(hash.as_ref(), size);
        }
        match <[u8; 32]>::try_from(hash.as_ref()) {
            Ok(hash) => Digest::Sha256(hash),
            Err(_) => {
                let mut long = [0; 64];
                long.copy_from_slice(hash.as_ref());
                Digest::Sha512(long)
            }
        }
    }

    /// A new hasher of the same algorithm.
    pub fn fresh(&self) -> Self {
        Self::new(Context::new(self.context.algorithm()), self.git_size)
    }
}

impl fmt::Debug for Hasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Hasher({:?})", self.context.algorithm())
    }
}

impl FromStr for Digest {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let parsed = Self::parse_key(text)?;
        if parsed.is_of_content() {
            Ok(parsed)
        } else {
            Err(Invalid::new("digest", "is the key of a file"))
        }
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.algorithm(), self.hex())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

fn parse_hex<const N: usize>(hex: &str) -> Result<[u8; N], Invalid> {
    let digits = hex.as_bytes();
    if digits.len() != 2 * N {
        return Err(Invalid::new(
            "digest",
            format!("is not {} hex digits", 2 * N),
        ));
    }
    let mut hash = [0; N];
    for (byte, pair) in hash.iter_mut().zip(digits.as_chunks::<2>().0) {
        *byte = (nibble(pair[0])? << 4) | nibble(pair[1])?;
    }
    Ok(hash)
}

fn nibble(digit: u8) -> Result<u8, Invalid> {
    match digit {
        b'0'..=b'9' => Ok(digit - b'0'),
        b'a'..=b'f' => Ok(digit - b'a' + 10),
        _ => Err(Invalid::new(
            "digest",
            "has a character that is not lower-case hex",
        )),
    }
}

#[cfg(test)]
mod tests;
