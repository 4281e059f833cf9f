//! Writes a blob into containerd's content store.
//!
//! An unfinished blob is an *ingest*. It has one writer at a time, and stays as long as a lease
//! holds it, so the next writer with the same reference continues where the last one has stopped.

use anyhow::{Result, anyhow};
use bytes::Bytes;
use darner_proto::digest::Digest;
use tokio::sync::mpsc;
use tonic::{Code, Status, Streaming};

use super::messages::{OneText, WriteAction, WriteRequest, WriteStatus};
use super::{CONTENT, ContainerdClient, Labels, failed, unless};

/// Chunks that may be on their way into the content store.
const MAX_UNCONFIRMED_WRITES: usize = 3;

#[derive(Debug)]
pub(crate) enum OpenedIngest {
    Writer(Box<ContentWriter>),
    /// Another writer has the reference.
    Locked,
    /// The content store has the blob, which now belongs to the client's lease too.
    Complete,
}

#[derive(Debug)]
pub(crate) struct ContentWriter {
    containerd: ContainerdClient,
    reference: String,
    requests: mpsc::Sender<WriteRequest>,
    responses: Streaming<WriteStatus>,
    offset: u64,
    unconfirmed: usize,
}

impl ContainerdClient {
    /// Returns when containerd has created the file, or has hashed what it contains.
    pub(crate) async fn open_ingest(
        &self,
        reference: String,
        digest: Digest,
        size: u64,
    ) -> Result<OpenedIngest> {
        let (requests, queue) = mpsc::channel(MAX_UNCONFIRMED_WRITES);
        requests.try_send(WriteRequest {
            reference: reference.clone(),
            total: size,
            expected: digest.to_string(),
            ..WriteRequest::default()
        })?;
        let opened = async {
            let mut responses = self.open(CONTENT, "Write", queue).await?;
            Ok::<_, Status>((next_status(&mut responses).await?, responses))
        };
        match opened.await {
            Ok((WriteStatus { offset }, responses)) => {
                Ok(OpenedIngest::Writer(Box::new(ContentWriter {
                    containerd: self.clone(),
                    reference,
                    requests,
                    responses,
                    offset,
                    unconfirmed: 0,
                })))
            }
            Err(status) if status.code() == Code::AlreadyExists => Ok(OpenedIngest::Complete),
            // A broken connection has the same code.
            Err(status)
                if status.code() == Code::Unavailable && status.message().contains(" locked ") =>
            {
                Ok(OpenedIngest::Locked)
            }
            Err(status) => Err(failed(status)),
        }
    }
}

impl ContentWriter {
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    pub(crate) async fn write(&mut self, data: Bytes) -> Result<()> {
        self.send(WriteAction::Write, data, Labels::new()).await;
        self.confirm(MAX_UNCONFIRMED_WRITES).await.map_err(failed)
    }

    /// Opens a further writer for the same reference.
    pub(crate) fn open_again(
        &self,
        digest: Digest,
        size: u64,
    ) -> impl Future<Output = Result<OpenedIngest>> {
        self.containerd
            .open_ingest(self.reference.clone(), digest, size)
    }

    /// Proves that this writer has had the ingest's lock all the time.
    pub(crate) async fn check_open(&mut self) -> Result<()> {
        self.send(WriteAction::Stat, Bytes::new(), Labels::new())
            .await;
        self.confirm(0).await.map_err(failed)
    }

    /// For a writer that has nothing on its way: returns when it has lost the lock. Safe to cancel.
    pub(crate) async fn ended(&mut self) -> anyhow::Error {
        match next_status(&mut self.responses).await {
            Ok(_) => anyhow!("containerd has sent a response without a request"),
            Err(status) => failed(status),
        }
    }

    /// containerd checks the size and the digest of the bytes that it has got, and syncs the file.
    /// Wrong bytes are discarded. Returns false if another writer has committed the blob first,
    /// which then lacks the labels.
    pub(crate) async fn commit(&mut self, labels: Labels) -> Result<bool> {
        self.send(WriteAction::Commit, Bytes::new(), labels).await;
        let committed = self.confirm(0).await;
        if committed
            .as_ref()
            .is_err_and(|it| it.code() == Code::FailedPrecondition)
        {
            self.discard().await?;
        }
        Ok(unless(Code::AlreadyExists, committed)?.is_some())
    }

    /// Unlocks the ingest. containerd would log an error if the call were merely dropped.
    pub(crate) async fn close(mut self) -> Result<()> {
        drop(self.requests);
        while self.responses.message().await.map_err(failed)?.is_some() {}
        Ok(())
    }

    /// Removes the ingest, since a pull that continued it would fail.
    pub(crate) async fn discard(&mut self) -> Result<()> {
        let request = OneText {
            text: self.reference.clone(),
        };
        unless::<()>(
            Code::NotFound,
            self.containerd.call(CONTENT, "Abort", request).await,
        )
        .map(drop)
    }

    async fn send(&mut self, action: WriteAction, data: Bytes, labels: Labels) {
        let offset = self.offset;
        self.offset += data.len() as u64;
        self.unconfirmed += 1;
        let request = WriteRequest {
            action: action.into(),
            offset,
            data,
            labels,
            ..WriteRequest::default()
        };
        // If the call has ended, the responses say why.
        let _ = self.requests.send(request).await;
    }

    async fn confirm(&mut self, max_unconfirmed: usize) -> Result<(), Status> {
        while self.unconfirmed > max_unconfirmed {
            next_status(&mut self.responses).await?;
            self.unconfirmed -= 1;
        }
        Ok(())
    }
}

async fn next_status(responses: &mut Streaming<WriteStatus>) -> Result<WriteStatus, Status> {
    let status = responses.message().await?;
    status.ok_or_else(|| Status::internal("the write has ended early"))
}
