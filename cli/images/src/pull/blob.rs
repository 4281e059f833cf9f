//! Downloads one blob. The blob is stored in the layout, or only verified.

use bytes::Bytes;
use darner_cli_client::transfer::{
    self, ContentVersion, ExpectedContent, MAX_RETRIES, Received, Recovery, RecoveryStep,
    ResumePoint, TransferFault, TransferResponse, TransferSink, TransferSource,
};

use super::PullError;
use super::client::{PullClient, blob_name};
use super::layout::Layout;
use super::manifests::PullBlob;
use super::progress::{PullEvent, PullObserver};

/// Stores `blob` in the layout, and returns the bytes fetched for it.
pub(super) async fn fetch(
    client: &PullClient,
    layout: &Layout,
    blob: &PullBlob,
    observer: &impl PullObserver,
) -> Result<u64, PullError> {
    if layout.holds(&blob.digest, blob.size).await? {
        observer.on_event(PullEvent::Kept { blob });
        return Ok(0);
    }
    let mut partial = layout.begin(&blob.digest, blob.size).await?;
    let source = BlobSource {
        client,
        blob,
        allows_prefetch: true,
    };
    let fetched = match source.fill(&mut partial, observer).await {
        Err(error @ PullError::DigestMismatch { .. }) => {
            partial.discard().await?;
            return Err(error);
        }
        fetched => fetched?,
    };
    partial.finish().await?;
    observer.on_event(PullEvent::Finished { blob });
    Ok(fetched)
}

/// Verifies `blob` without storing it, and returns the bytes fetched.
pub(super) async fn check(
    client: &PullClient,
    blob: &PullBlob,
    observer: &impl PullObserver,
) -> Result<u64, PullError> {
    let source = BlobSource {
        client,
        blob,
        allows_prefetch: false,
    };
    let mut sink = HashOnlySink(Received::new(source.expected()));
    let fetched = source.fill(&mut sink, observer).await?;
    observer.on_event(PullEvent::Finished { blob });
    Ok(fetched)
}

struct BlobSource<'a> {
    client: &'a PullClient,
    blob: &'a PullBlob,
    /// Whether the mirror may prefetch later layers. It then names its store as their source.
    allows_prefetch: bool,
}

impl BlobSource<'_> {
    fn expected(&self) -> ExpectedContent {
        ExpectedContent::exactly(self.blob.digest, self.blob.size)
    }

    async fn fill(
        mut self,
        sink: &mut impl TransferSink<Error = PullError>,
        observer: &impl PullObserver,
    ) -> Result<u64, PullError> {
        let (blob, expected) = (self.blob, self.expected());
        transfer::complete(&mut self, sink, expected, |event| {
            observer.on_event(PullEvent::Transfer { blob, event });
        })
        .await
    }
}

impl TransferSource for BlobSource<'_> {
    type Error = PullError;

    async fn open(
        &mut self,
        resume: Option<ResumePoint<'_>>,
    ) -> Result<TransferResponse, PullError> {
        let at = resume.map(|resume| resume.at);
        let at = at.or((!self.allows_prefetch).then_some(0));
        Ok(TransferResponse {
            response: self.client.blob(&self.blob.digest, at).await?,
            digest: None,
        })
    }

    fn error(&self, fault: TransferFault) -> PullError {
        let subject = blob_name(&self.blob.digest);
        match fault {
            TransferFault::Interrupted(source) => PullError::Cut { subject, source },
            TransferFault::Size { expected, found } => PullError::SizeMismatch {
                subject,
                expected,
                found,
            },
            TransferFault::Range(range) => PullError::Malformed {
                subject,
                why: format!("its Content-Range {range:?} is not the requested range"),
            },
            TransferFault::Digest { found, .. } => PullError::DigestMismatch {
                subject,
                found: *found,
            },
        }
    }

    fn recover(&mut self, error: &PullError, failures: u32) -> Recovery {
        Recovery {
            step: if error.is_transient() && failures <= MAX_RETRIES {
                RecoveryStep::Retry
            } else {
                RecoveryStep::Fail
            },
            distrusts_bytes: false,
        }
    }
}

/// A sink that hashes and discards.
struct HashOnlySink(Received);

impl TransferSink for HashOnlySink {
    type Error = PullError;

    fn received(&self) -> &Received {
        &self.0
    }

    async fn restart(&mut self, version: ContentVersion) -> Result<(), PullError> {
        self.0.clear(version);
        Ok(())
    }

    async fn write(&mut self, bytes: &Bytes) -> Result<(), PullError> {
        self.0.add(bytes);
        Ok(())
    }
}
