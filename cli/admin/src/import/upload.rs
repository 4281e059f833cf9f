//! Sends the content of a bundle to a mirror, which finds nodes with room for it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use bytes::Bytes;
use darner_cli_client::transfer::TransferEvent;
use darner_cli_client::transfer::progress::Progress;
use darner_cli_images::import::files::LayoutFile;
use darner_cli_images::import::layout::Bundle;
use darner_cli_images::import::{BundleError, LayoutError};
use darner_proto::digest::Digest;
use darner_proto_reports::imports::holders::{UPLOAD_LEASE, UploadId};
use darner_proto_reports::imports::{ImportedImage, LackingContents, UPLOADS_PATH};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use reqwest::header::CONTENT_LENGTH;
use reqwest::{Method, RequestBuilder, StatusCode};
use serde_json::json;

use crate::client::ClientError;
use crate::mirror_client::MirrorClient;

/// Small enough to stay in the CPU's cache until it is sent.
const CHUNK: usize = 256 << 10;
const MAX_SMALL: u64 = 1 << 20;
/// Small blobs that are sent at the same time. Larger ones go one by one, which suits a spinning
/// disk.
const MAX_CONCURRENT: usize = 8;
/// A node may stop or fill up during an upload. Each attempt sends only what is lacking then.
const ATTEMPTS: usize = 3;

pub(super) struct ImportUpload<'a> {
    mirror: &'a MirrorClient,
    id: UploadId,
    replace: bool,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum UploadFailure {
    #[error(transparent)]
    Bundle(#[from] BundleError),
    #[error(
        "the bundle lacks {0}, which the cluster does not hold either; import the earlier bundle first, or bring a whole one"
    )]
    Missing(String),
    #[error(transparent)]
    Mirror(#[from] ClientError),
}

impl From<UploadFailure> for ClientError {
    fn from(failure: UploadFailure) -> Self {
        let why = match failure {
            UploadFailure::Mirror(Self::Refused { status, detail })
                if status != StatusCode::FORBIDDEN =>
            {
                detail
            }
            UploadFailure::Mirror(error) => return error,
            failure => failure.to_string(),
        };
        Self::Failed(format!("{why}. Nothing was imported"))
    }
}

impl<'a> ImportUpload<'a> {
    pub(super) fn new(mirror: &'a MirrorClient, replace: bool) -> Self {
        let id = RandomState::new().hash_one(std::process::id());
        Self {
            mirror,
            id,
            replace,
        }
    }

    /// Has the nodes protect the content until this is dropped.
    pub(super) async fn renew(&self) -> Infallible {
        loop {
            tokio::time::sleep(UPLOAD_LEASE / 4).await;
            // Content that a failure costs is missed by the last check.
            let _ = self.lacking(&[]).await;
        }
    }

    pub(super) async fn end(&self) {
        // The lease also expires by itself.
        let _ = self
            .mirror
            .send(self.request(Method::DELETE).timeout(UPLOAD_LEASE))
            .await;
    }

    /// Skips what the cluster holds, so a repeated import goes on where it was interrupted.
    pub(super) async fn send(
        &self,
        bundle: &Bundle,
        images: &[ImportedImage],
        mut lacking: Vec<(Digest, u64)>,
    ) -> Result<(), UploadFailure> {
        let mut failure = ClientError::Failed(
            "the mirror has evicted parts again: its store is too small for these images. Raise [store] capacity, or import fewer at a time".to_owned(),
        );
        for _ in 0..ATTEMPTS {
            match self.send_blobs(bundle, lacking).await {
                Err(UploadFailure::Mirror(error)) => failure = error,
                sent => sent?,
            }
            lacking = self.lacking(images).await?;
            if lacking.is_empty() {
                return Ok(());
            }
        }
        Err(failure.into())
    }

    fn request(&self, method: Method) -> RequestBuilder {
        self.mirror
            .request(method, UPLOADS_PATH)
            .query(&json!({ "id": self.id }))
    }

    /// Digests with their sizes, in the order in which to send them.
    pub(super) async fn lacking(
        &self,
        images: &[ImportedImage],
    ) -> Result<Vec<(Digest, u64)>, ClientError> {
        let contents = images.iter().flat_map(|image| &image.contents);
        let sizes: BTreeMap<_, _> = contents.map(|it| (it.digest, it.size)).collect();
        let request = self
            .request(Method::POST)
            .query(&json!({ "replace": self.replace }))
            .json(&BTreeMap::from([("images", images)]));
        let LackingContents { lacking } = self.mirror.json(request).await?;
        Ok(lacking
            .into_iter()
            .filter_map(|it| Some((it, *sizes.get(&it)?)))
            .collect())
    }

    async fn send_blobs(
        &self,
        bundle: &Bundle,
        blobs: Vec<(Digest, u64)>,
    ) -> Result<(), UploadFailure> {
        let progress = Arc::new(Progress::new());
        progress.plan(
            "blobs",
            blobs.len(),
            Some(blobs.iter().map(|it| it.1).sum()),
        );
        let (large, small): (Vec<_>, Vec<_>) =
            blobs.into_iter().partition(|(_, size)| *size > MAX_SMALL);
        for (blobs, at_a_time) in [(large, 1), (small, MAX_CONCURRENT)] {
            let sends =
                stream::iter(blobs).map(|(digest, _)| self.send_blob(bundle, digest, &progress));
            sends
                .buffer_unordered(at_a_time)
                .try_collect::<()>()
                .await?;
        }
        if let Some(line) = progress.finish_total() {
            progress.say(format_args!("{line}"));
        }
        Ok(())
    }

    async fn send_blob(
        &self,
        bundle: &Bundle,
        digest: Digest,
        progress: &Arc<Progress>,
    ) -> Result<(), UploadFailure> {
        let (file, path) = bundle
            .blob(&digest)?
            .ok_or_else(|| UploadFailure::Missing(digest.to_string()))?;
        let request = self
            .request(Method::PUT)
            .query(&json!({ "digest": digest }));
        match send_file(self.mirror, request, &digest, file, progress).await {
            Err(ClientError::Refused {
                status: StatusCode::BAD_REQUEST,
                ..
            }) => Err(LayoutError::WrongDigest(digest.to_string()).at(path).into()),
            sent => Ok(sent?),
        }
    }
}

async fn send_file(
    mirror: &MirrorClient,
    request: RequestBuilder,
    digest: &Digest,
    file: LayoutFile,
    progress: &Arc<Progress>,
) -> Result<(), ClientError> {
    let (size, name) = (file.size, digest.hex()[..12].to_owned());
    let opened = TransferEvent::Opened {
        at: 0,
        size: Some(size),
        source: None,
    };
    progress.on_event(&name, opened);
    // The kernel reads ahead and buffers the socket, so a second thread for reading would gain
    // nothing.
    let offsets = stream::iter((0..size).step_by(CHUNK));
    let chunks = offsets.map(move |offset| file.read_at(offset, CHUNK).map(Bytes::from));
    let (counter, row) = (progress.clone(), name.clone());
    let chunks = chunks.inspect_ok(move |chunk| {
        counter.on_event(&row, TransferEvent::Received(chunk.len() as u64))
    });
    let request = request
        .header(CONTENT_LENGTH, size)
        .body(reqwest::Body::wrap_stream(chunks));
    let sent = mirror.send(request).await;
    let line = progress.finish(&name);
    sent.map(|_| progress.log(format_args!("{line}")))
}
