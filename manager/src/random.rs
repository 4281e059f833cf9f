//! Random values that cannot be guessed.

use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};

pub fn bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    #[allow(
        clippy::expect_used,
        reason = "without randomness there are no secrets, and nothing to go on with"
    )]
    SystemRandom::new()
        .fill(&mut bytes)
        .expect("the system gives random bytes");
    bytes
}

/// `N` random bytes as lower-case hexadecimal digits.
pub fn hexadecimal<const N: usize>() -> String {
    hex::encode(bytes::<N>())
}
