//! The "bare program", a lower bound for a mirror's CPU cost. It does blocking reads from one
//! socket into one buffer, computes both hashes while the data is in the CPU cache, writes to a
//! preallocated file, syncs once, and sends the file once with `sendfile`.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use darner_proto::geometry::Geometry;
use rustix::fs::FallocateFlags;

use crate::content::Blob;
use crate::load::{BUFFER, Target, read_pieces};
use crate::servers::COLD_SIZE;

/// The piece length that mirrors use for these blobs.
const PIECE: usize = Geometry::of(COLD_SIZE).piece_length() as usize;
/// Bytes per request, as between a mirror and its parent.
const REQUEST: usize = 4 << 20;

/// Downloads, verifies, stores and sends a blob. Returns the CPU time that this thread used.
pub(crate) fn forward(from: &Target, blob: &Blob, path: &Path) -> Result<Duration> {
    let mut stream = from.connect()?;
    let file = File::create(path)?;
    rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, blob.size)?;
    let client = drained_socket()?;
    let cpu_before = thread_time()?;
    let mut blob_hasher = blob.digest.hasher();
    let mut buffer = vec![0; BUFFER];
    let mut window = Window::default();
    for start in (0..blob.size).step_by(REQUEST) {
        window.begin(start, blob.size.min(start + REQUEST as u64));
        while let Some((first, end)) = window.first_missing() {
            stream.write_all(from.request(first, end).as_bytes())?;
            let mut at = None;
            read_pieces(&mut stream, &mut buffer, |piece, bytes| {
                let sent = piece.map_or(first, |piece| piece * PIECE as u64);
                let offset = at.get_or_insert(sent);
                window.take(*offset, bytes, |piece, at| {
                    std::hint::black_box(blake3::hash(piece));
                    Ok(file.write_all_at(piece, at)?)
                })?;
                *offset += bytes.len() as u64;
                window.in_order(|piece| blob_hasher.update(piece));
                Ok(())
            })?;
        }
    }
    ensure!(
        blob_hasher.finish() == blob.digest,
        "wrong bytes from the registry"
    );
    file.sync_data()?;
    send(path, &client, blob.size)?;
    let used = thread_time()? - cpu_before;
    std::fs::remove_file(path)?;
    Ok(used)
}

/// The byte range that is being downloaded. The peer chooses the order of its pieces.
#[derive(Default)]
struct Window {
    start: u64,
    bytes: Vec<u8>,
    /// Whether each piece is complete.
    complete: Vec<bool>,
    /// The number of pieces that [`Window::in_order`] has passed on.
    consumed: usize,
}

impl Window {
    fn begin(&mut self, start: u64, end: u64) {
        self.start = start;
        self.bytes.resize((end - start) as usize, 0);
        self.complete.clear();
        self.complete
            .resize(self.bytes.len().div_ceil(PIECE), false);
        self.consumed = 0;
    }

    /// The first missing byte range, as offsets in the blob.
    fn first_missing(&self) -> Option<(u64, u64)> {
        let first = self.complete.iter().position(|complete| !complete)?;
        let missing = self.complete[first..]
            .iter()
            .take_while(|complete| !**complete);
        let end = self.bytes.len().min((first + missing.count()) * PIECE);
        Some((self.start + (first * PIECE) as u64, self.start + end as u64))
    }

    /// Stores bytes received for `offset`, and calls `done` for each piece that they complete.
    fn take(
        &mut self,
        offset: u64,
        mut bytes: &[u8],
        mut done: impl FnMut(&[u8], u64) -> Result<()>,
    ) -> Result<()> {
        ensure!(
            offset >= self.start,
            "the peer sent a piece that was not requested"
        );
        let mut at = (offset - self.start) as usize;
        while !bytes.is_empty() {
            let piece = at / PIECE;
            let end = self.bytes.len().min((piece + 1) * PIECE);
            ensure!(at < end, "the peer sent a piece that was not requested");
            let length = bytes.len().min(end - at);
            self.bytes[at..at + length].copy_from_slice(&bytes[..length]);
            (bytes, at) = (&bytes[length..], at + length);
            if at == end {
                let first = piece * PIECE;
                done(&self.bytes[first..end], self.start + first as u64)?;
                self.complete[piece] = true;
            }
        }
        Ok(())
    }

    /// Passes complete pieces to `consume` in order, up to the first gap.
    fn in_order(&mut self, mut consume: impl FnMut(&[u8])) {
        while self.complete.get(self.consumed) == Some(&true) {
            let first = self.consumed * PIECE;
            consume(&self.bytes[first..self.bytes.len().min(first + PIECE)]);
            self.consumed += 1;
        }
    }
}

fn send(path: &Path, client: &TcpStream, size: u64) -> Result<()> {
    let file = File::open(path)?;
    let mut at = 0;
    while at < size {
        let sent = rustix::fs::sendfile(client, &file, Some(&mut at), PIECE)?;
        ensure!(sent > 0, "the file ended early");
    }
    Ok(())
}

/// A socket whose other end a separate thread drains.
fn drained_socket() -> Result<TcpStream> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let sender = TcpStream::connect(listener.local_addr()?)?;
    let (mut client, _) = listener.accept()?;
    std::thread::spawn(move || {
        let mut buffer = vec![0; BUFFER];
        while client.read(&mut buffer).is_ok_and(|read| read > 0) {}
    });
    Ok(sender)
}

/// This thread's CPU time, from the kernel's scheduler.
fn thread_time() -> Result<Duration> {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    let nanoseconds = stat.split(' ').next().unwrap_or_default().parse()?;
    Ok(Duration::from_nanos(nanoseconds))
}

/// The CPU time of sha256 on this machine, for data in the CPU cache.
pub(crate) fn sha256_seconds_per_gib() -> Result<f64> {
    let bytes = vec![7; 1 << 20];
    let mut hasher = darner_proto::digest::Digest::sha256(b"").hasher();
    let cpu_before = thread_time()?;
    for _ in 0..512 {
        hasher.update(&bytes);
    }
    std::hint::black_box(hasher.finish());
    Ok((thread_time()? - cpu_before).as_secs_f64() * 2.0)
}
