//! Reads files with a client's own headers. Redirects are not followed, so that its credentials
//! reach only the host that they are meant for.

use std::ops::Range;

use darner_proto::file::FileLocation;
use http::{HeaderMap, Method};
use tokio::time::timeout;
use url::Url;

use super::{
    FILE_HEADERS_TIMEOUT, FileHead, Files, RoutedFileClients, UpstreamFault, described,
    with_headers_timeout,
};
use crate::{BlobBody, UpstreamError};

impl Files {
    /// Gets the metadata of the file at `url`, with a client's headers.
    pub async fn head_as(
        &self,
        url: &Url,
        credential: &HeaderMap,
    ) -> Result<FileHead, UpstreamError> {
        let head = self.inner().head_as(url, credential).await;
        head.map_err(|fault| self.count_error(url, fault))
    }

    /// Like [`Files::read`], with a client's headers.
    ///
    /// # Errors
    /// As there.
    pub async fn read_as(
        &self,
        located: &FileLocation,
        part: (Range<u64>, u64),
        credential: &HeaderMap,
    ) -> Result<BlobBody, UpstreamError> {
        self.read_by(located, part, Some(credential)).await
    }
}

impl RoutedFileClients {
    async fn head_as(&self, url: &Url, credential: &HeaderMap) -> Result<FileHead, UpstreamFault> {
        let permit = timeout(FILE_HEADERS_TIMEOUT, self.slots.take(None)).await;
        let _permit = permit.unwrap_or(Err(UpstreamFault::Full))?;
        let mut answer =
            with_headers_timeout(self.ask(&Method::HEAD, url, credential, false)).await?;
        Ok(described(&mut answer))
    }
}
