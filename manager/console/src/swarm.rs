//! The live picture of a rollout on the overview.
//!
//! It is made from the records of pulls, so every manager shows the same, also after the rollout
//! and after a restart. Records name the kind of each byte's source and not the peer, so lines join
//! groups of nodes.

mod drawing;
mod model;
#[cfg(test)]
mod tests;

use std::collections::HashSet;

use darner_api::pulls::query::PullFilter;
use darner_manager::operations::problem::Problem;
use darner_manager::operations::{self, Api};
use darner_proto::id::Role;
use darner_proto::name::Repository;
use darner_proto_reports::pulls::{HOUR_MS, PullOutcome, display_name};
use maud::Html;

use super::layout::PageVisit;
use model::{NodePlaces, SwarmRollout, UpstreamReading};

/// The most records that one query for the overview reads.
const MAX_PULLS: usize = 5000;
/// The latest pulls, among which the last rollout is searched.
const RECENT_PULLS: usize = 300;
/// How far before a rollout's latest pull its other pulls are searched.
const MAX_LENGTH_MS: u64 = 6 * HOUR_MS;

#[derive(Debug, Default)]
pub(super) struct SwarmActivity {
    rollout: Option<SwarmRollout>,
    reading: UpstreamReading,
}

impl SwarmActivity {
    pub(super) async fn read(
        api: &Api,
        visit: &PageVisit,
        before: Option<&Self>,
    ) -> Result<Self, Problem> {
        let mut filter = PullFilter {
            omits_checks: true,
            ..PullFilter::default()
        };
        let recent = operations::pulls::sized(api, &visit.caller, &filter, RECENT_PULLS).await?;
        filter.outcome = Some(PullOutcome::Running);
        let running = operations::pulls::sized(api, &visit.caller, &filter, MAX_PULLS).await?;
        let Some((key, latest_ms)) = model::choose(running.iter().chain(&recent)) else {
            return Ok(Self::default());
        };
        let name = display_name(&key.0, None, None).to_lowercase();
        let filter = PullFilter {
            names: Some([name.clone(), name]),
            omits_checks: true,
            since_ms: Some(latest_ms.saturating_sub(MAX_LENGTH_MS)),
            ..PullFilter::default()
        };
        let mut pulls =
            operations::pulls::sized(api, &visit.caller, &filter, MAX_PULLS + 1).await?;
        let dropped = pulls.drain(pulls.len().min(MAX_PULLS)..).next();
        let dropped_ms = dropped.map(|it| it.view.record.started_ms);
        let is_private = pulls.iter().any(|it| it.view.record.private);
        // The slowest pulls have often started first.
        let read = HashSet::<_>::from_iter(pulls.iter().map(|it| it.view.record.id));
        pulls.extend(
            running
                .iter()
                .filter(|it| !read.contains(&it.view.record.id))
                .cloned(),
        );
        let before = before.and_then(|it| it.rollout.as_ref());
        Ok(Self {
            reading: reading(api, &key.0, is_private).await,
            rollout: SwarmRollout::new(&key, &pulls, &places(api), before)
                .map(|it| it.after_dropping(dropped_ms)),
        })
    }

    pub(super) fn draw(&self) -> Html {
        match &self.rollout {
            Some(rollout) => drawing::rollout(rollout, self.reading),
            None => drawing::placeholder(),
        }
    }
}

async fn reading(api: &Api, repository: &Repository, is_private: bool) -> UpstreamReading {
    let tasks = api.swarms.all().await;
    let leased = tasks
        .views
        .iter()
        .filter(|it| it.view.leases > 0)
        .map(|it| &it.view.repositories);
    // Schedulers do not learn the names of private content.
    let are_own =
        Vec::from_iter(leased.map(|it| it.contains(repository) || (is_private && it.is_empty())));
    let rates = api.counters.with_state(|board| board.rates());
    match (are_own.contains(&true), are_own.contains(&false)) {
        (false, _) => UpstreamReading::Idle,
        (true, true) => UpstreamReading::AmongOthers,
        (true, false) => UpstreamReading::Alone(rates.upstream_bytes),
    }
}

fn places(api: &Api) -> NodePlaces {
    api.members.with_state(|members| {
        let mut places = NodePlaces::default();
        for (record, _) in members.nodes() {
            let host = &record.host;
            if host.role == Role::Seed {
                places.seeds.insert(host.id.to_string());
            } else if let Some(zone) = host.labels.get("zone") {
                places.zones.insert(host.id.to_string(), zone.clone());
            }
        }
        places
    })
}
