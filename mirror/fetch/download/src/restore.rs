//! Checks the pieces that an earlier process wrote, while the download runs. For a large layer that
//! takes minutes, so clients and children get each piece as soon as it is checked.

use std::sync::Arc;

use darner_mirror_piece_planner::download::DownloadEvent;
use darner_proto::amounts::ByteSource;
use darner_proto::piece_set::PieceSet;

use crate::context::DownloadContext;
use crate::shared::SharedDownload;

/// Goes through `pieces` in order, and jumps to where a client begins to read.
pub(crate) async fn restore(
    context: Arc<DownloadContext>,
    shared: Arc<SharedDownload>,
    mut pieces: PieceSet,
) {
    let mut position = 0;
    while !context.events.is_closed() {
        let awaited = shared
            .view()
            .awaited
            .iter()
            .copied()
            .find(|index| pieces.contains(*index));
        let next = || {
            pieces
                .range(position..pieces.pieces())
                .chain(pieces.iter())
                .next()
        };
        let Some(index) = awaited.or_else(next) else {
            return;
        };
        pieces.remove(index);
        position = index;
        let is_intact = shared.partial.restore(index).await;
        if is_intact {
            let bytes = shared.geometry.bytes_of(index);
            context
                .meter
                .received(ByteSource::Store, bytes.end - bytes.start);
            shared.change(|view| {
                view.awaited.remove(&index);
                view.received_bytes += bytes.end - bytes.start;
                view.has_begun = true;
            });
        }
        context
            .send(DownloadEvent::Restored { index, is_intact })
            .await;
    }
}
