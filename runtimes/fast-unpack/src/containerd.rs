//! A client for the parts of containerd's gRPC API that unpacking needs, in one namespace.

mod leases;
mod messages;
mod writer;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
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

pub(crate) use leases::PullContent;
pub(crate) use messages::ContentInfo;
use messages::{
    CommitRequest, FilesystemList, InfoResponse, MountList, OneText, Plugin, PluginList,
    PrepareRequest, ReadResponse, RuntimeStatus, RuntimeStatusRequest, StatusResponse,
    UpdateRequest,
};
pub(crate) use writer::{ContentWriter, OpenedIngest};

const CONTENT: &str = "containerd.services.content.v1.Content";
const SNAPSHOTS: &str = "containerd.services.snapshots.v1.Snapshots";

pub(crate) type Labels = BTreeMap<String, String>;
pub(crate) type Chunks = BoxStream<'static, Result<Bytes>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Snapshotter {
    Overlayfs,
    Erofs,
}

impl Snapshotter {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Overlayfs => "overlayfs",
            Self::Erofs => "erofs",
        }
    }
}

/// Clones share the connection.
#[derive(Debug, Clone)]
pub(crate) struct ContainerdClient {
    channel: Channel,
    pub(crate) namespace: &'static str,
    pub(crate) snapshotter: Snapshotter,
    /// Protects what this client creates from containerd's garbage collection.
    lease: Option<AsciiMetadataValue>,
}

/// The directories of a snapshot that is not committed yet.
#[derive(Debug)]
pub(crate) struct ActiveSnapshot {
    pub(crate) directory: PathBuf,
    /// The nearest layer first; only with overlayfs.
    pub(crate) lower: Vec<PathBuf>,
}

impl ContainerdClient {
    pub(crate) async fn connect(socket: &Path, namespace: &'static str) -> Result<Self> {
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
            namespace,
            snapshotter: Snapshotter::Overlayfs,
            lease: None,
        })
    }

    /// The bytes that were written under this reference so far; `None` if there is no such ingest.
    pub(crate) async fn ingest_offset(&self, reference: String) -> Result<Option<u64>> {
        let found = self
            .call(CONTENT, "Status", OneText { text: reference })
            .await;
        Ok(unless(Code::NotFound, found)?.map(|it: StatusResponse| it.status.offset))
    }

    pub(crate) async fn label_content(
        &self,
        digest: Digest,
        key: &str,
        value: String,
    ) -> Result<()> {
        let request = UpdateRequest {
            info: ContentInfo {
                digest: digest.to_string(),
                size: 0,
                labels: Labels::from([(key.to_owned(), value)]),
            },
            mask: OneText {
                text: format!("labels.{key}"),
            },
        };
        self.call(CONTENT, "Update", request).await.map_err(failed)
    }

    /// `None` if the namespace has no such blob.
    pub(crate) async fn content_info(&self, digest: String) -> Result<Option<ContentInfo>> {
        let found = self.call(CONTENT, "Info", OneText { text: digest }).await;
        Ok(unless(Code::NotFound, found)?.map(|it: InfoResponse| it.info))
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

    pub(crate) async fn has_snapshot(&self, key: String) -> Result<bool> {
        let request = PrepareRequest {
            snapshotter: self.snapshotter.name().to_owned(),
            key,
            ..PrepareRequest::default()
        };
        Ok(unless::<()>(Code::NotFound, self.call(SNAPSHOTS, "Stat", request).await)?.is_some())
    }

    /// `None` if the snapshot that `labels` name as the goal exists already.
    pub(crate) async fn prepare_snapshot(
        &self,
        key: String,
        parent: Option<Digest>,
        labels: Labels,
    ) -> Result<Option<ActiveSnapshot>> {
        let request = PrepareRequest {
            snapshotter: self.snapshotter.name().to_owned(),
            key,
            parent: parent.map(|it| it.to_string()).unwrap_or_default(),
            labels,
        };
        unless(
            Code::AlreadyExists,
            self.call(SNAPSHOTS, "Prepare", request).await,
        )?
        .map(ActiveSnapshot::of)
        .transpose()
    }

    /// A snapshot that was prepared without its `parent` needs [`Self::can_rebase`]. Returns false
    /// if `chain_id` exists already.
    pub(crate) async fn commit_snapshot(
        &self,
        key: String,
        (chain_id, parent): (Digest, Option<Digest>),
        labels: Labels,
    ) -> Result<bool> {
        let request = CommitRequest {
            snapshotter: self.snapshotter.name().to_owned(),
            name: chain_id.to_string(),
            key,
            labels,
            parent: parent.map(|it| it.to_string()).unwrap_or_default(),
        };
        let committed = self.call(SNAPSHOTS, "Commit", request).await;
        Ok(unless::<()>(Code::AlreadyExists, committed)?.is_some())
    }

    /// Whether the snapshotter accepts a snapshot's parent at its commit.
    pub(crate) async fn can_rebase(&self) -> Result<bool> {
        let plugin = self.plugin("snapshotter", self.snapshotter.name()).await?;
        Ok(plugin.is_some_and(|it| it.capabilities.iter().any(|it| it == "rebase")))
    }

    pub(crate) async fn version(&self) -> Result<String> {
        let found = self
            .call("containerd.services.version.v1.Version", "Version", ())
            .await;
        found.map(|it: OneText| it.text).map_err(failed)
    }

    pub(crate) async fn snapshotter_root(&self) -> Result<PathBuf> {
        let name = self.snapshotter.name();
        let root = self.exported("snapshotter", name, "root").await?;
        Ok(root
            .with_context(|| format!("containerd has no snapshotter {name}"))?
            .into())
    }

    /// Fails if containerd would ignore a blob that it finds there.
    pub(crate) async fn shared_content_root(&self) -> Result<PathBuf> {
        let (root, policy) = tokio::try_join!(
            self.exported("content", "content", "root"),
            self.exported("metadata", "bolt", "policy")
        )?;
        ensure!(
            policy.as_deref() == Some("shared"),
            "containerd's content_sharing_policy is not shared"
        );
        Ok(root
            .context("containerd names no content directory")?
            .into())
    }

    /// A value that one of containerd's plugins publishes.
    async fn exported(&self, kind: &str, id: &str, key: &str) -> Result<Option<String>> {
        let plugin = self.plugin(kind, id).await?;
        Ok(plugin.and_then(|mut it| it.exports.remove(key)))
    }

    async fn plugin(&self, kind: &str, id: &str) -> Result<Option<Plugin>> {
        let text = format!("type==io.containerd.{kind}.v1,id=={id}");
        let found: PluginList = self
            .call(
                "containerd.services.introspection.v1.Introspection",
                "Plugins",
                OneText { text },
            )
            .await
            .map_err(failed)?;
        Ok(found.plugins.into_iter().next())
    }

    /// The running CRI plugin's config as JSON. From containerd 2.0 it lacks the settings for
    /// images.
    pub(crate) async fn cri_config(&self) -> Result<String> {
        let status = self
            .call(
                "runtime.v1.RuntimeService",
                "Status",
                RuntimeStatusRequest { verbose: true },
            )
            .await;
        let status: Option<RuntimeStatus> = unless(Code::Unimplemented, status)?;
        status.and_then(|mut it| it.info.remove("config")).context(
            "containerd's CRI plugin is not running, which only Kubernetes and crictl need",
        )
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
            AsciiMetadataValue::from_static(self.namespace),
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
        // With erofs, the mounts of the lower layers come first, and the last one's kind has
        // prefixes.
        let mount = list.mounts.last().context("the snapshot has no mount")?;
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
            ("overlay" | "format/mkdir/overlay", Some(upper), Some(lower), None)
                if upper.starts_with('/') =>
            {
                Ok(Self {
                    directory: upper.into(),
                    lower: lower.split(':').map(PathBuf::from).collect(),
                })
            }
            _ => bail!("the snapshot has an unusual mount"),
        }
    }
}

fn only<T>(request: T) -> mpsc::Receiver<T> {
    let (sender, receiver) = mpsc::channel(1);
    // A new channel has room.
    let _ = sender.try_send(request);
    receiver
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
