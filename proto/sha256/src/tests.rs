use sha2::{Digest as _, Sha256};

use super::*;

fn noise(length: usize) -> Vec<u8> {
    let hashes = (0_u32..).flat_map(|counter| Sha256::digest(counter.to_be_bytes()));
    hashes.take(length).collect()
}

/// Each segment continues a message of its own, which must end with the plain hash.
fn check(segments: usize, blocks: usize, advance: impl Fn(&mut [HashState], &[Block])) {
    let length = blocks * BLOCK_LENGTH;
    // At an odd address.
    let bytes = &noise(1 + segments * length)[1..];
    let head = |lane: usize| [lane as u8; BLOCK_LENGTH];
    let mut states = vec![HashState::INITIAL; segments];
    for (lane, state) in states.iter_mut().enumerate() {
        state.advance(&[head(lane)]);
    }
    advance(&mut states, bytes.as_chunks().0);
    for (lane, mut state) in states.into_iter().enumerate() {
        let message = [&head(lane), &bytes[lane * length..][..length]].concat();
        state.finish(&[], message.len() as u64);
        assert_eq!(
            state.to_bytes()[..],
            Sha256::digest(message)[..],
            "lane {lane} of {segments}, {blocks} blocks"
        );
    }
}

#[test]
fn each_kernel_of_this_cpu_agrees_with_the_plain_hash() {
    for kernel in Kernel::available() {
        println!("{kernel:?}");
        for segments in 0..=33 {
            for blocks in [0, 1, 2, 17] {
                check(segments, blocks, |states, blocks| {
                    kernel.advance_each(states, blocks)
                });
            }
        }
    }
}

#[test]
#[cfg(target_arch = "x86_64")]
fn sixteen_lanes_agree_with_the_plain_hash_on_any_cpu() {
    check(16, 5, vector::advance::<16>);
}

#[test]
fn the_padding_is_right_for_every_length() {
    for length in 0..=3 * BLOCK_LENGTH {
        let (message, mut state) = (noise(length), HashState::INITIAL);
        state.finish(&message, length as u64);
        assert_eq!(
            state,
            HashState::from_bytes(&Sha256::digest(message).into())
        );
    }
}
