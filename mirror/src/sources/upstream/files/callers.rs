//! Reads files with a client's own headers. Redirects are not followed, so that its credentials reach only the host
//! that they are meant for.

use std::ops::Range;

use darner_proto::file::Located;
use http::{HeaderMap, Method};
use tokio::time::timeout;
use url::Url;

use super::{FILE_HEADERS_TIMEOUT, Fault, FileHead, Files, Inner, described, with_headers_timeout};
use crate::sources::upstream::{BlobBody, UpstreamError};

impl Files {
    /// Gets the metadata of the file at `url`, with a client's headers.
    pub async fn head_as(&self, url: &Url, shown: &HeaderMap) -> Result<FileHead, UpstreamError> {
        let head = self.inner().head_as(url, shown).await;
        head.map_err(|fault| self.blamed(url, fault))
    }

    /// Like [`Files::read`], with a client's headers.
    ///
    /// # Errors
    /// As there.
    pub async fn read_as(
        &self,
        located: &Located,
        part: (Range<u64>, u64),
        shown: &HeaderMap,
    ) -> Result<BlobBody, UpstreamError> {
        self.read_by(located, part, Some(shown)).await
    }
}

impl Inner {
    async fn head_as(&self, url: &Url, shown: &HeaderMap) -> Result<FileHead, Fault> {
        let permit = timeout(FILE_HEADERS_TIMEOUT, self.slots.take(false)).await;
        let _permit = permit.unwrap_or(Err(Fault::Full))?;
        let mut answer = with_headers_timeout(self.ask(&Method::HEAD, url, shown)).await?;
        Ok(described(&mut answer))
    }
}
