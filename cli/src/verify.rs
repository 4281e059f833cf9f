//! `darner verify`: an image read through the mirror, every byte checked, nothing kept; and for
//! each blob where it came from, how fast, and which nodes hold it now.

mod runtime;

use std::collections::BTreeSet;
use std::fmt;
use std::process::ExitCode;
use std::time::Duration;

use bytesize::ByteSize;
use darner_cli_client::created::temporary_directory;
use darner_cli_client::mirror_connection::{LOCAL_MIRROR, parse_mirror};
use darner_cli_client::output::{OutputFormat, result, say};
use darner_cli_client::transfer::TransferEvent;
use darner_cli_images::pull::progress::{FOREIGN, PullEvent, PullObserver};
use darner_cli_images::pull::{self, MirrorApi, PlatformChoice, Pulled};
use darner_proto::digest::Digest;
use darner_proto::oci::{ImageName, Platform};
use darner_service::printable::printable;
use futures_util::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use reqwest::Url;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

const MAX_CONCURRENT_BLOBS: usize = 8;
/// The source of a blob whose response does not name one. It is a value of `-o json`.
const NO_SOURCE: &str = "not told";

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit status: 0 all digests match, 1 failed, 2 wrong usage, 4 the mirror cannot be \
                  reached, 5 access denied."
)]
pub(crate) struct VerifyArgs {
    /// An image, such as debian:12, ghcr.io/owner/name or name@sha256:…
    #[arg(add = darner_cli_admin::live_names::images())]
    image: ImageName,
    /// The mirror to read through
    #[arg(long, value_name = "URL", default_value = LOCAL_MIRROR, value_parser = parse_mirror)]
    via: Box<Url>,
    /// Platform of the image, as OS/ARCH[/VARIANT] [default: this machine's]
    #[arg(long, value_name = "PLATFORM", conflicts_with = "all_platforms")]
    platform: Option<Platform>,
    /// Verify the images of all platforms
    #[arg(long)]
    all_platforms: bool,
    /// Also fail if the container runtime bypasses the mirror, or has not asked it in the last
    /// minute
    #[arg(long)]
    runtime: bool,
    /// Output format
    #[arg(long, short = 'o', value_name = "FORMAT", default_value = "text")]
    output: OutputFormat,
}

/// Verifies the image and prints the report.
pub(crate) async fn run(args: VerifyArgs) -> ExitCode {
    if args.runtime {
        match runtime::bypass(&args.via).await {
            Ok(None) => {}
            Ok(Some(found)) => {
                say(format_args!("error: {}", printable(&found)));
                return ExitCode::FAILURE;
            }
            Err(error) => return fail(&error),
        }
    }
    // For manifests, which are small.
    let directory = match temporary_directory() {
        Ok(directory) => directory,
        Err(error) => {
            say(format_args!("error: no temporary directory: {error}"));
            return ExitCode::FAILURE;
        }
    };
    let request = pull::ImagePullRequest {
        image: &args.image,
        via: &args.via,
        ca: None,
        output: directory.path(),
        choice: match args.platform.clone() {
            Some(platform) => PlatformChoice::Only(platform),
            None if args.all_platforms => PlatformChoice::All,
            None => PlatformChoice::Host,
        },
    };
    let observer = VerifyObserver::default();
    let started = Instant::now();
    match pull::check(&request, &observer).await {
        Ok(pulled) => {
            let mut report = observer.into_report(&args.image, &pulled, started.elapsed());
            report.fetch_holders(&args.via).await;
            match args.output {
                OutputFormat::Text => result(format_args!("{report}")),
                OutputFormat::Json => result(format_args!("{}\n", report.json())),
            }
        }
        Err(error) => fail(&error),
    }
}

fn fail(error: &pull::PullError) -> ExitCode {
    say(format_args!("error: {}", error.full_message()));
    ExitCode::from(error.exit_status())
}

/// Records the events of each blob.
#[derive(Debug, Default)]
struct VerifyObserver {
    blobs: Mutex<Vec<VerifyTransfer>>,
    left_out: Mutex<BTreeSet<String>>,
}

#[derive(Debug)]
struct VerifyTransfer {
    digest: Digest,
    size: u64,
    /// Where the mirror said it had the first byte of each answer.
    sources: Vec<String>,
    started: Instant,
    took: Duration,
    cuts: u32,
}

impl VerifyTransfer {
    fn record(&mut self, event: TransferEvent<'_>) {
        match event {
            TransferEvent::Opened { at, source, .. } => {
                if at == 0 {
                    self.started = Instant::now();
                }
                let source = source.unwrap_or(NO_SOURCE).to_owned();
                if !self.sources.contains(&source) {
                    self.sources.push(source);
                }
            }
            TransferEvent::Received(_) | TransferEvent::Reused(_) => {}
            TransferEvent::Cut { .. } => self.cuts += 1,
        }
    }
}

impl PullObserver for VerifyObserver {
    fn on_event(&self, event: PullEvent<'_>) {
        let mut blobs = self.blobs.lock();
        let mut with = |digest: &Digest, change: &dyn Fn(&mut VerifyTransfer)| {
            let known = blobs.iter_mut().find(|known| known.digest == *digest);
            known.map(change);
        };
        match event {
            PullEvent::Foreign { blob } => {
                let mut left_out = self.left_out.lock();
                left_out.insert(blob.digest.to_string());
            }
            PullEvent::Planned { blobs: planned } => {
                let planned = planned.iter().map(|blob| VerifyTransfer {
                    digest: blob.digest,
                    size: blob.size,
                    sources: Vec::new(),
                    started: Instant::now(),
                    took: Duration::ZERO,
                    cuts: 0,
                });
                *blobs = planned.collect();
            }
            PullEvent::Transfer { blob, event } => {
                with(&blob.digest, &|transfer| transfer.record(event));
            }
            PullEvent::Finished { blob } => with(&blob.digest, &|transfer| {
                transfer.took = transfer.started.elapsed();
            }),
            _ => {}
        }
    }
}

/// The report, as it is serialised for `-o json`.
#[derive(Debug, Serialize)]
struct VerifyReport {
    image: String,
    digest: String,
    bytes: u64,
    seconds: f64,
    /// The configuration first, then the layers.
    blobs: Vec<VerifyBlobReport>,
    /// Non-distributable layers, which are not verified.
    left_out: BTreeSet<String>,
}

#[derive(Debug, Serialize)]
struct VerifyBlobReport {
    digest: String,
    bytes: u64,
    /// `store`, `peer` or `upstream`; several when it was cut and went on from elsewhere.
    sources: Vec<String>,
    /// From the answer's head to its last byte.
    seconds: f64,
    cuts: u32,
    /// The blob's current holders; `None` if the mirror does not report them.
    #[serde(flatten)]
    held: Option<VerifiedBlobHolders>,
}

/// The holders of a blob, as `mirror/accept/registry-api/src/holders.rs` says it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct VerifiedBlobHolders {
    /// This node's own mirror.
    #[serde(rename(serialize = "held_here"))]
    here: bool,
    /// Other nodes, as listed by the scheduler.
    nodes: Vec<String>,
}

impl VerifyObserver {
    fn into_report(self, image: &ImageName, pulled: &Pulled, took: Duration) -> VerifyReport {
        let blobs = self.blobs.into_inner();
        let blobs = blobs.into_iter().map(|transfer| VerifyBlobReport {
            digest: transfer.digest.to_string(),
            bytes: transfer.size,
            sources: transfer.sources,
            seconds: transfer.took.as_secs_f64(),
            cuts: transfer.cuts,
            held: None,
        });
        VerifyReport {
            image: image.to_string(),
            digest: pulled.digest.to_string(),
            bytes: pulled.bytes,
            seconds: took.as_secs_f64(),
            blobs: blobs.collect(),
            left_out: self.left_out.into_inner(),
        }
    }
}

impl VerifyReport {
    /// Only a mirror on this machine reports holders.
    async fn fetch_holders(&mut self, via: &Url) {
        let Ok(mirror) = MirrorApi::new(via.as_str(), None) else {
            return;
        };
        let requests = self.blobs.iter().map(async |blob| {
            let path = format!("/holders/{}", blob.digest);
            mirror.json(&path, mirror.local(&path)).await.ok()
        });
        let held: Vec<Option<VerifiedBlobHolders>> = stream::iter(requests)
            .buffered(MAX_CONCURRENT_BLOBS)
            .collect()
            .await;
        for (blob, held) in self.blobs.iter_mut().zip(held) {
            blob.held = held;
        }
    }

    fn json(&self) -> String {
        serde_json::to_string_pretty(self).unwrap_or_default()
    }

    /// Bytes by the source of the first of them.
    fn by_source(&self) -> Vec<(&str, u64)> {
        let mut sums: Vec<(&str, u64)> = Vec::new();
        for blob in &self.blobs {
            let source = blob.sources.first().map_or(NO_SOURCE, String::as_str);
            match sums.iter_mut().find(|(name, _)| *name == source) {
                Some((_, bytes)) => *bytes += blob.bytes,
                None => sums.push((source, blob.bytes)),
            }
        }
        sums
    }
}

/// Digits of a digest that are shown, its algorithm among them.
const SHORT: usize = 19;

impl fmt::Display for VerifyReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} is {}", self.image, self.digest)?;
        for blob in &self.blobs {
            let digest = short(&blob.digest);
            let sources = blob.sources.join(", then ");
            write!(
                f,
                "{digest}  {}  from {sources}",
                Amount(blob.bytes, blob.seconds)
            )?;
            match blob.cuts {
                0 => writeln!(f)?,
                cuts => writeln!(f, ", cut {cuts} times")?,
            }
            if let Some(held) = &blob.held {
                writeln!(f, "{:SHORT$}  {held}", "")?;
            }
        }
        for digest in &self.left_out {
            writeln!(f, "{}  {FOREIGN}", short(digest))?;
        }
        let sums = self.by_source().into_iter();
        let sums = sums.map(|(source, bytes)| format!("{source} {}", ByteSize(bytes)));
        let sums: Vec<_> = sums.collect();
        let whole = Amount(self.bytes, self.seconds);
        writeln!(f, "{:SHORT$}  {whole}  from {}", "in all", sums.join(", "))?;
        match self.left_out.len() {
            0 => writeln!(f, "all digests match"),
            count => writeln!(f, "all checked digests match; layers skipped: {count}"),
        }
    }
}

fn short(digest: &str) -> String {
    digest.chars().take(SHORT).collect()
}

impl fmt::Display for VerifiedBlobHolders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let own = self.here.then(|| "this node".to_owned());
        let all: Vec<_> = own.into_iter().chain(self.nodes.iter().cloned()).collect();
        match all.len() {
            0 => f.write_str("held by no node"),
            count => write!(f, "held by {count}: {}", printable(&all.join(", "))),
        }
    }
}

/// Bytes, the seconds they took, and their rate.
struct Amount(u64, f64);

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(bytes, seconds) = self;
        // No larger than what was read.
        let rate = ByteSize((*bytes as f64 / seconds.max(1e-6)) as u64);
        let (bytes, rate) = (ByteSize(*bytes).to_string(), rate.to_string());
        write!(f, "{bytes:>10} in {seconds:>7.3} s  {rate:>10}/s")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_summed_by_where_they_came_from() {
        let blob = |bytes, sources: &[&str]| VerifyBlobReport {
            digest: "sha256:0123456789abcdef0123".to_owned(),
            bytes,
            sources: sources.iter().map(|name| (*name).to_owned()).collect(),
            seconds: 0.5,
            cuts: u32::from(sources.len() > 1),
            held: Some(VerifiedBlobHolders {
                here: true,
                nodes: vec!["node-2".to_owned()],
            }),
        };
        let mut report = VerifyReport {
            image: "docker.io/library/a:1".to_owned(),
            digest: "sha256:ff".to_owned(),
            bytes: 6000,
            seconds: 2.0,
            blobs: vec![
                blob(1000, &["peer"]),
                blob(2000, &["store"]),
                blob(3000, &["peer", "upstream"]),
            ],
            left_out: BTreeSet::new(),
        };
        assert_eq!(report.by_source(), [("peer", 4000), ("store", 2000)]);
        let text = report.to_string();
        assert!(
            text.contains("from peer, then upstream, cut 1 times"),
            "{text}"
        );
        assert!(text.contains("in all"), "{text}");
        assert!(text.contains("held by 2: this node, node-2"), "{text}");
        let json: serde_json::Value = serde_json::from_str(&report.json()).unwrap();
        assert_eq!(json["blobs"][0]["held_here"], true);
        assert_eq!(json["blobs"][0]["nodes"][0], "node-2");
        assert!(text.ends_with("all digests match\n"), "{text}");

        report
            .left_out
            .insert("sha256:0123456789abcdef0123".to_owned());
        let text = report.to_string();
        assert!(text.contains("sha256:0123456789ab  left out"), "{text}");
        assert!(text.ends_with("layers skipped: 1\n"), "{text}");
    }

    #[test]
    fn a_foreign_layer_is_reported() {
        let observer = VerifyObserver::default();
        let blob = pull::PullBlob {
            digest: Digest::sha256(b"a layer of Windows"),
            size: 7,
        };
        observer.on_event(PullEvent::Foreign { blob: &blob });
        observer.on_event(PullEvent::Planned { blobs: &[] });
        let pulled = Pulled {
            digest: blob.digest,
            bytes: 0,
            fetched: 0,
        };
        let image = "a:1".parse().unwrap();
        let report = observer.into_report(&image, &pulled, Duration::ZERO);
        assert_eq!(report.left_out, BTreeSet::from([blob.digest.to_string()]));
    }
}
