//! A client for the parts of containerd's gRPC API that unpacking needs, in the namespace of Kubernetes.

mod messages;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use darner_proto::digest::Digest;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

use messages::{
    CommitRequest, ContentInfo, ContentList, DeleteLeaseRequest, FilesystemList, Lease, LeaseList,
    MountList, OneText, PrepareRequest, ReadResponse, RuntimeStatus, RuntimeStatusRequest,
    WriteAction, WriteRequest,
};

pub(crate) const SNAPSHOTTER: &str = "overlayfs";
const CONTENT: &str = "containerd.services.content.v1.Content";
const LEASES: &str = "containerd.services.leases.v1.Leases";
const SNAPSHOTS: &str = "containerd.services.snapshots.v1.Snapshots";
/// Chunks that may be on their way into the content store.
const MAX_UNCONFIRMED_WRITES: usize = 3;

pub(crate) type Labels = BTreeMap<String, String>;
pub(crate) type Chunks = BoxStream<'static, Result<Bytes>>;

/// Clones share the connection.
#[derive(Debug, Clone)]
pub(crate) struct ContainerdClient {
    channel: Channel,
    /// Protects what this client creates from containerd's garbage collection.
    lease: Option<AsciiMetadataValue>,
}

/// The directories of a snapshot that is not committed yet.
#[derive(Debug)]
pub(crate) struct ActiveSnapshot {
    pub(crate) directory: PathBuf,
    /// The nearest layer first.
    pub(crate) lower: Vec<PathBuf>,
}

/// A blob on its way into the content store.
#[derive(Debug)]
pub(crate) struct ContentWriter {
    requests: mpsc::Sender<WriteRequest>,
    responses: Streaming<()>,
    offset: u64,
    unconfirmed: usize,
}

impl ContainerdClient {
    pub(crate) async fn connect(socket: &Path) -> Result<Self> {
        let channel = Endpoint::from_shared(format!("unix:{}", socket.display()))?
            .connect()
            .await;
        let cause = |error| {
            anyhow!(
                "cannot connect to {}: {}",
                socket.display(),
                anyhow::Error::new(error).root_cause()
            )
        };
        Ok(Self {
            channel: channel.map_err(cause)?,
            lease: None,
        })
    }

    /// Returns a client that works under a new lease.
    pub(crate) async fn create_lease(&self, id: String, lifetime: Duration) -> Result<Self> {
        let end = humantime::format_rfc3339_seconds(SystemTime::now() + lifetime);
        let labels = Labels::from([("containerd.io/gc.expire".to_owned(), end.to_string())]);
        let lease = Some(id.parse()?);
        () = self
            .call(LEASES, "Create", Lease { id, labels })
            .await
            .map_err(failed)?;
        Ok(Self {
            lease,
            ..self.clone()
        })
    }

    /// Deletes the chosen leases, and all that only they have kept.
    pub(crate) async fn delete_leases(&self, is_chosen: impl Fn(&str) -> bool) -> Result<()> {
        let all: LeaseList = self.call(LEASES, "List", ()).await.map_err(failed)?;
        for Lease { id, .. } in all.leases.into_iter().filter(|lease| is_chosen(&lease.id)) {
            unless::<()>(
                Code::NotFound,
                self.call(LEASES, "Delete", DeleteLeaseRequest { id, sync: true })
                    .await,
            )?;
        }
        Ok(())
    }

    pub(crate) async fn has_ingest(&self, reference: String) -> Result<bool> {
        Ok(unless::<()>(
            Code::NotFound,
            self.call(CONTENT, "Status", OneText { text: reference })
                .await,
        )?
        .is_some())
    }

    /// `None` if the content store lacks the blob.
    pub(crate) async fn content_labels(&self, digest: Digest) -> Result<Option<Labels>> {
        let found: Option<ContentList> = unless(
            Code::NotFound,
            self.call(
                CONTENT,
                "Info",
                OneText {
                    text: digest.to_string(),
                },
            )
            .await,
        )?;
        Ok(found.and_then(|mut it| it.items.pop()).map(|it| it.labels))
    }

    pub(crate) async fn list_content(&self, filter: String) -> Result<Vec<ContentInfo>> {
        let pages = self
            .open(CONTENT, "List", only(OneText { text: filter }))
            .await
            .map_err(failed)?;
        pages
            .map_ok(|page: ContentList| page.items)
            .try_concat()
            .await
            .map_err(failed)
    }

    pub(crate) async fn read_content(&self, digest: Digest) -> Result<Chunks> {
        let parts = self
            .open(
                CONTENT,
                "Read",
                only(OneText {
                    text: digest.to_string(),
                }),
            )
            .await
            .map_err(failed)?;
        Ok(parts
            .map_ok(|part: ReadResponse| part.data)
            .map_err(failed)
            .boxed())
    }

    /// Returns when containerd has created the file; `None` if it has the blob already.
    pub(crate) async fn write_content(
        &self,
        reference: String,
        digest: Digest,
        size: u64,
    ) -> Result<Option<ContentWriter>> {
        let (requests, queue) = mpsc::channel(MAX_UNCONFIRMED_WRITES);
        requests.try_send(WriteRequest {
            reference,
            total: size,
            expected: digest.to_string(),
            ..WriteRequest::default()
        })?;
        let responses = unless(
            Code::AlreadyExists,
            self.open(CONTENT, "Write", queue).await,
        )?;
        Ok(responses.map(|responses| ContentWriter {
            requests,
            responses,
            offset: 0,
            unconfirmed: 1,
        }))
    }

    pub(crate) async fn has_snapshot(&self, key: String) -> Result<bool> {
        let request = PrepareRequest {
            snapshotter: SNAPSHOTTER.to_owned(),
            key,
            ..PrepareRequest::default()
        };
        Ok(unless::<()>(Code::NotFound, self.call(SNAPSHOTS, "Stat", request).await)?.is_some())
    }

    /// `None` if the snapshot `chain_id` exists already. It is then added to the lease.
    pub(crate) async fn prepare_snapshot(
        &self,
        key: String,
        parent: Option<Digest>,
        chain_id: Option<Digest>,
    ) -> Result<Option<ActiveSnapshot>> {
        let request = PrepareRequest {
            snapshotter: SNAPSHOTTER.to_owned(),
            key,
            parent: parent.map(|it| it.to_string()).unwrap_or_default(),
            labels: chain_id.map(snapshot_labels).unwrap_or_default(),
        };
        unless(
            Code::AlreadyExists,
            self.call(SNAPSHOTS, "Prepare", request).await,
        )?
        .map(ActiveSnapshot::of)
        .transpose()
    }

    pub(crate) async fn commit_snapshot(&self, key: String, chain_id: Digest) -> Result<()> {
        let request = CommitRequest {
            snapshotter: SNAPSHOTTER.to_owned(),
            name: chain_id.to_string(),
            key,
            labels: snapshot_labels(chain_id),
        };
        unless::<()>(
            Code::AlreadyExists,
            self.call(SNAPSHOTS, "Commit", request).await,
        )
        .map(drop)
    }

    /// The running CRI plugin's config as JSON. From containerd 2.0 it lacks the settings for images.
    pub(crate) async fn cri_config(&self) -> Result<String> {
        let status = self
            .call(
                "runtime.v1.RuntimeService",
                "Status",
                RuntimeStatusRequest { verbose: true },
            )
            .await;
        let status: Option<RuntimeStatus> = unless(Code::Unimplemented, status)?;
        status
            .and_then(|mut it| it.info.remove("config"))
            .context("containerd's CRI plugin is not running")
    }

    /// The directory of the CRI's default snapshotter.
    pub(crate) async fn image_filesystem(&self) -> Result<PathBuf> {
        let found: FilesystemList = self
            .call("runtime.v1.ImageService", "ImageFsInfo", ())
            .await
            .map_err(failed)?;
        let first = found.items.into_iter().next().and_then(|it| it.mount_point);
        Ok(first
            .context("containerd names no file system for images")?
            .text
            .into())
    }

    async fn call<R: Message + Default + 'static>(
        &self,
        service: &str,
        method: &str,
        request: impl Message + 'static,
    ) -> Result<R, Status> {
        let mut responses: Vec<R> = self
            .open(service, method, only(request))
            .await?
            .try_collect()
            .await?;
        responses
            .pop()
            .ok_or_else(|| Status::internal("the response is empty"))
    }

    /// On the wire, every kind of gRPC call is a stream in each direction.
    async fn open<R: Message + Default + 'static>(
        &self,
        service: &str,
        method: &str,
        requests: mpsc::Receiver<impl Message + 'static>,
    ) -> Result<Streaming<R>, Status> {
        let mut request = Request::new(ReceiverStream::new(requests));
        request.metadata_mut().insert(
            "containerd-namespace",
            AsciiMetadataValue::from_static("k8s.io"),
        );
        if let Some(lease) = &self.lease {
            request
                .metadata_mut()
                .insert("containerd-lease", lease.clone());
        }
        let path = PathAndQuery::try_from(format!("/{service}/{method}"))
            .map_err(|error| Status::from_error(error.into()))?;
        let mut client = Grpc::new(self.channel.clone());
        client
            .ready()
            .await
            .map_err(|error| Status::from_error(error.into()))?;
        Ok(client
            .streaming(request, path, ProstCodec::default())
            .await?
            .into_inner())
    }
}

impl ActiveSnapshot {
    fn of(list: MountList) -> Result<Self> {
        let [mount] = &list.mounts[..] else {
            bail!("the snapshot has several mounts, or none");
        };
        let option = |name: &str| mount.options.iter().find_map(|it| it.strip_prefix(name));
        match (
            mount.kind.as_str(),
            option("upperdir="),
            option("lowerdir="),
            option("userxattr"),
        ) {
            ("bind", ..) => Ok(Self {
                directory: mount.source.clone().into(),
                lower: Vec::new(),
            }),
            ("overlay", Some(upper), Some(lower), None) => Ok(Self {
                directory: upper.into(),
                lower: lower.split(':').map(PathBuf::from).collect(),
            }),
            _ => bail!("the snapshot has an unusual mount"),
        }
    }
}

impl ContentWriter {
    pub(crate) async fn write(&mut self, data: Bytes) -> Result<()> {
        let request = WriteRequest {
            action: WriteAction::Write.into(),
            data,
            ..WriteRequest::default()
        };
        self.send(request, MAX_UNCONFIRMED_WRITES)
            .await
            .map_err(failed)
    }

    /// containerd checks the size and the digest, and syncs the file.
    pub(crate) async fn commit(mut self, labels: Labels) -> Result<()> {
        let request = WriteRequest {
            action: WriteAction::Commit.into(),
            labels,
            ..WriteRequest::default()
        };
        unless(Code::AlreadyExists, self.send(request, 0).await).map(drop)
    }

    async fn send(
        &mut self,
        mut request: WriteRequest,
        max_unconfirmed: usize,
    ) -> Result<(), Status> {
        request.offset = self.offset;
        self.offset += request.data.len() as u64;
        self.unconfirmed += 1;
        // If the call has ended, the responses say why.
        let _ = self.requests.send(request).await;
        while self.unconfirmed > max_unconfirmed {
            self.responses
                .message()
                .await?
                .ok_or_else(|| Status::internal("the write has ended early"))?;
            self.unconfirmed -= 1;
        }
        Ok(())
    }
}

fn only<T>(request: T) -> mpsc::Receiver<T> {
    let (sender, receiver) = mpsc::channel(1);
    // A new channel has room.
    let _ = sender.try_send(request);
    receiver
}

fn snapshot_labels(chain_id: Digest) -> Labels {
    Labels::from([(
        "containerd.io/snapshot.ref".to_owned(),
        chain_id.to_string(),
    )])
}

/// `None` for the one status that the caller expects.
fn unless<T>(expected: Code, result: Result<T, Status>) -> Result<Option<T>> {
    match result {
        Err(status) if status.code() == expected => Ok(None),
        result => result.map(Some).map_err(failed),
    }
}

fn failed(status: Status) -> anyhow::Error {
    anyhow!("a call to containerd has failed: {}", status.message())
}
