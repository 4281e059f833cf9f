use prost::Message as _;

use super::*;
use crate::geometry::MIN_PIECE_LENGTH;
use crate::piece_map;

const PIECE: usize = MIN_PIECE_LENGTH as usize;
/// Two whole runs of eight pieces, and a short one of two.
const SIZE: usize = 17 * PIECE + 70_000;

fn signer(name: &str) -> PieceSigner {
    PieceSigner::from_pkcs8(name.parse().unwrap(), &PieceSigner::generate().unwrap()).unwrap()
}

fn noise(size: usize) -> Vec<u8> {
    let mut bytes = vec![0; size];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    bytes
}

fn flipped(bytes: &[u8], at: usize) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes[at] ^= 1;
    bytes
}

fn states_of(bytes: &[u8]) -> Vec<StateRun> {
    let mut chain = DigestChain::new(&Digest::sha256(bytes), bytes.len() as u64);
    chain.update(bytes);
    chain.into_states()
}

/// A node that knows the right digest and piece hashes of a blob.
struct Receiver {
    digest: Digest,
    hashes: Arc<PieceRun>,
    table: StateTable,
}

impl Receiver {
    fn new(bytes: &[u8], states: Vec<StateRun>, is_trusted: bool) -> Self {
        let (digest, size) = (Digest::sha256(bytes), bytes.len() as u64);
        let hashes = bytes.chunks(PIECE).map(piece_map::hash).collect();
        let hashes = Arc::new(signer("seed").sign(&digest, size, 0, hashes));
        let table = StateTable::new(digest, size);
        for run in states {
            table.learn(run, |_| is_trusted);
        }
        Self {
            digest,
            hashes,
            table,
        }
    }

    /// Whether the digest matches, and how many pieces the chain could not skip; or the first piece
    /// that is refused.
    fn receive(&self, bytes: &[u8]) -> Result<(bool, usize), u32> {
        let (mut chain, mut serial) = (DigestChain::new(&self.digest, bytes.len() as u64), 0);
        for (index, piece) in (0..).zip(bytes.chunks(PIECE)) {
            let checked = self
                .table
                .check(index, piece, &self.hashes, false)
                .ok_or(index)?;
            if !chain.skip(&checked.evidence) {
                self.table.hash_piece(&mut chain, index, piece);
                serial += 1;
            }
            self.table.record(&mut chain);
        }
        Ok((chain.digest() == Some(self.digest), serial))
    }
}

#[test]
fn right_states_prove_the_digest_without_a_serial_hash() {
    for rest in [
        1,
        55,
        56,
        64,
        32 << 10,
        (32 << 10) + 1,
        PIECE,
        7 * PIECE,
        7 * PIECE + 1,
    ] {
        let bytes = noise(PIECE + rest);
        for is_trusted in [true, false] {
            let receiver = Receiver::new(&bytes, states_of(&bytes), is_trusted);
            assert_eq!(receiver.receive(&bytes), Ok((true, 0)), "{rest}");
        }
    }
}

#[test]
fn the_first_pieces_of_large_blobs_have_sixteen_segments() {
    for size in [200 << 20, 1 << 30, 10 << 30] {
        let (digest, layout) = (Digest::sha256(b"x"), StateLayout::of_size(size).unwrap());
        let (bytes, mut chain) = (
            noise(layout.run_length as usize),
            DigestChain::new(&digest, size),
        );
        chain.update(&bytes);
        let run = StateRun::from_wire((&chain.into_states()[0]).into(), size).unwrap();
        let pieces = bytes.chunks(layout.geometry.piece_length() as usize);
        assert_eq!(run.states.len(), 16 * pieces.len() + 1);
        assert!(
            (0..)
                .zip(pieces)
                .all(|(index, piece)| run.link(&layout, index, piece).is_some())
        );
    }
}

#[test]
fn a_chain_takes_chunks_of_any_length_and_only_the_exact_size() {
    let bytes = noise(PIECE + 100);
    let digest = Digest::sha256(&bytes);
    for length in [1, 63, 64, 65, 40_000] {
        let mut chain = DigestChain::new(&digest, bytes.len() as u64);
        for chunk in bytes.chunks(length) {
            assert_eq!(chain.digest(), None);
            chain.update(chunk);
        }
        assert_eq!(chain.digest(), Some(digest));
        chain.update(b"x");
        assert_eq!(chain.digest(), None);
        assert_eq!(chain.into_states(), states_of(&bytes));
    }
}

#[test]
fn other_algorithms_have_no_states() {
    let bytes = noise(2 * PIECE);
    for key in [Digest::Sha512([0; 64]), Digest::File([0; 32])] {
        let mut chain = DigestChain::new(&key, bytes.len() as u64);
        chain.update(&bytes);
        assert!(chain.digest().unwrap().matches(&bytes));
        assert_eq!(chain.into_states(), []);
        let table = StateTable::new(key, bytes.len() as u64);
        table.learn(states_of(&bytes).remove(0), |_| true);
        assert_eq!(table.runs(), []);
    }
}

#[test]
fn only_trusted_states_replace_the_piece_hash() {
    let bytes = noise(2 * PIECE);
    for (is_trusted, needs_hash, passes) in [
        (true, false, true),
        (true, true, false),
        (false, false, false),
    ] {
        let mut receiver = Receiver::new(&bytes, states_of(&bytes), is_trusted);
        Arc::make_mut(&mut receiver.hashes).hashes[0] = [0; 32];
        let checked = receiver
            .table
            .check(0, &bytes[..PIECE], &receiver.hashes, needs_hash);
        assert_eq!(checked.is_some(), passes);
    }
}

#[test]
fn a_flipped_bit_in_any_segment_is_refused() {
    let bytes = noise(PIECE + 70_000);
    let receiver = Receiver::new(&bytes, states_of(&bytes), true);
    for at in (0..bytes.len()).step_by(30_000).chain([bytes.len() - 1]) {
        assert_eq!(
            receiver.receive(&flipped(&bytes, at)),
            Err((at / PIECE) as u32)
        );
    }
}

#[test]
fn wrong_and_missing_states_cost_only_time_and_are_not_kept() {
    let bytes = noise(SIZE);
    let right = states_of(&bytes);
    let with_flipped = |number: usize, state: usize| {
        let (mut runs, mut run) = (right.clone(), wire::StateRun::from(&right[number]));
        run.states = flipped(&run.states, 32 * state).into();
        runs[number] = StateRun::from_wire(run, SIZE as u64).unwrap();
        runs
    };
    for (states, serial) in [
        (with_flipped(0, 0), 1),
        (with_flipped(0, 3), 1),
        (with_flipped(1, 8), 2),
        (with_flipped(2, 11), 1),
        (right[1..].to_vec(), 8),
        // All but the first piece match these, in a chain that does not begin at the initial state.
        (states_of(&flipped(&bytes, 0)), 18),
    ] {
        let receiver = Receiver::new(&bytes, states.clone(), true);
        assert_eq!(receiver.receive(&bytes), Ok((true, serial)));
        for run in states {
            receiver.table.learn(run, |_| true);
        }
        assert_eq!(receiver.table.runs(), right);
    }
}

#[test]
fn false_bytes_with_consistent_states_never_have_the_digest() {
    let bytes = noise(SIZE);
    let false_bytes = flipped(&bytes, 9 * PIECE);
    let mut states = states_of(&false_bytes);
    let receive = |states: &[StateRun], is_trusted| {
        Receiver::new(&bytes, states.to_vec(), is_trusted).receive(&false_bytes)
    };
    assert_eq!(receive(&states, false), Err(9));
    assert_eq!(receive(&states, true), Ok((false, 0)));
    // Each piece matches its run, and the last run ends at the digest. Only two neighbours
    // disagree.
    states[2] = states_of(&bytes).remove(2);
    assert_eq!(receive(&states, true), Ok((false, 2)));
}

#[test]
fn trusted_states_replace_untrusted_ones_and_are_verified_once() {
    let bytes = noise(2 * PIECE);
    let receiver = Receiver::new(&bytes, states_of(&flipped(&bytes, 0)), false);
    receiver.table.learn(states_of(&bytes).remove(0), |_| true);
    receiver
        .table
        .learn(states_of(&bytes).remove(0), |_| panic!("verified again"));
    assert_eq!(receiver.receive(&bytes), Ok((true, 0)));
}

#[test]
fn a_download_signs_only_runs_that_it_has_read_upstream() {
    let (bytes, seed) = (noise(SIZE), signer("seed"));
    for of_peer in [8, 12, 15] {
        let Receiver { digest, table, .. } =
            Receiver::new(&bytes, states_of(&bytes)[1..2].to_vec(), false);
        let mut chain = DigestChain::new(&digest, SIZE as u64);
        for (index, piece) in bytes.chunks(PIECE).enumerate() {
            chain.skip(&if index == of_peer {
                PieceEvidence::Hash
            } else {
                PieceEvidence::Upstream
            });
            chain.update(piece);
        }
        table.record(&mut chain);
        let announced = table.announce(0, 9, &seed);
        let signed: Vec<_> = announced
            .iter()
            .map(|run| (run.number, run.is_signed()))
            .collect();
        assert_eq!(signed, [(1, false), (0, true), (2, true)]);
        assert_eq!(table.announce(1, 1, &seed), announced[1..2]);
    }
}

#[test]
fn mutated_runs_do_not_panic_and_are_not_trusted() {
    let (bytes, seed) = (noise(16 * PIECE + 100), signer("seed"));
    let (digest, size) = (Digest::sha256(&bytes), bytes.len() as u64);
    let trusted = TrustedSigners([(seed.host().clone(), seed.public())].into());
    let mut runs = states_of(&bytes);
    runs.iter_mut()
        .for_each(|run| run.sign(&seed, &digest, size));
    assert!(runs[0].is_signed_by(&trusted, &digest, size));
    assert!(!runs[0].is_signed_by(&trusted, &digest, size + 1));
    assert!(!runs[0].is_signed_by(&trusted, &Digest::sha256(b"x"), size));
    assert!(
        !StateRun {
            number: 1,
            ..runs[0].clone()
        }
        .is_signed_by(&trusted, &digest, size)
    );

    let hashes = Arc::new(seed.sign(&digest, size, 16, vec![[0; 32]]));
    let good = wire::StateRun::from(&runs[2]).encode_to_vec();
    darner_mutate::each("state-runs", &[&good], |input| {
        let Ok(Ok(run)) = wire::StateRun::decode(input).map(|run| StateRun::from_wire(run, size))
        else {
            return;
        };
        let table = StateTable::new(digest, size);
        table.learn(run.clone(), |run| run.is_signed_by(&trusted, &digest, size));
        assert_eq!(
            table
                .check(16, &bytes[16 * PIECE..], &hashes, false)
                .is_some(),
            run == runs[2]
        );
    });
}
