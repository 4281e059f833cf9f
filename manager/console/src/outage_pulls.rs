//! The overview's line on a registry outage that is under way.

use darner_api::pulls::query::PullFilter;
use darner_api::pulls::views::{PullView, count_text};
use darner_manager::operations::images::visibility_of;
use darner_manager::operations::problem::Problem;
use darner_manager::operations::roles::Viewer;
use darner_manager::operations::{Api, health};
use darner_proto_reports::pulls::{HOUR_MS, PullOutcome, PullProblem};
use darner_service::clock::now_ms;
use maud::{Html, html};

use super::layout::{self, BadgeTone, PageVisit};

/// The latest records that are counted.
const MAX_PULLS: usize = 2000;

/// What has become of the last hour's pulls that their registry has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OutagePulls {
    served: u64,
    failed: u64,
    is_partial: bool,
}

impl OutagePulls {
    /// `None` while the registries work.
    pub(super) async fn read(api: &Api, visit: &PageVisit) -> Result<Option<Self>, Problem> {
        if !health::is_in_outage(api) {
            return Ok(None);
        }
        let viewer: Viewer = visit.authorized()?;
        let filter = PullFilter {
            since_ms: Some(now_ms().saturating_sub(HOUR_MS)),
            ..PullFilter::default()
        };
        let pulls = api
            .pulls
            .list(visibility_of(&viewer), &filter, MAX_PULLS)
            .await?;
        Ok(Some(Self::of(&pulls)))
    }

    fn of(pulls: &[PullView]) -> Self {
        let records = || pulls.iter().map(|it| &it.record);
        let served = records()
            .filter(|it| matches!(it.outcome, PullOutcome::Complete | PullOutcome::Checked));
        Self {
            served: served.filter(|it| it.is_served_in_outage()).count() as u64,
            failed: records()
                .filter(|it| it.problem == Some(PullProblem::Unavailable))
                .count() as u64,
            is_partial: pulls.len() == MAX_PULLS,
        }
    }

    pub(super) fn draw(self) -> Html {
        let tone = if self.failed > 0 {
            BadgeTone::Bad
        } else {
            BadgeTone::Calm
        };
        let rest = html! {
            @if self.is_partial { "Of the latest " (count_text(MAX_PULLS as u64, "pull")) } @else { "In the last hour" }
            ", the cluster served " (count_text(self.served, "pull")) " without a registry, and "
            a href="/pulls?outcome=failed&since=1h" { (self.failed) " failed" } ". "
            a href="/outage" { "See which images still pull" }
        };
        layout::banner(tone, "Registry outage", &rest)
    }
}
