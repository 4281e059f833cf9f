//! The protocol between a mirror and `darner fast-unpack`, which unpacks layers for containerd.
//!
//! The mirror connects to that process's Unix socket, and sends one [`UnpackRequest`] on each
//! connection. A message is JSON after its length in four bytes. Either end closes the connection
//! at a message that it does not know, and containerd then unpacks the image itself. Unknown fields
//! are ignored.

use std::io;
use std::time::Duration;

use darner_proto::digest::Digest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::timeout;

pub const SOCKET: &str = "/run/darner-fast-unpack/socket";
/// The interval of [`UnpackEvent::Progress`].
pub const HEARTBEAT: Duration = Duration::from_millis(250);
/// An end that neither sends nor reads a message for so long counts as stuck.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest time for one image.
pub const MAX_DURATION: Duration = Duration::from_secs(60 * 60);
/// The largest image config, in bytes.
pub const MAX_CONFIG: usize = 512 << 10;
/// Quoting can double a config.
const MAX_MESSAGE: usize = 2 * MAX_CONFIG + 100;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UnpackRequest {
    /// Asks whether this node can unpack at all. The response is [`UnpackEvent::Done`].
    Check,
    /// Asks only whether the process responds. The response is [`UnpackEvent::Done`].
    Ping,
    /// A client is waiting for this image config. Closing the connection cancels the work.
    Image { config: String },
    /// The layer of an [`UnpackEvent::Fetch`] follows from `offset`, up to the end of the
    /// connection.
    Layer { id: u64, offset: u64 },
}

/// `layers` counts the image's snapshots that the process has committed, also for another pull.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UnpackEvent {
    /// containerd will remove these layers of the image when its pull ends, and keep the others.
    /// Precedes every `Fetch`.
    Discards { layers: Vec<Digest> },
    /// The mirror may begin before `offset`.
    Fetch {
        id: u64,
        digest: Digest,
        offset: u64,
    },
    Progress {
        layers: u64,
        counts: Option<LayerCounts>,
    },
    /// `reason` says why the other layers are left to containerd.
    Done {
        layers: u64,
        counts: Option<LayerCounts>,
        reason: Option<String>,
        obstacle: Option<UnpackObstacle>,
    },
}

/// The layers for which the node had no snapshot. One that the process unpacks for another pull
/// counts only there.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerCounts {
    pub unpacked: u64,
    pub left: u64,
}

/// The kind of reason for which layers are left to containerd.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UnpackObstacle {
    Busy,
    Cancelled,
    Cpu,
    Disk,
    Download,
    /// containerd has not asked the mirror for the config, or the config is too large.
    NoConfig,
    /// The client is not one for which the process unpacks.
    OtherClient,
    /// containerd unpacks the layer for another pull.
    Shared,
    /// The process or containerd is missing or stuck.
    Unavailable,
    /// For [`UnpackRequest::Check`], only what is no fault: another snapshotter or path, SELinux or
    /// a user namespace.
    UnsuitableNode,
    UnusualImage,
    #[serde(other)]
    Other,
}

impl UnpackObstacle {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Busy => "busy",
            Self::Cancelled => "cancelled",
            Self::Cpu => "cpu",
            Self::Disk => "disk",
            Self::Download => "download",
            Self::NoConfig => "no_config",
            Self::OtherClient => "other_client",
            Self::Shared => "shared",
            Self::Unavailable => "unavailable",
            Self::UnsuitableNode => "unsuitable_node",
            Self::UnusualImage => "unusual_image",
            Self::Other => "other",
        }
    }
}

/// What gives the process more CPU time.
pub fn cpu_remedy() -> &'static str {
    if crate::kubernetes::is_in_pod() {
        "set the chart's fastUnpack.resources.requests.cpu to 500m or more, and raise any CPU limit there"
    } else {
        "run systemctl set-property darner-fast-unpack.service CPUWeight=500, and raise any CPUQuota"
    }
}

/// # Errors
/// The other end is gone or stuck.
pub async fn send(connection: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    let frame = [&(json.len() as u32).to_be_bytes(), &json[..]].concat();
    timeout(SILENCE_TIMEOUT, connection.write_all(&frame)).await?
}

/// # Errors
/// The other end is gone or stuck, or the message is invalid.
pub async fn receive<T: DeserializeOwned>(connection: &mut UnixStream) -> io::Result<T> {
    let read = async {
        let length = connection.read_u32().await? as usize;
        if length > MAX_MESSAGE {
            return Err(io::Error::other("the message is too long"));
        }
        let mut json = vec![0; length];
        connection.read_exact(&mut json).await?;
        Ok(serde_json::from_slice(&json)?)
    };
    timeout(SILENCE_TIMEOUT, read).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_newer_versions_are_understood() {
        let new = serde_json::from_str(r#"{"done":{"layers":1,"obstacle":"new","more":1}}"#);
        assert!(matches!(
            new,
            Ok(UnpackEvent::Done {
                obstacle: Some(UnpackObstacle::Other),
                ..
            })
        ));
    }
}
