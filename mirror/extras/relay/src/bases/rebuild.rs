//! Rebuilds one segment of a layer from a base that lies on this node or on others.
//!
//! The codec runs on a blocking thread, and asks for one piece after the other. These pieces need
//! no trusted hashes: a wrong one fails the segment's check.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, Write as _};
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use darner_mirror_peer_client::{PeerError, Peers};
use darner_patch::{Blob, PatchError, SegmentHeader};
use darner_proto::geometry::Geometry;
use darner_proto::id::{Host, TaskId};
use darner_proto::peer::Priority;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::{BaseLayer, BasePlace, SiteBases};

/// For one holder's piece.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(10);
const BUSY_BACKOFF: Duration = Duration::from_millis(50);
/// The codec reads forwards, in windows that overlap.
const RECENT_PIECES: usize = 2;

/// The position of a layer in the base, and the index of a piece.
type BasePiece = (usize, u32);

struct PieceRequests {
    sender: mpsc::Sender<(BasePiece, oneshot::Sender<Bytes>)>,
    recent: RefCell<VecDeque<(BasePiece, Bytes)>>,
}

struct RequestedLayer<'a> {
    position: usize,
    geometry: Geometry,
    requests: &'a PieceRequests,
}

impl SiteBases {
    /// Holders that fail are removed from `base`.
    pub(crate) async fn rebuild(
        &self,
        base: &mut [BaseLayer],
        header: SegmentHeader,
        body: Bytes,
    ) -> Result<Vec<u8>, PatchError> {
        let permit = self.0.rebuilds.clone().acquire_owned().await;
        let geometries = Vec::from_iter(base.iter().map(|it| Geometry::of(it.size)));
        let (sender, mut requested) = mpsc::channel(1);
        let rebuilding = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let requests = &PieceRequests {
                sender,
                recent: RefCell::default(),
            };
            let layer = |(position, geometry)| RequestedLayer {
                position,
                geometry,
                requests,
            };
            let layers = Vec::from_iter(geometries.into_iter().enumerate().map(layer));
            let layers = Vec::from_iter(layers.iter().map(|it| it as &dyn Blob));
            darner_patch::rebuild(&layers, &header, &body)
        });
        while let Some(((position, index), reply)) = requested.recv().await {
            // Fails only if the codec has ended.
            let _ = reply.send(self.read_piece(&mut base[position], index).await?);
        }
        rebuilding.await.map_err(io::Error::other)?
    }

    async fn read_piece(&self, layer: &mut BaseLayer, index: u32) -> io::Result<Bytes> {
        let range = Geometry::of(layer.size).bytes_of(index);
        let (task, holders) = match &mut layer.place {
            BasePlace::Here(blob) => return blob.read(range).await.map_err(io::Error::other),
            BasePlace::Peers(task, holders) => (&*task, holders),
        };
        let peers = match &layer.key {
            Some(key) if task.is_private_task() => self.0.peers.proving(key.clone()),
            _ => self.0.peers.clone(),
        };
        while let Some(holder) = holders.first() {
            let fetching = fetch_piece(
                &peers,
                holder,
                task,
                index,
                (range.end - range.start) as usize,
            );
            if let Ok(Some(piece)) = timeout(HOLDER_TIMEOUT, fetching).await {
                return Ok(piece);
            }
            holders.remove(0);
        }
        Err(io::Error::other("no node sends a layer of the base"))
    }
}

async fn fetch_piece(
    peers: &Peers,
    holder: &Host,
    task: &TaskId,
    index: u32,
    length: usize,
) -> Option<Bytes> {
    let mut body = loop {
        match peers
            .pieces(holder, task, &[index..index + 1], Priority::Urgent)
            .await
        {
            Err(PeerError::Busy { .. } | PeerError::Silent) => sleep(BUSY_BACKOFF).await,
            answer => break answer.ok().filter(|body| body.left() == length as u64)?,
        }
    };
    let mut piece = BytesMut::with_capacity(length);
    while let left @ 1.. = length - piece.len() {
        body.read((&mut piece).limit(left))
            .await
            .ok()
            .filter(|read| *read > 0)?;
    }
    Some(piece.freeze())
}

impl PieceRequests {
    /// `None` if the download no longer wants the segment. Blocks.
    fn get(&self, piece: BasePiece) -> Option<Bytes> {
        let mut recent = self.recent.borrow_mut();
        if let Some((_, bytes)) = recent.iter().find(|it| it.0 == piece) {
            return Some(bytes.clone());
        }
        let (reply, replied) = oneshot::channel();
        self.sender.blocking_send((piece, reply)).ok()?;
        let bytes = replied.blocking_recv().ok()?;
        recent.truncate(RECENT_PIECES - 1);
        recent.push_front((piece, bytes.clone()));
        Some(bytes)
    }
}

impl Blob for RequestedLayer<'_> {
    fn size(&self) -> u64 {
        self.geometry.size()
    }

    fn read_at(&self, mut offset: u64, mut buffer: &mut [u8]) -> io::Result<()> {
        if offset + buffer.len() as u64 > self.size() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        while !buffer.is_empty() {
            let index = self.geometry.piece_at(offset);
            let piece = self
                .requests
                .get((self.position, index))
                .ok_or(io::ErrorKind::BrokenPipe)?;
            let within = offset - self.geometry.bytes_of(index).start;
            offset += buffer.write(&piece[within as usize..])? as u64;
        }
        Ok(())
    }
}
