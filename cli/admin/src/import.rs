//! `darner import`: sends the content of a bundle to a mirror, then gives it its names, then waits
//! for its copies.
//!
//! The command exits with status 3 if only one of several nodes has room.

mod preparation;
mod upload;

use std::collections::HashMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use darner_api::overview::Overview;
use darner_cli_client::output::say;
use darner_cli_client::transfer::blocking;
use darner_cli_images::import::archive::SpoolRoom;
use darner_cli_images::import::layout::Bundle;
use darner_cli_images::import::names::GivenName;
use darner_proto_reports::imports::{
    COPIES_PATH, CountedImports, IMPORTS_PATH, ImportCopies, ImportRow, NodeImports, TagChange,
    some_names,
};
use reqwest::Method;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::ClusterFlags;
use super::client::ClientError;
use super::imports::{self, IMPORTS, ImportRegister};
use super::mirror_client::{MirrorClient, MirrorFlags};
use super::paths::OVERVIEW;
use super::with_json::WithJson;
use preparation::ImportPreparation;
use upload::{ImportUpload, UploadFailure};

/// How long the mirror may take to get the names from the manager.
const NAMES_TIMEOUT: Duration = Duration::from_secs(20);
const NAMES_INTERVAL: Duration = Duration::from_millis(250);
const TOO_FEW_COPIES: u8 = 3;

#[derive(Debug, Args)]
pub struct ImportArgs {
    /// OCI image layouts or Docker archives: folders, tar archives (also with gzip or zstd), or -
    /// for standard input
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// The repository for a single image, or for those of several that have none; with a tag, their
    /// tag too
    #[arg(long, value_name = "NAME")]
    name: Option<GivenName>,
    /// Move a tag to its new image even if that lacks a platform of the old one
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    mirror: MirrorFlags,
}

impl ImportArgs {
    pub(super) async fn run(self, flags: &ClusterFlags) -> Result<ExitCode, ClientError> {
        let mirror = self.mirror.client()?;
        // Opened for each request, since the manager closes a connection that is idle during the
        // upload.
        let register = || ImportRegister::of_mirror(&mirror, flags.login_file.as_deref());
        // A lack of rights shows before the upload.
        register().await?.add(Vec::new(), false).await?;
        let (paths, spool) = (self.paths, mirror.spool_directory());
        let bundle = blocking(move || Bundle::open(&paths, SpoolRoom::in_directory(spool))).await;
        let preparation = ImportPreparation {
            mirror: mirror.clone(),
            bundle: Arc::new(bundle.map_err(UploadFailure::from)?),
            name: self.name,
            tags: if self.replace {
                TagChange::Replace
            } else {
                TagChange::KeepPlatforms
            },
        };
        let upload = ImportUpload::new(&mirror, self.replace);
        let import = async {
            let (plan, lacking) = preparation.run(&upload).await?;
            upload
                .send(&preparation.bundle, &plan.images, lacking)
                .await?;
            let mut imported = register().await?.add(plan.images, self.replace).await?;
            for warning in plan.warnings {
                say(format_args!("warning: {warning}"));
            }
            wait_for_names(&mirror, &imported.items).await?;
            let needed = wait_for_copies(&mirror, &mut imported.items).await?;
            Ok::<_, ClientError>((imported, needed))
        };
        let outcome = tokio::select! {
            outcome = import => outcome,
            never = upload.renew() => match never {},
        };
        upload.end().await;
        let (imported, needed) = outcome?;
        let with_fewer = |copies| {
            some_names(
                imported
                    .items
                    .iter()
                    .filter(|it| it.copies < Some(copies))
                    .map(|it| &it.name),
            )
        };
        let lost = with_fewer(1);
        if !lost.is_empty() {
            return Err(ClientError::Failed(format!(
                "a node with parts of {lost} has left before they were copied; run the import again"
            )));
        }
        imports::print(&flags.output, &IMPORTS, &WithJson::of(imported.clone()));
        if let Ok(ImportRegister::Manager(manager)) = register().await
            && let Ok(overview) = manager.get::<Overview>(OVERVIEW).await
            && overview.temporary
        {
            say(format_args!(
                "warning: the manager has no volume, so a new pod of it forgets this import until you run darner images recover; see darner status"
            ));
        }
        let rare = with_fewer(needed);
        if rare.is_empty() {
            return Ok(ExitCode::SUCCESS);
        }
        say(format_args!(
            "warning: too few nodes have room for {rare}, so the loss of a node may lose it; raise [store] capacity, or free disk space"
        ));
        Ok(ExitCode::from(TOO_FEW_COPIES))
    }
}

fn by_name(rows: &[ImportRow]) -> HashMap<(&str, &str), &ImportRow> {
    rows.iter()
        .map(|row| ((&*row.name, &*row.digest), row))
        .collect()
}

async fn wait_for_names(mirror: &MirrorClient, imported: &[ImportRow]) -> Result<(), ClientError> {
    let deadline = Instant::now() + NAMES_TIMEOUT;
    loop {
        let NodeImports { items, .. } = mirror.get(IMPORTS_PATH).await?;
        let known = by_name(&items);
        let is_unknown = |row: &&ImportRow| {
            known
                .get(&(&*row.name, &*row.digest))
                .is_none_or(|it| it.imported_ms < row.imported_ms)
        };
        match imported.iter().find(is_unknown) {
            None => return Ok(()),
            Some(_) if Instant::now() < deadline => sleep(NAMES_INTERVAL).await,
            Some(ImportRow { name, .. }) => {
                return Err(ClientError::Failed(format!(
                    "the manager has imported {name}, but the mirror that has its content has not heard of that. Check that you are logged in to this mirror's manager, and see darner status"
                )));
            }
        }
    }
}

/// Fills in the copies, and returns how many each image needs. The request for one image waits for
/// the copies of all.
async fn wait_for_copies(
    mirror: &MirrorClient,
    imported: &mut [ImportRow],
) -> Result<usize, ClientError> {
    say(format_args!(
        "copying {} to other nodes",
        some_names(imported.iter().map(|it| &it.name))
    ));
    let Some(first) = imported.first() else {
        return Ok(1);
    };
    let request = mirror
        .request(Method::POST, COPIES_PATH)
        .query(&json!({ "image": first.digest }));
    let ImportCopies { needed, .. } = mirror.json(request).await?;
    let CountedImports { items, .. } = mirror.get(COPIES_PATH).await?;
    let counted = by_name(&items);
    for row in imported {
        row.copies = counted
            .get(&(&*row.name, &*row.digest))
            .and_then(|it| it.copies);
    }
    Ok(needed)
}
