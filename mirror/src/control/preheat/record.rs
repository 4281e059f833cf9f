//! Records an order for an image or model as a pull, and any order's downloads as preheated
//! traffic.

use std::sync::Arc;
use std::time::Duration;

use darner_mirror_content::observer::{ObservedRequest, PullClient, PullObserver as _, PullTarget};
use darner_mirror_content::{Descriptor, FetchError};
use darner_mirror_records::{PreheatedContent, PullRecorder};
use darner_proto::name::{Reference, Repository};
use darner_proto_reports::preheat::{Order, OrderTarget};
use darner_proto_reports::pulls::{PullKind, PullProblem};
use darner_service::clock::now_ms;
use darner_service::telemetry::with_causes;
use tokio::time::Instant;

use super::failure::PreheatError;
use super::resolve::PreheatContent;

/// A seed may read for other nodes before it gets its own order. This bounds how much earlier,
/// since a pin or a retried job may be days old.
const MAX_HEAD_START: Duration = Duration::from_secs(30);

pub(super) struct PreheatRecord<'a> {
    pulls: &'a PullRecorder,
    order: &'a Order,
    /// Tells two runs of an order apart.
    began_at: Instant,
}

impl<'a> PreheatRecord<'a> {
    pub(super) fn new(pulls: &'a PullRecorder, order: &'a Order) -> Self {
        Self {
            pulls,
            order,
            began_at: Instant::now(),
        }
    }

    pub(super) async fn resolving(
        &self,
        resolving: impl Future<Output = Result<PreheatContent, PreheatError>>,
    ) -> Result<PreheatContent, PreheatError> {
        let request = self.begin_for_image();
        let wanted = resolving.await?;
        if let Some(request) = request {
            wanted
                .manifests
                .iter()
                .for_each(|manifest| request.resolved(manifest));
            request.answered();
        }
        Ok(wanted)
    }

    pub(super) fn count_downloads(&self, wanted: &PreheatContent) -> PreheatedContent {
        let age_ms = self
            .order
            .since_ms
            .map_or(0, |since| now_ms().saturating_sub(since));
        let head_start = Duration::from_millis(age_ms).min(MAX_HEAD_START);
        let blobs = wanted.blobs.values().map(|it| (it.digest, it.is_private()));
        self.pulls
            .preheat(blobs.collect(), head_start.max(self.began_at.elapsed()))
    }

    pub(super) async fn fetching<T>(
        &self,
        blob: Descriptor,
        fetching: impl Future<Output = Result<T, PreheatError>>,
    ) -> Result<T, PreheatError> {
        let Some(repository) = blob.repository() else {
            return fetching.await;
        };
        let request = self.begin(repository, PullTarget::Blob(blob.digest));
        request.read(&blob, &[0..blob.size]);
        let fetched = fetching.await?;
        request.sent(blob.size);
        request.answered();
        Ok(fetched)
    }

    pub(super) fn fail(&self, error: &PreheatError) {
        let problem = match error {
            PreheatError::Blocked | PreheatError::Fetch(FetchError::Blocked) => {
                PullProblem::Blocked
            }
            PreheatError::NotFound(_) | PreheatError::Platform { .. } => PullProblem::NotFound,
            PreheatError::NotPublic | PreheatError::Denied => PullProblem::Denied,
            _ => PullProblem::Unavailable,
        };
        if let Some(request) = self.begin_for_image() {
            request.fail(problem, &with_causes(error));
        }
    }

    /// `None` for a file.
    fn begin_for_image(&self) -> Option<Arc<dyn ObservedRequest>> {
        let OrderTarget::Image { image, tag, .. } = &self.order.target else {
            return None;
        };
        let reference = tag
            .clone()
            .map_or_else(|| image.reference.clone(), Reference::Tag);
        Some(self.begin(&image.repository, PullTarget::Manifest(reference)))
    }

    fn begin(&self, repository: &Repository, target: PullTarget) -> Arc<dyn ObservedRequest> {
        let client = PullClient::new(PullKind::Preheat, "", (&self.order.id, self.began_at));
        self.pulls.begin(client, repository, target)
    }
}
