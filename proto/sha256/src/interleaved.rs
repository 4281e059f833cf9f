//! Two segments with the SHA extensions of x86. One segment's instruction runs while the other's
//! result is pending.

use std::arch::x86_64::{
    __m128i, _mm_add_epi32, _mm_alignr_epi8, _mm_extract_epi32, _mm_set_epi64x, _mm_setr_epi32,
    _mm_sha256msg1_epu32, _mm_sha256msg2_epu32, _mm_sha256rnds2_epu32, _mm_shuffle_epi8,
    _mm_shuffle_epi32,
};

use crate::{Block, HashState, ROUND_CONSTANTS};

/// The working variables, as the instructions take them: the first letter is in the highest word.
#[derive(Clone, Copy)]
struct PackedState {
    abef: __m128i,
    cdgh: __m128i,
}

#[target_feature(enable = "sha,sse4.1")]
pub(crate) fn advance(states: &mut [HashState], blocks: &[Block]) {
    let (first, second) = blocks.split_at(blocks.len() / 2);
    let mut packed = [pack(states[0]), pack(states[1])];
    for (first, second) in first.iter().zip(second) {
        let before = packed;
        let mut words = [load(first), load(second)];
        // The compiler does not unroll a loop of this size.
        macro_rules! steps {
            ($($step:literal)*) => {$(
                four_rounds::<$step>(&mut packed[0], &mut words[0]);
                four_rounds::<$step>(&mut packed[1], &mut words[1]);
                keep_in_step(&mut packed);
            )*};
        }
        steps!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15);
        for (state, before) in packed.iter_mut().zip(before) {
            state.abef = _mm_add_epi32(state.abef, before.abef);
            state.cdgh = _mm_add_epi32(state.cdgh, before.cdgh);
        }
    }
    states.copy_from_slice(&[unpack(packed[0]), unpack(packed[1])]);
}

/// Without this the compiler puts all rounds of one block before those of the other, to save
/// registers.
#[inline(always)]
fn keep_in_step([first, second]: &mut [PackedState; 2]) {
    // SAFETY: There is no instruction.
    unsafe {
        std::arch::asm!(
            "/* {} {} */",
            inout(xmm_reg) first.abef,
            inout(xmm_reg) second.abef,
            options(nomem, nostack, preserves_flags),
        );
    }
}

/// `words` is a ring of the next sixteen words of the message schedule.
#[inline]
#[target_feature(enable = "sha,sse4.1")]
fn four_rounds<const STEP: usize>(state: &mut PackedState, words: &mut [__m128i; 4]) {
    let ahead = |steps: usize| words[(STEP + steps) % 4];
    let input = _mm_add_epi32(ahead(0), vector(ROUND_CONSTANTS.as_chunks().0[STEP]));
    // Two rounds turn a, b, e and f into c, d, g and h, so the halves trade places twice.
    state.cdgh = _mm_sha256rnds2_epu32(state.cdgh, state.abef, input);
    state.abef = _mm_sha256rnds2_epu32(state.abef, state.cdgh, _mm_shuffle_epi32::<0b1110>(input));
    if STEP < 12 {
        let sum = _mm_add_epi32(
            _mm_sha256msg1_epu32(ahead(0), ahead(1)),
            _mm_alignr_epi8::<4>(ahead(3), ahead(2)),
        );
        words[STEP % 4] = _mm_sha256msg2_epu32(sum, ahead(3));
    }
}

#[inline]
#[target_feature(enable = "sse4.1")]
fn load(block: &Block) -> [__m128i; 4] {
    let big_endian = vector([0x0001_0203, 0x0405_0607, 0x0809_0a0b, 0x0c0d_0e0f]);
    let half = |at: usize| i64::from_le_bytes(block.as_chunks().0[at]);
    let quarter =
        |at: usize| _mm_shuffle_epi8(_mm_set_epi64x(half(2 * at + 1), half(2 * at)), big_endian);
    [quarter(0), quarter(1), quarter(2), quarter(3)]
}

#[inline]
#[target_feature(enable = "sse4.1")]
fn vector(lowest_first: [u32; 4]) -> __m128i {
    let [first, second, third, fourth] = lowest_first.map(u32::cast_signed);
    _mm_setr_epi32(first, second, third, fourth)
}

#[target_feature(enable = "sse4.1")]
fn pack(HashState([a, b, c, d, e, f, g, h]): HashState) -> PackedState {
    PackedState {
        abef: vector([f, e, b, a]),
        cdgh: vector([h, g, d, c]),
    }
}

#[target_feature(enable = "sse4.1")]
fn unpack(state: PackedState) -> HashState {
    let words = |half| {
        [
            _mm_extract_epi32::<3>(half),
            _mm_extract_epi32::<2>(half),
            _mm_extract_epi32::<1>(half),
            _mm_extract_epi32::<0>(half),
        ]
    };
    let ([a, b, e, f], [c, d, g, h]) = (words(state.abef), words(state.cdgh));
    HashState([a, b, c, d, e, f, g, h].map(i32::cast_unsigned))
}
