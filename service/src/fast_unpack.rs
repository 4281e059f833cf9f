//! The protocol between a mirror and `darner fast-unpack`, which unpacks layers for containerd.
//!
//! The mirror connects to that process's Unix socket, and sends one [`UnpackRequest`] on each connection. A message is JSON
//! after its length in four bytes. Either end closes the connection at a message that it does not know, and containerd then
//! unpacks the image itself.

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
    /// A client is waiting for this image config. Closing the connection cancels the work.
    Image { config: String },
    /// The layer of an [`UnpackEvent::Fetch`] follows, up to the end of the connection.
    Layer { id: u64 },
}

/// `layers` counts the snapshots that are committed.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UnpackEvent {
    Fetch {
        id: u64,
        digest: Digest,
    },
    Progress {
        layers: u64,
    },
    /// `reason` says why the other layers are left to containerd.
    Done {
        layers: u64,
        reason: Option<String>,
    },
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
