//! `darner get`: downloads a file through this host's mirror, or from the origin server if there is
//! no mirror.
//!
//! ```text
//! run --> file --> client    one request: to the mirror, or to the file's own server
//!    |      '----> partial   the partial file beside the output
//!    '--> tree --> listing   the files of a directory, by its pages
//! objects                    URLs for what is in a cloud's storage
//! models                     the files of a model, by the hub's own list
//! ```
//! [`darner_cli_client::transfer`] retries and resumes. The file gets its name only when it is
//! complete and its digest matches.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;

use darner_cli_client::mirror_connection::{LOCAL_MIRROR, parse_mirror};
use darner_cli_client::output::{say, show};
use darner_cli_client::transfer::ExpectedContent;
use darner_cli_client::transfer::progress::Progress;
use darner_proto::digest::Digest;
use darner_proto::hub::{HubUri, SCHEME};
use reqwest::Url;
use reqwest::header::{HeaderName, HeaderValue};

mod client;
mod error;
mod file;
mod listing;
mod models;
mod objects;
mod partial;
mod tree;

use client::GetClient;
pub(crate) use client::refused;
pub(crate) use error::GetError;
use file::{AcceptedPages, GetRequest};
use partial::is_stdout;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints the file's digest, and with --recursive each file's. Exit status: 0 done, 1 failed, 2 wrong usage, 4 neither a mirror \
                  nor the file's server can be reached, 5 access denied."
)]
pub struct GetArgs {
    /// The file: an http:// or https:// URL, an object such as s3://bucket/key, gs://bucket/key or
    /// az://container/key, a model such as hf://team/model or hf://datasets/team/data@revision, or
    /// the digest of a file that was put into the cluster
    what: GetTarget,
    /// Output file, or - for standard output; with --recursive and for models, the directory
    #[arg(long, short, value_name = "FILE")]
    output: PathBuf,
    /// Download all files below a directory that the server lists
    #[arg(long, short, conflicts_with = "digest")]
    recursive: bool,
    /// With --recursive: maximum depth [default: 16]
    #[arg(long, value_name = "N", requires = "recursive")]
    depth: Option<usize>,
    /// With --recursive: maximum number of files and directories; with more, nothing is downloaded
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10_000,
        requires = "recursive"
    )]
    max_files: usize,
    /// Required digest, such as sha256:…
    #[arg(long)]
    digest: Option<Digest>,
    /// Header for the file's server, such as 'Authorization: Bearer …'; files that are read with
    /// credentials are not shared between nodes
    #[arg(long = "header", short = 'H', value_name = "NAME: VALUE", value_parser = parse_header)]
    headers: Vec<(HeaderName, HeaderValue)>,
    /// Profile of AWS for s3://, in place of AWS_PROFILE and of keys in the environment
    #[arg(long, value_name = "NAME")]
    profile: Option<String>,
    /// The mirror to download through
    #[arg(long, value_name = "URL", default_value = LOCAL_MIRROR, value_parser = parse_mirror)]
    via: Box<Url>,
    /// Fail if the mirror does not answer, instead of downloading from the file's own server
    #[arg(long)]
    only_mirror: bool,
}

#[derive(Debug, Clone)]
pub(crate) enum GetTarget {
    Url(Box<Url>),
    /// An object in a cloud's storage, as [`objects::parse`] returns it.
    Object(Box<Url>),
    /// A file that the cluster holds under this digest.
    Digest(Digest),
}

impl FromStr for GetTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(digest) = text.parse() {
            return Ok(Self::Digest(digest));
        }
        if let Some(object) = objects::parse(text) {
            return object.map(|url| Self::Object(Box::new(url)));
        }
        if text.starts_with(SCHEME) {
            let uri: Result<HubUri, _> = text.parse();
            uri.map_err(|invalid| invalid.to_string())?;
        }
        let example = "name a file by a URL such as https://files.example.com/model.bin, or by its digest sha256:…";
        let url: Url = text
            .parse()
            .map_err(|error| format!("{error}; {example}"))?;
        match url.scheme() {
            "http" | "https" | "hf" => Ok(Self::Url(Box::new(url))),
            _ => Err(example.to_owned()),
        }
    }
}

/// Omits the query and fragment, which may contain secrets.
impl std::fmt::Display for GetTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Url(url) | Self::Object(url) => {
                let text = url.as_str();
                f.write_str(text.split(['?', '#']).next().unwrap_or(text))
            }
            Self::Digest(digest) => digest.fmt(f),
        }
    }
}

fn parse_header(text: &str) -> Result<(HeaderName, HeaderValue), String> {
    let (name, value) = text
        .split_once(':')
        .ok_or("a header is like 'Authorization: Bearer …'")?;
    let name = HeaderName::from_str(name.trim()).map_err(|error| error.to_string())?;
    let mut value = HeaderValue::from_str(value.trim()).map_err(|error| error.to_string())?;
    value.set_sensitive(true);
    Ok((name, value))
}

/// Downloads the file and returns the exit status.
pub async fn run(args: GetArgs) -> ExitCode {
    match get(args).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            say(format_args!("error: {}", error.full_message()));
            ExitCode::from(error.exit_status())
        }
    }
}

async fn get(mut args: GetArgs) -> Result<(), GetError> {
    if let GetTarget::Url(url) = &args.what
        && let Ok(uri) = url.as_str().parse()
    {
        return models::get(&mut args, uri).await;
    }
    if args.recursive && is_stdout(&args.output) {
        return Err(GetError::TreeToStdout);
    }
    match (&args.what, args.recursive) {
        (GetTarget::Object(url), true) if url.query().is_some() => Err(GetError::VersionOfFolder),
        (GetTarget::Object(url), false) if url.path().ends_with('/') => Err(GetError::Folder),
        (GetTarget::Url(url) | GetTarget::Object(url), true) => tree::get(&args, url).await,
        (GetTarget::Digest(_), true) => Err(GetError::NoListing),
        (_, false) => print_digest(&args, get_one(&args).await?),
    }
}

fn print_digest(args: &GetArgs, digest: Digest) -> Result<(), GetError> {
    if is_stdout(&args.output) {
        say(format_args!("{digest}"));
        return Ok(());
    }
    let printed = show(format_args!("{digest}\n"));
    printed.map_err(GetError::file(Path::new("standard output"), "written to"))
}

async fn get_one(args: &GetArgs) -> Result<Digest, GetError> {
    let digest = match (&args.what, args.digest) {
        (GetTarget::Digest(digest), None) => Some(*digest),
        (GetTarget::Digest(digest), Some(given)) if given != *digest => {
            return Err(GetError::TwoDigests);
        }
        (_, given) => given,
    };
    let name = args
        .output
        .file_name()
        .unwrap_or_default()
        .to_string_lossy();
    let wanted = GetRequest {
        target: &args.what,
        output: &args.output,
        name: &name,
        expected: ExpectedContent { digest, size: None },
        is_in_tree: false,
        pages: AcceptedPages::All,
    };
    let progress = Progress::new();
    let client = GetClient::new(args, digest)?;
    let mut outcome = file::download(&client, wanted, &progress).await;
    // The origin has a different file by now, but the cluster may still hold the expected one.
    if let (Err(GetError::DigestMismatch { .. }), Some(digest)) = (&outcome, digest) {
        let target = &GetTarget::Digest(digest);
        let held = file::download(&client, GetRequest { target, ..wanted }, &progress).await;
        outcome = held.or(outcome);
    }
    outcome.inspect(|_| progress.say(format_args!("{}", progress.finish(&name))))
}

#[cfg(test)]
mod tests;
