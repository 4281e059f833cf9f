//! One segment in each lane of a vector, for CPUs without SHA extensions.
//!
//! The code has no intrinsics: the compiler turns each loop over the lanes into vector
//! instructions. So AVX2 and AVX-512 share one source, which any machine can test. The benchmark
//! `stages` shows whether a new compiler still vectorises it.

use crate::{Block, HashState, ROUND_CONSTANTS};

#[target_feature(enable = "avx2")]
pub(crate) fn advance_avx2<const LANES: usize>(states: &mut [HashState], blocks: &[Block]) {
    advance::<LANES>(states, blocks);
}

#[target_feature(enable = "avx512vl,avx512bw")]
pub(crate) fn advance_avx512<const LANES: usize>(states: &mut [HashState], blocks: &[Block]) {
    advance::<LANES>(states, blocks);
}

#[inline(always)]
pub(crate) fn advance<const LANES: usize>(states: &mut [HashState], blocks: &[Block]) {
    let length = blocks.len() / LANES;
    let mut hash: [[u32; LANES]; 8] =
        std::array::from_fn(|word| std::array::from_fn(|lane| states[lane].0[word]));
    let mut words = [[0; LANES]; 16];
    for at in 0..length {
        for lane in 0..LANES {
            for (word, bytes) in words
                .iter_mut()
                .zip(blocks[lane * length + at].as_chunks().0)
            {
                word[lane] = u32::from_ne_bytes(*bytes);
            }
        }
        for lane in 0..LANES {
            let (mut working, mut ring) = ([0; 8], [0; 16]);
            for word in 0..8 {
                working[word] = hash[word][lane];
            }
            for word in 0..16 {
                ring[word] = u32::from_be(words[word][lane]);
            }
            // Only a loop without inner loops is vectorised.
            macro_rules! rounds {
                ($($first:literal)*) => {$(
                    round($first, &mut working, &mut ring);
                    round($first + 1, &mut working, &mut ring);
                    round($first + 2, &mut working, &mut ring);
                    round($first + 3, &mut working, &mut ring);
                )*};
            }
            rounds!(0 4 8 12 16 20 24 28 32 36 40 44 48 52 56 60);
            for word in 0..8 {
                hash[word][lane] = hash[word][lane].wrapping_add(working[word]);
            }
        }
    }
    for (lane, state) in states.iter_mut().enumerate() {
        state.0 = hash.map(|word| word[lane]);
    }
}

/// `ring` has the next sixteen words of the message schedule.
#[inline(always)]
fn round(number: usize, working: &mut [u32; 8], ring: &mut [u32; 16]) {
    let [a, b, c, d, e, f, g, h] = *working;
    let word = ring[number % 16];
    let first = h
        .wrapping_add(word.wrapping_add(ROUND_CONSTANTS[number]))
        .wrapping_add(g ^ (e & (f ^ g)))
        .wrapping_add(e.rotate_right(6) ^ e.rotate_right(11) ^ e.rotate_right(25));
    let second = (b ^ ((a ^ b) & (b ^ c)))
        .wrapping_add(a.rotate_right(2) ^ a.rotate_right(13) ^ a.rotate_right(22));
    *working = [
        first.wrapping_add(second),
        a,
        b,
        c,
        d.wrapping_add(first),
        e,
        f,
        g,
    ];

    let (near, far) = (ring[(number + 1) % 16], ring[(number + 14) % 16]);
    ring[number % 16] = word
        .wrapping_add(near.rotate_right(7) ^ near.rotate_right(18) ^ (near >> 3))
        .wrapping_add(ring[(number + 9) % 16])
        .wrapping_add(far.rotate_right(17) ^ far.rotate_right(19) ^ (far >> 10));
}
