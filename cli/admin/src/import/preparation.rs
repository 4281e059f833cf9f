//! Plans an import with what the cluster holds, and refuses one whose blobs are nowhere before any
//! byte is sent.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use darner_cli_client::output::say;
use darner_cli_client::transfer::blocking;
use darner_cli_images::import::contents::ContentSources;
use darner_cli_images::import::layout::Bundle;
use darner_cli_images::import::names::GivenName;
use darner_cli_images::import::plan::{self, ImportPlan};
use darner_proto::digest::Digest;
use darner_proto_reports::imports::{ImportedImage, TagChange, UPLOADS_PATH, some_names};
use reqwest::Method;
use serde_json::json;
use tokio::runtime::Handle;

use super::upload::{ImportUpload, UploadFailure};
use crate::client::ClientError;
use crate::mirror_client::MirrorClient;

const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Missing blobs that get a line each.
const MAX_LISTED: usize = 100;

#[derive(Clone)]
pub(super) struct ImportPreparation {
    pub(super) mirror: MirrorClient,
    pub(super) bundle: Arc<Bundle>,
    pub(super) name: Option<GivenName>,
    pub(super) tags: TagChange,
}

impl ImportPreparation {
    /// The plan, and the blobs to send. The upload's lease then protects those that the cluster
    /// holds.
    pub(super) async fn run(
        &self,
        upload: &ImportUpload<'_>,
    ) -> Result<(ImportPlan, Vec<(Digest, u64)>), UploadFailure> {
        let mut missing = BTreeSet::new();
        loop {
            let is_second_plan = !missing.is_empty();
            let plan = self.plan(std::mem::take(&mut missing)).await?;
            let lacking = upload.lacking(&plan.images).await?;
            for (digest, _) in &lacking {
                missing.extend(self.bundle.blob(digest)?.is_none().then_some(*digest));
            }
            if missing.is_empty() {
                return Ok((plan, lacking));
            }
            // The first plan may have taken a platform from an earlier import, of which the cluster
            // has lost a layer.
            if is_second_plan {
                return Err(report_missing(&plan.images, &missing));
            }
        }
    }

    async fn plan(&self, missing: BTreeSet<Digest>) -> Result<ImportPlan, UploadFailure> {
        let (
            Self {
                mirror,
                bundle,
                name,
                tags,
            },
            runtime,
        ) = (self.clone(), Handle::current());
        blocking(move || {
            let failure = RefCell::new(None);
            let imported = |digest: &Digest| {
                let mut failure = failure.borrow_mut();
                let read = failure
                    .is_none()
                    .then(|| runtime.block_on(read_imported(&mirror, digest)))?;
                read.map_err(|error| *failure = Some(error)).ok()?
            };
            let sources = ContentSources {
                bundle: &bundle,
                imported: &imported,
                missing: &missing,
            };
            let plan = plan::plan(&sources, name.as_ref(), tags);
            failure
                .take()
                .map_or_else(|| Ok(plan?), |error| Err(UploadFailure::Mirror(error)))
        })
        .await
    }
}

async fn read_imported(
    mirror: &MirrorClient,
    digest: &Digest,
) -> Result<Option<Vec<u8>>, ClientError> {
    let request = mirror
        .request(Method::GET, UPLOADS_PATH)
        .query(&json!({ "digest": digest }));
    match mirror.send(request.timeout(READ_TIMEOUT)).await {
        Err(ClientError::Refused { status, .. }) if status.is_client_error() => Ok(None),
        response => Ok(Some(
            response?.bytes().await.map_err(ClientError::Http)?.into(),
        )),
    }
}

fn report_missing(images: &[ImportedImage], missing: &BTreeSet<Digest>) -> UploadFailure {
    for digest in missing.iter().take(MAX_LISTED) {
        let names = some_names(images.iter().filter(|it| it.content(digest).is_some()));
        say(format_args!("missing: {digest} of {names}"));
    }
    UploadFailure::Missing(some_names(missing))
}
