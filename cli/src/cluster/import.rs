//! `darner import`: sends the content of a layout to a mirror, then gives it its names, then has other nodes copy it.
//!
//! Until the second step, the content is a set of files that no image name leads to, and that stores evict as any other.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use darner_proto::digest::Digest;
use darner_proto::imports::{COPIES_PATH, ImportCopies, ImportedImage};
use futures_util::{TryStreamExt as _, stream};
use reqwest::header::CONTENT_LENGTH;
use reqwest::{Method, StatusCode};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::ClusterFlags;
use super::client::ClientError;
use super::imports::{self, IMPORTS, ImportRegister};
use super::mirror_client::{MirrorClient, MirrorFlags};
use crate::import::LayoutError;
use crate::import::layout::{Layout, LayoutFile, LayoutName};
use crate::import::plan::{self, GivenName};
use crate::run::say;
use crate::transfer::progress::Progress;
use crate::transfer::{TransferEvent, blocking};

const CHUNK: usize = 1 << 20;
/// How long the mirror may take to get the names from the manager.
const NAMES_TIMEOUT: Duration = Duration::from_secs(20);
const NAMES_INTERVAL: Duration = Duration::from_millis(250);
const TOO_FEW_COPIES: u8 = 3;

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// An OCI image layout: a folder, a tar archive, or - for an archive on standard input
    path: PathBuf,
    /// The repository for its images, in place of the one that the layout names; with a tag, their tag too
    #[arg(long, value_name = "NAME")]
    name: Option<GivenName>,
    #[command(flatten)]
    mirror: MirrorFlags,
}

impl ImportArgs {
    pub(super) async fn run(self, flags: &ClusterFlags) -> Result<ExitCode, ClientError> {
        let mirror = self.mirror.client()?;
        let register = ImportRegister::of_mirror(&mirror, flags.login_file.as_deref()).await?;
        // A lack of rights shows before the upload.
        register.add(Vec::new()).await?;
        let (path, name, spool) = (
            self.path.clone(),
            self.name.clone(),
            mirror.spool_directory(),
        );
        let read = blocking(move || {
            let layout = Layout::open(&path, &spool)?;
            Ok((plan::images(&layout, name.as_ref())?, layout))
        });
        let (images, layout) = read.await.map_err(|cause| self.fault(cause))?;
        self.send_contents(&mirror, &layout, &images).await?;
        let imported = register.add(images.clone()).await?;
        let mut status = ExitCode::SUCCESS;
        for image in &images {
            let ImportCopies { held, needed } = make_copies(&mirror, image).await?;
            if held < needed {
                say(format_args!(
                    "warning: too few nodes have room for {image}, so the loss of a node may lose it; raise [store] capacity, or free disk space"
                ));
                status = ExitCode::from(TOO_FEW_COPIES);
            }
        }
        imports::print(&flags.output, &IMPORTS, &imported);
        Ok(status)
    }

    fn fault(&self, cause: LayoutError) -> ClientError {
        ClientError::Failed(format!(
            "{} {cause}. Nothing was imported",
            self.path.display()
        ))
    }

    /// Skips what the cluster holds, so a repeated import goes on where it was interrupted.
    async fn send_contents(
        &self,
        mirror: &MirrorClient,
        layout: &Layout,
        images: &[ImportedImage],
    ) -> Result<(), ClientError> {
        let contents = images.iter().flat_map(|image| &image.contents);
        let sizes: BTreeMap<_, _> = contents.map(|it| (it.digest, it.size)).collect();
        let mut lacking = Vec::new();
        for (digest, size) in &sizes {
            if !is_held(mirror, digest, *size).await? {
                lacking.push((*digest, *size));
            }
        }
        let progress = Arc::new(Progress::new());
        progress.plan(
            "blobs",
            lacking.len(),
            Some(lacking.iter().map(|it| it.1).sum()),
        );
        for (digest, _) in lacking {
            let gone = || LayoutError::WrongDigest(Box::new(digest));
            let file = layout
                .file(LayoutName::Blob(digest))
                .and_then(|it| it.ok_or_else(gone));
            let sent = send(
                mirror,
                &digest,
                file.map_err(|it| self.fault(it))?,
                &progress,
            )
            .await;
            sent.map_err(|error| match error {
                ClientError::Refused {
                    status: StatusCode::BAD_REQUEST,
                    ..
                } => self.fault(gone()),
                error => error,
            })?;
        }
        if let Some(line) = progress.finish_total() {
            progress.say(format_args!("{line}"));
        }
        for (digest, size) in &sizes {
            if !is_held(mirror, digest, *size).await? {
                return Err(ClientError::Failed(format!(
                    "the mirror has evicted {digest} again: its store is too small for these images. Raise [store] capacity, or import fewer at a time. Nothing was imported"
                )));
            }
        }
        Ok(())
    }
}

/// Whether any node holds the content.
async fn is_held(mirror: &MirrorClient, digest: &Digest, size: u64) -> Result<bool, ClientError> {
    match mirror
        .send(mirror.request(Method::HEAD, &format!("/file/{digest}")))
        .await
    {
        Ok(response) => Ok(response.headers().get(CONTENT_LENGTH) == Some(&size.into())),
        Err(ClientError::Refused { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

async fn send(
    mirror: &MirrorClient,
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
    let chunks = stream::try_unfold(0, move |offset| {
        let file = file.clone();
        async move {
            let chunk = Bytes::from(blocking(move || file.read(offset, CHUNK)).await?);
            let next = offset + chunk.len() as u64;
            Ok::<_, std::io::Error>((next > offset).then_some((chunk, next)))
        }
    });
    let (counter, row) = (progress.clone(), name.clone());
    let chunks = chunks.inspect_ok(move |chunk| {
        counter.on_event(&row, TransferEvent::Received(chunk.len() as u64))
    });
    let request = mirror.request(Method::PUT, &format!("/file/{digest}"));
    let request = request
        .header(CONTENT_LENGTH, size)
        .body(reqwest::Body::wrap_stream(chunks));
    let sent = mirror.send(request).await;
    let line = progress.finish(&name);
    sent.map(|_| progress.log(format_args!("{line}")))
}

async fn make_copies(
    mirror: &MirrorClient,
    image: &ImportedImage,
) -> Result<ImportCopies, ClientError> {
    say(format_args!("copying {image} to other nodes"));
    let deadline = Instant::now() + NAMES_TIMEOUT;
    loop {
        let request = mirror.request(Method::POST, COPIES_PATH);
        match mirror
            .json(request.query(&json!({ "image": image.digest })))
            .await
        {
            Err(error) if error.is_not_found() && Instant::now() < deadline => {
                sleep(NAMES_INTERVAL).await
            }
            Err(error) if error.is_not_found() => {
                return Err(ClientError::Failed(format!(
                    "the manager has imported {image}, but the mirror that has its content has not heard of that. Check that you are logged in to this mirror's manager, and see darner status"
                )));
            }
            copies => return copies,
        }
    }
}
