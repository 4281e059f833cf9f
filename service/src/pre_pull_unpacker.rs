//! The protocol between a mirror and `darner unpacker`, which alone may use the container runtime.
//!
//! The unpacker serves one connection of its Unix socket at a time. It sends a greeting, reads the
//! name of an image, and answers `ok` or an error, each in one line. So a mirror that gives up
//! while it is queued causes no pull.

use std::io;
use std::path::Path;
use std::time::Duration;

use darner_proto::oci::ImageName;
use darner_proto_reports::preheat::MAX_ORDERS;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::time::timeout;

pub const SOCKET: &str = "/run/darner-unpacker/socket";
/// The unpacker ends a pull after this time.
pub const PULL_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// All other orders of the mirror, and one that was cancelled, may be ahead in the queue.
const RESPONSE_TIMEOUT: Duration = PULL_TIMEOUT.saturating_mul(MAX_ORDERS as u32 + 1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_LINE: u64 = 4096;
const GREETING: &str = "darner unpacker 1";
const OK: &str = "ok";

/// Either end of a connection.
#[derive(Debug)]
pub struct UnpackerConnection(BufReader<UnixStream>);

impl From<UnixStream> for UnpackerConnection {
    fn from(stream: UnixStream) -> Self {
        Self(BufReader::new(stream))
    }
}

impl UnpackerConnection {
    /// `None` if this host has no unpacker.
    ///
    /// # Errors
    /// The socket refuses the connection.
    pub async fn connect(socket: &Path) -> io::Result<Option<Self>> {
        match UnixStream::connect(socket).await {
            Ok(stream) => Ok(Some(stream.into())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io::Error::other(format!("{}: {error}", socket.display()))),
        }
    }

    /// Returns when the runtime has the image.
    ///
    /// # Errors
    /// That of the unpacker, or of the connection.
    pub async fn request(mut self, image: &ImageName) -> io::Result<()> {
        if self.read(RESPONSE_TIMEOUT).await? != GREETING {
            return Err(io::Error::other(
                "the unpacker is of another version: restart it",
            ));
        }
        self.write(&image.to_string()).await?;
        match self.read(RESPONSE_TIMEOUT).await?.as_str() {
            OK => Ok(()),
            error => Err(io::Error::other(error)),
        }
    }

    /// Answers one request with the result of `pull`.
    ///
    /// # Errors
    /// The connection fails.
    pub async fn serve(
        mut self,
        pull: impl AsyncFnOnce(ImageName) -> Result<(), String>,
    ) -> io::Result<()> {
        self.write(GREETING).await?;
        let pulled = match self.read(REQUEST_TIMEOUT).await?.parse::<ImageName>() {
            Ok(image) => pull(image).await,
            Err(invalid) => Err(invalid.to_string()),
        };
        self.write(pulled.err().as_deref().unwrap_or(OK)).await
    }

    async fn read(&mut self, limit: Duration) -> io::Result<String> {
        let mut line = String::new();
        timeout(limit, (&mut self.0).take(MAX_LINE).read_line(&mut line)).await??;
        match line.pop() {
            Some('\n') => Ok(line),
            _ => Err(io::Error::other(
                "the connection between mirror and unpacker broke off",
            )),
        }
    }

    async fn write(&mut self, line: &str) -> io::Result<()> {
        self.0.write_all(format!("{line}\n").as_bytes()).await
    }
}
