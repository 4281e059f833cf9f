//! SHA-256 from one internal state to the next (FIPS 180-4), for one stream or for several side by
//! side.
//!
//! Each round of SHA-256 waits for the one before, so one stream leaves most of a core idle.
//! Segments whose first states are known are independent, and can share the core. [`Kernel`] names
//! the ways to do that.
//!
//! This is the product's only crate with `unsafe`, in three places: a call into aws-lc, whose Rust
//! interface hides the state; the call of a function that needs an extension of the CPU; and an
//! empty `asm!` that orders instructions.

#[cfg(target_arch = "x86_64")]
mod interleaved;
#[cfg(test)]
mod tests;
#[cfg(target_arch = "x86_64")]
mod vector;

use std::sync::Once;

pub const BLOCK_LENGTH: usize = 64;

pub type Block = [u8; BLOCK_LENGTH];

/// The first 32 bits of the fractions of the cube roots of the first 64 primes.
#[cfg(target_arch = "x86_64")]
const ROUND_CONSTANTS: [u32; 64] = [
    0x428a2f98, 0x71374491, 0xb5c0fbcf, 0xe9b5dba5, 0x3956c25b, 0x59f111f1, 0x923f82a4, 0xab1c5ed5,
    0xd807aa98, 0x12835b01, 0x243185be, 0x550c7dc3, 0x72be5d74, 0x80deb1fe, 0x9bdc06a7, 0xc19bf174,
    0xe49b69c1, 0xefbe4786, 0x0fc19dc6, 0x240ca1cc, 0x2de92c6f, 0x4a7484aa, 0x5cb0a9dc, 0x76f988da,
    0x983e5152, 0xa831c66d, 0xb00327c8, 0xbf597fc7, 0xc6e00bf3, 0xd5a79147, 0x06ca6351, 0x14292967,
    0x27b70a85, 0x2e1b2138, 0x4d2c6dfc, 0x53380d13, 0x650a7354, 0x766a0abb, 0x81c2c92e, 0x92722c85,
    0xa2bfe8a1, 0xa81a664b, 0xc24b8b70, 0xc76c51a3, 0xd192e819, 0xd6990624, 0xf40e3585, 0x106aa070,
    0x19a4c116, 0x1e376c08, 0x2748774c, 0x34b0bcb5, 0x391c0cb3, 0x4ed8aa4a, 0x5b9cca4f, 0x682e6ff3,
    0x748f82ee, 0x78a5636f, 0x84c87814, 0x8cc70208, 0x90befffa, 0xa4506ceb, 0xbef9a3f7, 0xc67178f2,
];

/// The state of the hash after a whole number of blocks. After the padding it is the digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HashState([u32; 8]);

impl HashState {
    pub const INITIAL: Self = Self([
        0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab,
        0x5be0cd19,
    ]);

    pub fn from_bytes(bytes: &[u8; 32]) -> Self {
        let words = bytes.as_chunks().0;
        Self(std::array::from_fn(|at| u32::from_be_bytes(words[at])))
    }

    pub fn to_bytes(self) -> [u8; 32] {
        std::array::from_fn(|at| self.0[at / 4].to_be_bytes()[at % 4])
    }

    /// Hashes `blocks` as one stream.
    pub fn advance(&mut self, blocks: &[Block]) {
        static CPU_DETECTION: Once = Once::new();
        // aws-lc's assembly reads a first block in any case.
        if blocks.is_empty() {
            return;
        }
        CPU_DETECTION.call_once(aws_lc_sys::init);
        // SAFETY: The function updates eight words and reads this many blocks, at any alignment. It
        // keeps no pointer.
        unsafe {
            aws_lc_sys::SHA256_TransformBlocks(
                self.0.as_mut_ptr(),
                blocks.as_ptr().cast(),
                blocks.len(),
            );
        }
    }

    /// Hashes the `rest` of a message of `size` bytes, and the padding.
    pub fn finish(&mut self, rest: &[u8], size: u64) {
        let (blocks, tail) = rest.as_chunks();
        self.advance(blocks);
        let mut padded = [0; 2 * BLOCK_LENGTH];
        padded[..tail.len()].copy_from_slice(tail);
        padded[tail.len()] = 0x80;
        let end = (tail.len() + 9).next_multiple_of(BLOCK_LENGTH);
        padded[end - 8..end].copy_from_slice(&size.wrapping_mul(8).to_be_bytes());
        self.advance(padded[..end].as_chunks().0);
    }
}

/// Takes one state for each of its lanes. The CPU must have its extensions.
type AdvanceLanes = unsafe fn(&mut [HashState], &[Block]);

/// A way to hash several segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kernel {
    /// Two at a time, with the SHA extensions of x86.
    Interleaved,
    /// Sixteen at a time, or eight.
    Avx512,
    /// Eight at a time.
    Avx2,
    /// One at a time, in aws-lc. That uses the SHA instructions of Arm, if the CPU has them.
    Serial,
}

impl Kernel {
    /// Those that this CPU can run, in order of preference.
    pub fn available() -> impl Iterator<Item = Self> {
        let all = [Self::Interleaved, Self::Avx512, Self::Avx2, Self::Serial];
        all.into_iter().filter(|kernel| kernel.is_available())
    }

    pub fn best() -> Self {
        Self::available().next().unwrap_or(Self::Serial)
    }

    fn is_available(self) -> bool {
        match self {
            #[cfg(target_arch = "x86_64")]
            Self::Interleaved => {
                is_x86_feature_detected!("sha") && is_x86_feature_detected!("sse4.1")
            }
            #[cfg(target_arch = "x86_64")]
            Self::Avx512 => {
                is_x86_feature_detected!("avx512vl") && is_x86_feature_detected!("avx512bw")
            }
            #[cfg(target_arch = "x86_64")]
            Self::Avx2 => is_x86_feature_detected!("avx2"),
            _ => self == Self::Serial,
        }
    }

    /// Cuts `blocks` into equal segments, one for each state, and advances each state by its
    /// segment.
    ///
    /// # Panics
    /// The CPU lacks the kernel, or the blocks cannot be divided evenly.
    pub fn advance_each(self, mut states: &mut [HashState], mut blocks: &[Block]) {
        assert!(self.is_available() && blocks.len().is_multiple_of(states.len()));
        while let Some(length) = blocks.len().checked_div(states.len()) {
            let (lanes, advance): (usize, AdvanceLanes) = match (self, states.len()) {
                #[cfg(target_arch = "x86_64")]
                (Self::Interleaved, 2..) => (2, interleaved::advance),
                #[cfg(target_arch = "x86_64")]
                (Self::Avx512, 16..) => (16, vector::advance_avx512::<16>),
                #[cfg(target_arch = "x86_64")]
                (Self::Avx512, 8..) => (8, vector::advance_avx512::<8>),
                #[cfg(target_arch = "x86_64")]
                (Self::Avx2, 8..) => (8, vector::advance_avx2::<8>),
                _ => (1, |states, blocks| states[0].advance(blocks)),
            };
            // SAFETY: Each function needs only the extensions that `is_available` has found for its
            // kernel.
            unsafe { advance(&mut states[..lanes], &blocks[..lanes * length]) };
            (states, blocks) = (&mut states[lanes..], &blocks[lanes * length..]);
        }
    }
}
