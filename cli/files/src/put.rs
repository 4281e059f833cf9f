//! `darner put`: a file into the cluster, by way of the mirror of this host.
//!
//! In a cluster with seeds, only seeds take the copies of `--replicas`, so it needs that many other
//! seeds.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use darner_cli_client::mirror_connection::{LOCAL_MIRROR, MirrorConnection, parse_mirror};
use darner_cli_client::output::{OutputFormat, result, say};
use darner_cli_client::transfer::progress::Progress;
use darner_cli_client::transfer::{ExpectedContent, Received, TransferEvent, blocking};
use darner_mirror_files::local;
use darner_proto::digest::Digest;
use darner_proto::geometry::MAX_SIZE;
use futures_util::{TryStreamExt as _, stream};
use reqwest::header::CONTENT_LENGTH;
use reqwest::{Method, StatusCode, Url};
use serde_json::json;

use crate::get::{GetError, refused};

/// Bytes read and sent at a time.
const CHUNK: usize = 1 << 20;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints the digest that `darner get` takes on any node of the cluster. Exit status: 0 done, \
                  1 failed, 2 wrong usage, 4 the mirror cannot be reached, 5 access denied."
)]
pub struct PutArgs {
    /// The file, or - for standard input
    file: PathBuf,
    /// Keep it for this time on each node that has it, such as 12h or 7d, and then remove it
    #[arg(long, value_name = "TIME", value_parser = darner_cli_client::flags::nonzero_seconds)]
    ttl: Option<Duration>,
    /// Wait until this many other nodes have it too
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=64))]
    replicas: Option<u8>,
    /// The mirror that receives it
    #[arg(long, value_name = "URL", default_value = LOCAL_MIRROR, value_parser = parse_mirror)]
    via: Box<Url>,
    /// Output format
    #[arg(long, short, value_name = "FORM", default_value = "text")]
    output: OutputFormat,
}

/// Uploads the file and returns the exit status.
pub async fn run(args: PutArgs) -> ExitCode {
    match put(&args).await {
        Ok(digest) => match args.output {
            OutputFormat::Text => result(format_args!("{digest}\n")),
            OutputFormat::Json => result(format_args!(
                "{}\n",
                json!({ "digest": digest.to_string() })
            )),
        },
        Err(error) => {
            say(format_args!("error: {}", error.full_message()));
            ExitCode::from(error.exit_status())
        }
    }
}

async fn put(args: &PutArgs) -> Result<Digest, GetError> {
    let path_of_file = args.file.clone();
    let input = blocking(move || PutInput::read(&path_of_file)).await?;
    let PutInput { digest, size, .. } = input;
    let mirror =
        MirrorConnection::with_options(&args.via, None, |http| http).map_err(GetError::Client)?;
    let name = args.file.file_name().unwrap_or_default().to_string_lossy();
    let progress = Arc::new(Progress::new());
    let opened = TransferEvent::Opened {
        at: 0,
        size: Some(size),
        source: None,
    };
    progress.on_event(&name, opened);
    let (counter, row) = (progress.clone(), name.to_string());
    let chunks = chunks(input.file.clone()).inspect_ok(move |chunk| {
        counter.on_event(&row, TransferEvent::Received(chunk.len() as u64));
    });
    let body = reqwest::Body::wrap_stream(chunks);
    let mut request = mirror
        .request(Method::PUT, &format!("/file/{digest}"))
        .header(CONTENT_LENGTH, size)
        .body(body);
    if let Some(ttl) = args.ttl {
        request = request.header(local::TTL, ttl.as_secs());
    }
    if let Some(replicas) = args.replicas {
        request = request.header(local::REPLICAS, u16::from(replicas));
    }
    let server_name = format!("the mirror at {}", mirror.url());
    let sent = request.send().await;
    let line = progress.finish(&name);
    if stamp(&input.file).ok() != Some(input.stamp) {
        return Err(GetError::InputChanged(args.file.clone()));
    }
    match sent {
        Ok(response) if response.status() == StatusCode::CREATED => {
            progress.say(format_args!("{line}"));
            Ok(digest)
        }
        Ok(response) => Err(refused(response, server_name).await),
        Err(source) => Err(GetError::Unreachable {
            server_name,
            source,
        }),
    }
}

/// An open file, positioned at the first byte to send.
struct PutInput {
    file: Arc<File>,
    digest: Digest,
    size: u64,
    /// The file's length and modification time before it was hashed.
    stamp: (u64, SystemTime),
}

impl PutInput {
    /// Opens and hashes the file. Input that cannot be rewound is copied to a temporary file first.
    fn read(path: &Path) -> Result<Self, GetError> {
        let mut file = if path.as_os_str() == "-" {
            io::stdin().as_fd().try_clone_to_owned().map(File::from)
        } else {
            File::open(path)
        }
        .map_err(GetError::file(path, "opened"))?;
        let failed = || GetError::file(path, "read");
        if !file.metadata().map_err(failed())?.is_file() {
            let copied = tempfile::tempfile().and_then(|mut copy| {
                io::copy(&mut file, &mut copy)?;
                copy.rewind()?;
                Ok(copy)
            });
            file = copied.map_err(GetError::file(
                path,
                "copied to the directory of temporary files",
            ))?;
        }
        if file.metadata().map_err(failed())?.len() > MAX_SIZE {
            return Err(GetError::FileTooLarge);
        }
        Self::hash(file).map_err(failed())
    }

    /// Starts at the file's position: another program may have read a part of standard input.
    fn hash(mut file: File) -> io::Result<Self> {
        let (start, stamp) = (file.stream_position()?, stamp(&file)?);
        let content = Received::read(&file, ExpectedContent::default())?;
        file.seek(SeekFrom::Start(start))?;
        Ok(Self {
            file: Arc::new(file),
            digest: content.digest(),
            size: content.len(),
            stamp,
        })
    }
}

fn stamp(file: &File) -> io::Result<(u64, SystemTime)> {
    let metadata = file.metadata()?;
    Ok((metadata.len(), metadata.modified()?))
}

/// The file in order, as it is sent.
fn chunks(file: Arc<File>) -> impl stream::Stream<Item = io::Result<Bytes>> + Send + use<> {
    stream::try_unfold(file, async |file| {
        let reading = file.clone();
        let chunk = blocking(move || {
            let mut buffer = vec![0; CHUNK];
            let length = (&*reading).read(&mut buffer)?;
            buffer.truncate(length);
            Ok::<_, io::Error>(Bytes::from(buffer))
        });
        let chunk = chunk.await?;
        Ok((!chunk.is_empty()).then_some((chunk, file)))
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use darner_mock::{MockResponse, MockServer};

    use super::*;

    #[test]
    fn input_starts_at_its_position() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"header\nbody").unwrap();
        file.seek(SeekFrom::Start(7)).unwrap();
        let input = PutInput::hash(file).unwrap();
        assert_eq!((input.digest, input.size), (Digest::sha256(b"body"), 4));
        assert_eq!(io::read_to_string(&*input.file).unwrap(), "body");
    }

    #[tokio::test]
    async fn a_file_that_is_still_being_written_is_an_error() {
        for grows in [false, true] {
            let file = tempfile::NamedTempFile::new().unwrap();
            let mut writer = file.reopen().unwrap();
            writer.write_all(b"so far").unwrap();
            let mirror = MockServer::start(move |_| {
                if grows {
                    (&writer).write_all(b", and more").unwrap();
                }
                MockResponse::new(201, "")
            });
            let args = PutArgs {
                file: file.path().to_owned(),
                ttl: None,
                replicas: None,
                via: parse_mirror(&mirror.url()).unwrap(),
                output: OutputFormat::Text,
            };
            match put(&args).await {
                Ok(digest) => assert_eq!((digest, grows), (Digest::sha256(b"so far"), false)),
                Err(error) => assert!(grows && matches!(error, GetError::InputChanged(_))),
            }
        }
    }

    #[test]
    fn a_file_over_the_limit_is_refused_before_it_is_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(MAX_SIZE + 1).unwrap();
        assert!(matches!(
            PutInput::read(file.path()),
            Err(GetError::FileTooLarge)
        ));
    }
}
