//! Join tokens: `darner-join.<role>.<number>.<secret>`. The holder of a token gets a certificate of
//! its role, and can check that the authorities it is given are those of the cluster.
//!
//! The manager stores the number and the SHA-256 of the secret. A joining process sends the secret
//! only to a manager that has proved to know that hash ([`proof`]), so a process in the middle
//! learns nothing.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use aws_lc_rs::{constant_time, digest, hmac};
use darner_proto::id::Role;
use darner_service::secret::Secret;
use darner_service::text_file::{self, TextFileError};

const PREFIX: &str = "darner-join";
/// The length of the token's number, in hexadecimal digits.
const NUMBER: usize = 16;
/// Hexadecimal digits of the secret: at least 128 bits, which cannot be guessed.
const SECRET: std::ops::RangeInclusive<usize> = 32..=128;
/// Part of each proof, so that no other HMAC with the same key passes for one.
const CONTEXT: &[u8] = b"darner authorities 1";

/// `Debug` shows no secret.
#[derive(Debug, Clone)]
pub struct JoinToken {
    role: Role,
    number: String,
    secret: Secret,
}

/// The text is no join token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "is not a join token, darner-join.<mirror|seed|scheduler>.<16 hexadecimal digits>.<32 or more>; `darner manager token create` makes one"
)]
pub struct NotAToken;

/// Why a file has no usable join token. The messages follow the path of the file.
#[derive(Debug, thiserror::Error)]
pub enum TokenFileError {
    /// The file cannot be read as text.
    #[error(transparent)]
    Text(#[from] TextFileError),
    #[error(transparent)]
    NotAToken(#[from] NotAToken),
    /// A line holds no token.
    #[error("line {line} {source}")]
    Line {
        /// Counted from 1.
        line: usize,
        /// What a token looks like.
        #[source]
        source: NotAToken,
    },
    /// The token is for another role.
    #[error(
        "has a join token for a {token}, and this is a {role}: `darner manager token create --role {role}` makes the right one"
    )]
    Role {
        /// The role that the token is for.
        token: Role,
        /// The role of this process.
        role: Role,
    },
}

/// The SHA-256 of the secret, which the manager stores.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct TokenHash(pub [u8; 32]);

impl JoinToken {
    /// Reads the token in a file, which must be for `role`.
    ///
    /// # Errors
    /// The file holds no such token.
    pub fn read(path: &Path, role: Role) -> Result<Self, TokenFileError> {
        let token: Self = Secret::read(path)?.reveal().trim_start().parse()?;
        match token.role {
            token if token != role => Err(TokenFileError::Role { token, role }),
            _ => Ok(token),
        }
    }

    /// Reads a file with one token on each line.
    ///
    /// # Errors
    /// A line holds no token.
    pub fn read_list(path: &Path) -> Result<Vec<Self>, TokenFileError> {
        Self::parse_list(&text_file::read(path)?)
    }

    /// Parses a text with one token on each line.
    ///
    /// # Errors
    /// A line holds no token.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, TokenFileError> {
        let lines = text.lines().map(str::trim).zip(1..);
        let tokens = lines.filter(|(text, _)| !text.is_empty());
        let parse = |(text, line): (&str, usize)| {
            let token = text.parse();
            token.map_err(|source| TokenFileError::Line { line, source })
        };
        tokens.map(parse).collect()
    }

    /// Generates a token.
    ///
    /// # Errors
    /// The system gives no random numbers.
    pub fn generate(role: Role) -> Result<Self, aws_lc_rs::error::Unspecified> {
        let mut random = [0; (NUMBER + 32) / 2];
        aws_lc_rs::rand::fill(&mut random)?;
        let text = hex::encode(random);
        let (number, secret) = text.split_at(NUMBER);
        Ok(Self {
            role,
            number: number.to_owned(),
            secret: Secret::new(secret),
        })
    }

    /// The role that the token is for.
    pub fn role(&self) -> Role {
        self.role
    }

    /// The public part, by which the manager finds the token.
    pub fn number(&self) -> &str {
        &self.number
    }

    /// The hash that the manager stores.
    pub fn hash(&self) -> TokenHash {
        let hash = digest::digest(&digest::SHA256, self.secret.reveal().as_bytes());
        let mut bytes = [0; 32];
        bytes.copy_from_slice(hash.as_ref());
        TokenHash(bytes)
    }

    /// The whole token, with its secret.
    pub fn reveal(&self) -> String {
        let Self {
            role,
            number,
            secret,
        } = self;
        format!("{PREFIX}.{role}.{number}.{}", secret.reveal())
    }
}

impl FromStr for JoinToken {
    type Err = NotAToken;

    fn from_str(text: &str) -> Result<Self, NotAToken> {
        // Hexadecimal digits may be in capitals.
        let text = text.to_ascii_lowercase();
        let mut parts = text.split('.');
        let mut next = || parts.next().ok_or(NotAToken);
        let (prefix, role, number, secret) = (next()?, next()?, next()?, next()?);
        let hexadecimal = |text: &str| {
            text.bytes()
                .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
        };
        let fits = prefix == PREFIX
            && parts.next().is_none()
            && number.len() == NUMBER
            && SECRET.contains(&secret.len())
            && hexadecimal(number)
            && hexadecimal(secret);
        let role = match role {
            "mirror" => Role::Mirror,
            "seed" => Role::Seed,
            "scheduler" => Role::Scheduler,
            _ => return Err(NotAToken),
        };
        if fits {
            Ok(Self {
                role,
                number: number.to_owned(),
                secret: Secret::new(secret),
            })
        } else {
            Err(NotAToken)
        }
    }
}

impl TokenHash {
    /// Compares in constant time.
    pub fn matches(&self, other: &Self) -> bool {
        constant_time::verify_slices_are_equal(&self.0, &other.0).is_ok()
    }
}

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenHash")
    }
}

/// Proves to the joining process that made `nonce` that `authorities` come from a manager that
/// knows the token's hash.
pub fn proof(key: &TokenHash, nonce: &[u8], authorities: &[impl AsRef<[u8]>]) -> Vec<u8> {
    hmac::sign(&hmac_key(key), &message(nonce, authorities))
        .as_ref()
        .to_vec()
}

/// Verifies a value that [`proof`] returned.
pub fn is_proved(
    key: &TokenHash,
    nonce: &[u8],
    authorities: &[impl AsRef<[u8]>],
    proof: &[u8],
) -> bool {
    hmac::verify(&hmac_key(key), &message(nonce, authorities), proof).is_ok()
}

fn hmac_key(key: &TokenHash) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &key.0)
}

/// Each part is preceded by its length, so that different parts never make the same message.
fn message(nonce: &[u8], authorities: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let parts = [CONTEXT, nonce].into_iter();
    let parts = parts.chain(authorities.iter().map(AsRef::as_ref));
    let mut message = Vec::new();
    for part in parts {
        message.extend_from_slice(&(part.len() as u64).to_be_bytes());
        message.extend_from_slice(part);
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_round_trips_as_text() {
        let token = JoinToken::generate(Role::Seed).unwrap();
        for text in [token.reveal(), token.reveal().to_ascii_uppercase()] {
            let again: JoinToken = text.parse().unwrap();
            assert_eq!(again.role(), Role::Seed);
            assert_eq!(again.number(), token.number());
            assert!(again.hash().matches(&token.hash()));
        }
        assert!(!format!("{token:?}").contains(token.secret.reveal()));
    }

    #[test]
    fn files_give_tokens_or_say_what_is_wrong() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        let (one, other) = (Role::Mirror, Role::Seed);
        let token = |role| JoinToken::generate(role).unwrap().reveal();
        let refused = |role| JoinToken::read(&path, role).unwrap_err().to_string();
        for text in [token(one), format!("\u{feff} {}\r\n\n", token(one))] {
            std::fs::write(&path, text).unwrap();
            assert!(JoinToken::read(&path, one).is_ok());
            assert!(refused(other).contains("for a mirror, and this is a seed"));
        }
        std::fs::write(&path, "\n").unwrap();
        assert_eq!(refused(one), "is empty");
        assert!(JoinToken::read_list(&path).unwrap().is_empty());
        let both = format!("\u{feff}{}\r\n\r\n{} \r\n", token(one), token(other));
        std::fs::write(&path, &both).unwrap();
        assert_eq!(JoinToken::read_list(&path).unwrap().len(), 2);
        std::fs::write(&path, both + "hunter2").unwrap();
        let error = JoinToken::read_list(&path).unwrap_err().to_string();
        assert!(error.starts_with("line 4 is not a join token"), "{error}");
        assert!(!error.contains("hunter2"));
    }

    #[test]
    fn two_tokens_are_never_the_same() {
        let make = || JoinToken::generate(Role::Mirror).unwrap();
        let (one, two) = (make(), make());
        assert_ne!(one.number(), two.number());
        assert!(!one.hash().matches(&two.hash()));
    }

    #[test]
    fn invalid_tokens_are_refused() {
        let number = "0123456789abcdef";
        let secret = "0123456789abcdef0123456789abcdef";
        assert!(
            format!("darner-join.mirror.{number}.{secret}")
                .parse::<JoinToken>()
                .is_ok()
        );
        for text in [
            String::new(),
            secret.to_owned(),
            format!("darner-join.manager.{number}.{secret}"),
            format!("darner-join.mirror.{number}.short"),
            format!("darner-join.mirror.{number}."),
            format!("darner-join.mirror.{number}.{secret}.more"),
            format!("other.mirror.{number}.{secret}"),
        ] {
            assert_eq!(text.parse::<JoinToken>().err(), Some(NotAToken), "{text}");
        }
    }

    #[test]
    fn a_proof_is_bound_to_its_key_nonce_and_authorities() {
        let token = JoinToken::generate(Role::Mirror).unwrap().hash();
        let other = JoinToken::generate(Role::Mirror).unwrap().hash();
        let presented = proof(&token, b"once", &["ab", "c"]);
        assert!(is_proved(&token, b"once", &["ab", "c"], &presented));
        assert!(!is_proved(&other, b"once", &["ab", "c"], &presented));
        assert!(!is_proved(&token, b"twice", &["ab", "c"], &presented));
        assert!(!is_proved(&token, b"once", &["a", "bc"], &presented));
        assert!(!is_proved(&token, b"once", &["ab"], &presented));
        assert!(!is_proved(&token, b"once", &["ab", "c"], b""));
    }
}
