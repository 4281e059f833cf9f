//! Requests a patch from the relay, and turns its segments into the bytes of a range.

use std::fmt::Display;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use darner_mirror_download::source::ReadRoute;
use darner_patch::SegmentHeader;
use futures_util::{StreamExt as _, stream};
use tokio::time::{Instant, sleep_until};

use super::{RETRY_AFTER, RelayedBytes, RelayedRead};
use crate::bases::{BaseLayer, BaseSearch};
use crate::client::{RelayError, RelayResponse};
use crate::request::{PatchOffer, RelayRequestKind};

enum PatchAnswer {
    /// With the layers that they refer to.
    Segments(Box<RelayResponse>, Vec<BaseLayer>),
    Later,
    Never,
}

struct LayerRebuilder {
    read: RelayedRead,
    response: Box<RelayResponse>,
    received: BytesMut,
    base: Vec<BaseLayer>,
    left: Range<u64>,
    has_rebuilt: bool,
}

impl RelayedRead {
    /// A stream without bytes has told the plan why.
    pub(super) async fn open_patch(&self, range: Range<u64>) -> Result<RelayedBytes, RelayError> {
        let surplus = self.download.state.lock().surplus.take();
        if let Some((_, bytes)) = surplus.filter(|it| it.0 == range.start) {
            return Ok(stream::iter([Ok(self.keep_surplus(bytes, &range))]).boxed());
        }
        let began = Instant::now();
        let size = self.blob.size();
        let search = BaseSearch {
            site: &self.download.site.bases,
            repository: &self.blob.repository,
            private: self.blob.private(),
        };
        let base = self
            .download
            .base
            .get_or_init(|| Box::pin(search.base_of(self.blob.digest(), size)))
            .await;
        match self.request_patch(base, range.clone()).await? {
            PatchAnswer::Segments(response, base) => {
                let rebuilder = LayerRebuilder {
                    read: self.clone(),
                    response,
                    received: BytesMut::new(),
                    base,
                    left: range,
                    has_rebuilt: false,
                };
                let segments = stream::try_unfold(rebuilder, |mut rebuilder| async move {
                    Ok(rebuilder.next().await?.map(|bytes| (bytes, rebuilder)))
                });
                return Ok(segments.boxed());
            }
            PatchAnswer::Later => {
                sleep_until(began + RETRY_AFTER).await;
                let bytes = size + base.iter().map(|it| it.size).sum::<u64>();
                self.download
                    .state
                    .lock()
                    .plan
                    .patch_is_late(began.elapsed(), bytes);
                if self.download.source() != ReadRoute::Patch {
                    self.give_up_patch(&"the relay has not made it in time");
                }
            }
            PatchAnswer::Never => self.download.fall_back_to(ReadRoute::Whole),
        }
        Ok(stream::empty().boxed())
    }

    async fn request_patch(
        &self,
        base: &[BaseLayer],
        range: Range<u64>,
    ) -> Result<PatchAnswer, RelayError> {
        if base.is_empty() {
            return Ok(PatchAnswer::Never);
        }
        let kind = RelayRequestKind::Segments {
            bases: base.iter().map(|it| it.digest).collect(),
            format: darner_patch::FORMAT,
            range,
        };
        let response = self.send(kind, base).await?;
        let Some(used) = response.bases().filter(|it| it.len() <= base.len()) else {
            return Ok(match response.offer().await? {
                PatchOffer::Later => PatchAnswer::Later,
                PatchOffer::Never => PatchAnswer::Never,
            });
        };
        let used: Option<_> = used.into_iter().map(|at| base.get(at).cloned()).collect();
        Ok(used.map_or(PatchAnswer::Never, |used| {
            PatchAnswer::Segments(Box::new(response), used)
        }))
    }

    /// Returns those of `bytes` that lie within `range`, at whose start they begin.
    fn keep_surplus(&self, mut bytes: Bytes, range: &Range<u64>) -> Bytes {
        let length = range.end - range.start;
        if bytes.len() as u64 > length {
            self.download.state.lock().surplus =
                Some((range.end, bytes.split_off(length as usize)));
        }
        bytes
    }

    fn give_up_patch(&self, error: &dyn Display) -> Option<Bytes> {
        let task = self.blob.digest();
        tracing::warn!(%task, %error, "a patch cannot be used; reading the rest of the layer");
        self.download.fall_back_to(ReadRoute::Whole);
        None
    }
}

impl LayerRebuilder {
    async fn next(&mut self) -> Result<Option<Bytes>, RelayError> {
        if self.left.is_empty() {
            // A body that is read to its end leaves its connection for the next request.
            self.response.next().await?;
            return Ok(None);
        }
        let head = self.take(SegmentHeader::SIZE).await?;
        let header = match head.first_chunk().map(SegmentHeader::parse) {
            // The relay ends a response when its next segment is late.
            None if self.has_rebuilt => return Ok(None),
            Some(Ok(header)) if header.range().contains(&self.left.start) => header,
            Some(Err(error)) => return Ok(self.read.give_up_patch(&error)),
            _ => return Ok(self.read.give_up_patch(&"it lacks the requested segment")),
        };
        let body = self.take(header.body_length()).await;
        let download = &self.read.download;
        let body = body.inspect_err(|_| download.state.lock().plan.segment_was_cut())?;
        let (start, on_link) = (header.range().start, head.len() + body.len());
        let bytes = match download
            .site
            .bases
            .rebuild(&mut self.base, header, body)
            .await
        {
            Ok(bytes) => Bytes::from(bytes).slice((self.left.start - start) as usize..),
            Err(error) => return Ok(self.read.give_up_patch(&error)),
        };
        download.state.lock().saved += bytes.len().saturating_sub(on_link) as u64;
        let bytes = self.read.keep_surplus(bytes, &self.left);
        self.left.start += bytes.len() as u64;
        self.has_rebuilt = true;
        Ok(Some(bytes))
    }

    /// Returns fewer bytes at the end of the body.
    async fn take(&mut self, length: usize) -> Result<Bytes, RelayError> {
        while self.received.len() < length
            && let Some(bytes) = self.read.receive(&mut self.response).await?
        {
            self.received.extend_from_slice(&bytes);
        }
        Ok(self
            .received
            .split_to(length.min(self.received.len()))
            .freeze())
    }
}
