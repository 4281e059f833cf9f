//! The parts between the ranges of a multipart response (RFC 9110, section 14.6). The ranges
//! themselves are streamed.
//!
//! Each range gets its own part unless they overlap, as Podman's partial pulls of zstd:chunked
//! layers need.

use std::ops::Range;

use axum::body::{Body, Bytes};
use darner_proto::digest::Digest;
use futures_util::{TryStreamExt as _, stream};

/// The specification allows 70 characters (RFC 2046, section 5.1.1).
const MAX_BOUNDARY: usize = 64;

/// The header of each part with the length of its content; the last entry is the end mark.
#[derive(Debug)]
pub(super) struct Multipart {
    boundary: String,
    parts: Vec<(Bytes, u64)>,
}

impl Multipart {
    pub(super) fn new(digest: &Digest, size: u64, ranges: &[Range<u64>]) -> Self {
        // No content contains its own digest.
        let mut boundary = digest.hex();
        boundary.truncate(MAX_BOUNDARY);
        let head = |range: &Range<u64>| {
            let (first, last) = (range.start, range.end - 1);
            let head = format!(
                "\r\n--{boundary}\r\nContent-Type: application/octet-stream\r\n\
                 Content-Range: bytes {first}-{last}/{size}\r\n\r\n"
            );
            (head.into(), range.end - range.start)
        };
        let mut parts: Vec<_> = ranges.iter().map(head).collect();
        parts.push((format!("\r\n--{boundary}--\r\n").into(), 0));
        Self { boundary, parts }
    }

    pub(super) fn content_type(&self) -> String {
        format!("multipart/byteranges; boundary={}", self.boundary)
    }

    pub(super) fn length(&self) -> u64 {
        let parts = self.parts.iter();
        parts.map(|(head, length)| head.len() as u64 + length).sum()
    }

    /// Inserts the headers into `content`, which has the bytes of all ranges in order. If it ends
    /// early, so does the result, and the server closes the connection because the length does not
    /// match.
    pub(super) fn body(self, content: Body) -> Body {
        let state = (
            content.into_data_stream(),
            Bytes::new(),
            self.parts.into_iter(),
            0,
        );
        Body::from_stream(stream::try_unfold(
            state,
            |(mut content, mut chunk, mut parts, left)| async move {
                if left == 0 {
                    let next = parts.next();
                    return Ok::<_, axum::Error>(
                        next.map(|(head, length)| (head, (content, chunk, parts, length))),
                    );
                }
                while chunk.is_empty() {
                    let Some(next) = content.try_next().await? else {
                        return Ok(None);
                    };
                    chunk = next;
                }
                let length = chunk.len().min(usize::try_from(left).unwrap_or(usize::MAX));
                let bytes = chunk.split_to(length);
                Ok(Some((bytes, (content, chunk, parts, left - length as u64))))
            },
        ))
    }
}
