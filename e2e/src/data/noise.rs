//! Test data that does not compress, and is the same on every machine.

/// `length` bytes that depend only on `seed`. BLAKE3 makes them, since it is optimised in test
/// builds too.
pub fn noise(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new()
        .update(&seed.to_le_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}
