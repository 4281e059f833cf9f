//! Measures each stage of a transfer alone, in one thread: `e2e/bench stages`.
//!
//! The slowest serial stage limits one layer, however many cores a node has. Each figure is the
//! median of five rounds. With `OPENSSL_ia32cap=:~0x20000000`, aws-lc hashes as on an x86 CPU
//! without SHA extensions.

use std::collections::VecDeque;
use std::hint::black_box;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_mirror_peer_client::sessions::TaskEvent;
use darner_mirror_piece_planner::download::{
    DownloadAction, DownloadEvent, DownloadState, RequestEnd,
};
use darner_proto::digest::Digest;
use darner_proto::geometry::Geometry;
use darner_proto::hash_states::{DigestChain, StateTable};
use darner_proto::id::{Host, Role};
use darner_proto::piece_map::{self, PieceRun, PieceSigner, TrustedSigners};
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::Parent;
use darner_sha256::{HashState, Kernel};
use tokio::time::Instant;

const SIZE: u64 = 320 << 20;
const PIECE: u64 = Geometry::of(SIZE).piece_length();
const PIECES: u32 = (SIZE / PIECE) as u32;

/// `stage` handles a whole layer. Its result is dropped outside the measured time.
fn measure<T>(name: &str, mut stage: impl FnMut() -> Result<T>) -> Result<()> {
    let mut times = Vec::new();
    for _ in 0..5 {
        let started = Instant::now();
        let _result = black_box(stage()?);
        times.push(started.elapsed());
    }
    times.sort();
    let seconds = times[2].as_secs_f64() * 1e9 / SIZE as f64;
    println!("{name:44}{seconds:8.3} s per GB{:10.1} GB/s", 1.0 / seconds);
    Ok(())
}

fn main() -> Result<()> {
    // The layer repeats one piece, which stays in the CPU's cache like one that has just arrived.
    let piece = vec![7; PIECE as usize];
    let pieces = || (0..PIECES).map(|_| black_box(&piece[..]));
    let plain_hash = || {
        let mut hasher = Digest::sha256(b"").hasher();
        pieces().for_each(|piece| hasher.update(piece));
        hasher.finish()
    };
    let digest = plain_hash();
    let first_hash = || {
        let mut chain = DigestChain::new(&digest, SIZE);
        pieces().for_each(|piece| chain.update(piece));
        chain.into_states()
    };

    println!("On any core");
    for kernel in Kernel::available() {
        measure(&format!("SHA-256 from states: {kernel:?}"), || {
            let mut states = [HashState::INITIAL; 16];
            pieces().for_each(|piece| kernel.advance_each(&mut states, piece.as_chunks().0));
            Ok(states)
        })?;
    }
    measure("BLAKE3", || {
        Ok(Vec::from_iter(pieces().map(piece_map::hash)))
    })?;

    println!("\nSerial, in the first reader");
    measure("SHA-256", || Ok(plain_hash()))?;
    measure("SHA-256, recording states", || Ok(first_hash()))?;

    println!("\nSerial, in a later receiver");
    let seed = PieceSigner::from_pkcs8("seed".parse()?, &PieceSigner::generate()?)?;
    let trusted = TrustedSigners([(seed.host().clone(), seed.public())].into());
    let hashes = Arc::new(seed.sign(&digest, SIZE, 0, vec![[0; 32]; PIECES as usize]));
    let mut states = first_hash();
    states
        .iter_mut()
        .for_each(|run| run.sign(&seed, &digest, SIZE));
    let learn = || {
        let table = StateTable::new(digest, SIZE);
        for run in &states {
            table.learn(run.clone(), |run| run.is_signed_by(&trusted, &digest, SIZE));
        }
        table
    };
    measure("signatures of states", || Ok(learn()))?;
    let table = learn();
    let checked = (0..PIECES).map(|index| table.check(index, &piece, &hashes, false));
    let checked: Vec<_> = checked
        .collect::<Option<_>>()
        .context("a piece was refused")?;
    measure("chain of states", || {
        let mut chain = DigestChain::new(&digest, SIZE);
        for piece in &checked {
            chain.skip(&piece.evidence);
            table.record(&mut chain);
        }
        ensure!(chain.digest() == Some(digest));
        Ok(())
    })?;
    measure("the download's state machine", || decide(digest, &hashes))?;
    measure_output(&piece)
}

/// A download from one parent, with a request for each piece.
fn decide(digest: Digest, hashes: &Arc<PieceRun>) -> Result<()> {
    let (now, held) = (Duration::ZERO, PieceSet::empty(PIECES));
    let mut download = DownloadState::new(
        now,
        digest,
        "node".parse()?,
        held,
        Geometry::of(SIZE),
        Vec::new(),
    );
    let host = Host {
        id: hashes.signer.clone(),
        address: String::new(),
        role: Role::Seed,
        labels: Default::default(),
        signing_key: None,
        upload_slots: 8,
    };
    let mut events = VecDeque::from([
        DownloadEvent::Scheduler(TaskEvent::Parents {
            parents: vec![Parent {
                host,
                complete: true,
            }],
            signers: Vec::new(),
            mirrors_only: false,
        }),
        DownloadEvent::Offered {
            parent: hashes.signer.clone(),
            available: vec![0..PIECES],
            runs: vec![(hashes.clone(), true)],
            received_bytes: SIZE,
            reader: Default::default(),
        },
    ]);
    while let Some(event) = events.pop_front() {
        for action in download.apply(now, event) {
            if let DownloadAction::Fetch { request, want, .. } = action {
                let (index, end) = (want[0].0, RequestEnd::Done);
                let pieces = index..index + 1;
                events.extend([
                    DownloadEvent::Chosen { request, pieces },
                    DownloadEvent::Arrived { index },
                    DownloadEvent::RequestEnded { request, end },
                ]);
            }
        }
    }
    ensure!(download.held().is_full());
    Ok(())
}

fn measure_output(piece: &[u8]) -> Result<()> {
    let write = || {
        let file = tempfile::tempfile_in(env!("CARGO_TARGET_TMPDIR"))?;
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, SIZE)?;
        for offset in (0..SIZE).step_by(piece.len()) {
            file.write_all_at(piece, offset)?;
        }
        anyhow::Ok(file)
    };
    measure("writes to one file in the page cache", write)?;

    let (file, listener) = (write()?, TcpListener::bind("127.0.0.1:0")?);
    let mut socket = TcpStream::connect(listener.local_addr()?)?;
    let (mut client, mut buffer) = (listener.accept()?.0, piece.to_vec());
    std::thread::spawn(move || while client.read(&mut buffer).is_ok_and(|read| read > 0) {});
    measure("to the client from a file", || {
        let mut offset = 0;
        while rustix::fs::sendfile(&socket, &file, Some(&mut offset), piece.len())? > 0 {}
        Ok(())
    })?;
    measure("to the client from memory", || {
        Ok((0..PIECES).try_for_each(|_| socket.write_all(piece))?)
    })
}
