//! Keeps the copies of imported content: surveys the nodes, plans, and queues the transfers, again
//! and again.
//!
//! A round begins every five seconds, or less often among many nodes. It begins at once when the
//! list, the owners or this node's state change.
//!
//! A holder that stops first hands over the blobs that no other node keeps, within
//! `[shutdown] grace`. Its other copies are replaced unless it is back in 30 seconds, so a rolling
//! upgrade moves nothing.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_download::Downloads;
use darner_mirror_peer_client::sessions::SessionInput;
use darner_proto::digest::Digest;
use darner_proto::peer::Priority;
use darner_proto_reports::imports::holders::{HolderQuery, HolderStanding};
use darner_proto_reports::imports::{CountedImports, ImportCopies, ImportLists, some_names};
use darner_service::backoff::Pauses;
use darner_service::health::ProcessHealth;
use darner_service::metrics::MetricsRegistry;
use darner_service::threads::on_own_thread;
use darner_service_kubernetes::NodeCordon;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::holder::ImportHolder;
use crate::placement::{ClusterSurvey, CopyPlan, ME};
use crate::risks::{HEALTH_PART, ImportRisks, RiskReporter};
use crate::survey::{ImportSurveyor, SurveyScope};
use crate::transfers::CopyTransfers;
use crate::{ImportSpreader, announced_keys};

/// The pauses between rounds, which are short after a change.
const PAUSES: Pauses = Pauses::new(Duration::from_millis(250), Duration::from_secs(5));
/// The longest pause grows with the nodes, so that each costs the others a few requests a second.
const PAUSE_PER_NODE: Duration = Duration::from_millis(200);
/// The longest pause of a node that neither keeps copies nor watches them.
const IDLE_PAUSE: Duration = Duration::from_secs(20);
/// How often the node looks at its own state.
const TICK: Duration = Duration::from_secs(1);
/// A node that has just started may not have found the other holders, and would make needless
/// copies.
const SETTLING: Duration = Duration::from_secs(2);
/// An import stops waiting for its copies when no node has received a byte for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct ImportReplicator {
    pub(crate) surveyor: Arc<ImportSurveyor>,
    transfers: CopyTransfers,
    risks: RiskReporter,
    health: ProcessHealth,
    cordon: Option<NodeCordon>,
    changed: Notify,
    settled_at: Instant,
}

/// One survey, and what follows from it.
struct CopyCensus {
    lists: Arc<ImportLists>,
    survey: ClusterSurvey,
    plan: CopyPlan,
    risks: ImportRisks,
    /// By the ids of the confirmed images.
    copies: Vec<(u64, usize)>,
}

impl ImportReplicator {
    pub fn new(
        spreader: ImportSpreader,
        downloads: &Downloads,
        cordon: Option<NodeCordon>,
        health: &ProcessHealth,
        metrics: &MetricsRegistry,
    ) -> Arc<Self> {
        let holder = ImportHolder::new(downloads.parts().clone(), spreader.known.clone());
        let surveyor = Arc::new(ImportSurveyor::new(holder, spreader));
        Arc::new(Self {
            transfers: CopyTransfers::new(surveyor.clone(), downloads.clone()),
            surveyor,
            risks: RiskReporter::new(health, metrics),
            health: health.clone(),
            cordon,
            changed: Notify::new(),
            settled_at: Instant::now() + SETTLING,
        })
    }

    pub fn spreader(&self) -> &ImportSpreader {
        &self.surveyor.spreader
    }

    pub fn holder(&self) -> &ImportHolder {
        &self.surveyor.holder
    }

    /// Follows the list and keeps the copies until the process drains, and then hands over.
    pub async fn run(self: Arc<Self>) {
        let shutdown = &self.holder().parts.shutdown;
        let keep = async {
            tokio::join!(
                self.spreader().run(),
                self.follow_own_state(),
                self.holder().follow_cordon(self.cordon.clone()),
                self.repeat_rounds(),
                self.transfers.run(Priority::Background),
            )
        };
        tokio::select! {
            _ = Box::pin(keep) => {}
            () = shutdown.draining() => {}
        }
        self.transfers.replace(Vec::new());
        self.spreader().known.ensure_stored().await;
        let mut left = HashSet::new();
        tokio::select! {
            () = self.hand_over(&mut left) => {}
            () = self.transfers.run(Priority::Awaited) => {}
            () = shutdown.cancelled() => {}
        }
        if !left.is_empty() {
            let images = names_with(&self.spreader().known.lists(), &left);
            tracing::warn!(
                images,
                "no other node has taken these imported images; keep this node's disk, or import them again"
            );
        }
    }

    /// Announces this node's groups, and starts a round when its lists, its disk or the owners
    /// change.
    async fn follow_own_state(&self) {
        let ImportSpreader { known, swarm, .. } = self.spreader();
        let mut lists = known.watch();
        let mut announced = Vec::new();
        let mut before = None;
        loop {
            let keys = announced_keys(known, &swarm.me().id);
            if keys != announced {
                announced.retain(|key| !keys.contains(key));
                if !announced.is_empty() {
                    swarm.send_input(SessionInput::Withdrawn(announced)).await;
                }
                swarm.send_input(SessionInput::Held(keys.clone())).await;
                announced = keys;
            }
            let current = lists.borrow_and_update().clone();
            let now = Some((
                current.summary(),
                current.confirmed().summary(),
                announced.len(),
                self.holder().standing(),
                swarm.owners(),
            ));
            if now != before
                || known.store.room_demand().bytes > 0 && known.store.has_counted_copies()
            {
                self.changed.notify_one();
            }
            before = now;
            tokio::select! {
                _ = lists.changed() => {}
                () = sleep(TICK), if current.summary() != 0 => {}
            }
        }
    }

    async fn repeat_rounds(&self) {
        sleep_until(self.settled_at).await;
        let mut pause = PAUSES.first;
        let mut scope = SurveyScope::Narrow;
        loop {
            let longest = self.round(&mut scope).await;
            pause = tokio::select! {
                () = self.changed.notified() => PAUSES.first,
                () = self.transfers.progressed.notified() => PAUSES.first,
                () = sleep(pause) => Pauses::new(PAUSES.first, longest).after(pause),
            };
            sleep(PAUSES.first / 5).await;
        }
    }

    /// Returns the longest pause until the next round, and sets the scope of its survey.
    async fn round(&self, scope: &mut SurveyScope) -> Duration {
        let known = &self.spreader().known;
        known.ensure_stored().await;
        let began = Instant::now();
        let has_images = known.lists().images().next().is_some();
        if has_images {
            self.surveyor.discover().await;
        }
        if !(has_images && (known.store.has_counted_copies() || self.surveyor.is_watcher(began))) {
            self.transfers.replace(Vec::new());
            self.risks.report(&ImportRisks::default());
            self.publish(Vec::new());
            return IDLE_PAUSE;
        }
        let Some(CopyCensus {
            lists,
            survey,
            plan,
            risks,
            mut copies,
        }) = self.census(*scope).await
        else {
            return PAUSES.longest;
        };
        if !plan.stranded.is_empty() {
            let images = names_with(&lists, &plan.stranded);
            tracing::error!(
                images,
                "evicting imported images, because other programs need the disk and no other node has room"
            );
        }
        known.store.release_copies(&plan.releases);
        self.transfers.replace(plan.tasks);
        if !self.risks.report(&risks) {
            copies.retain(|(_, copies)| *copies > 0);
        }
        self.publish(copies);
        *scope = if plan.lacks_nodes {
            SurveyScope::Wide
        } else {
            SurveyScope::Narrow
        };
        PAUSES
            .longest
            .max(PAUSE_PER_NODE * survey.nodes.len() as u32)
    }

    /// `None` if the process can start no thread.
    async fn census(&self, scope: SurveyScope) -> Option<CopyCensus> {
        let known = &self.spreader().known;
        let lists = known.lists();
        let demand = known.store.room_demand().bytes;
        // No copy yields before all nodes were asked for room.
        let scope = if demand > 0 { SurveyScope::Wide } else { scope };
        let survey = self.surveyor.survey(scope, &HolderQuery::default()).await;
        let is_short = survey.nodes[ME].standing == HolderStanding::ShortOfDisk;
        let demand = if is_short {
            demand.min(known.store.room_demand().bytes)
        } else {
            0
        };
        let count = move || CopyCensus {
            plan: survey.clone().plan(&lists, demand),
            risks: ImportRisks::of(&lists, &survey),
            copies: lists
                .confirmed()
                .images_by_id()
                .map(|(id, image)| (id, survey.copies(image).held))
                .collect(),
            survey,
            lists,
        };
        on_own_thread("import-census", count).await
    }

    fn publish(&self, copies: Vec<(u64, usize)>) {
        self.spreader()
            .copies
            .send_if_modified(|known| std::mem::replace(known, copies) != *known);
    }

    /// Returns when no node can take more. `left` has the blobs that are only here, also if this is
    /// cancelled.
    async fn hand_over(&self, left: &mut HashSet<Digest>) {
        let ImportSpreader { known, swarm, .. } = self.spreader();
        let is_held = |digest: &Digest| known.store.size_of(digest).is_some();
        if known.lists().images().next().is_none() {
            return;
        }
        let query = HolderQuery {
            stopping: Some(swarm.me().id.to_string()),
            ..HolderQuery::default()
        };
        let mut pause = PAUSES.first;
        // The holders hear at once that this is no crash, so they wait for its copies and its room.
        self.surveyor.survey(SurveyScope::Narrow, &query).await;
        if !known
            .lists()
            .images()
            .flat_map(|it| &it.contents)
            .any(|it| is_held(&it.digest))
        {
            return;
        }
        let mut scope = SurveyScope::Narrow;
        loop {
            self.surveyor.discover().await;
            let survey = self.surveyor.survey(scope, &query).await;
            let may_find_more = scope == SurveyScope::Narrow
                || survey.has_silent_nodes
                || Instant::now() < self.settled_at;
            let plan = survey.plan_hand_over(&known.lists(), is_held);
            *left = plan.stranded;
            if plan.tasks.is_empty() && (left.is_empty() || !may_find_more) {
                return;
            }
            if !plan.tasks.is_empty() {
                tracing::info!(
                    blobs = plan.tasks.len(),
                    "handing over imported content that no staying node keeps"
                );
            }
            left.extend(plan.tasks.iter().map(|task| task.digest));
            self.transfers.replace(plan.tasks);
            let _ = timeout(pause, self.transfers.progressed.notified()).await;
            pause = PAUSES.after(pause).min(TICK);
            scope = SurveyScope::Wide;
        }
    }

    /// Counts the copies now, for an operator.
    pub async fn count(&self) -> Option<CountedImports> {
        self.surveyor.discover().await;
        let census = self.census(SurveyScope::Narrow).await?;
        let copies: HashMap<_, _> = census.copies.into_iter().collect();
        let lacks_certificate = self
            .health
            .problem_of(darner_service_identity::HEALTH_PART)
            .is_some();
        let others = self.health.degraded().into_iter().filter(|(part, _)| {
            *part != HEALTH_PART
                && !(lacks_certificate && darner_service_identity::DEPENDENT_PARTS.contains(part))
        });
        Some(CountedImports {
            node: self.spreader().swarm.me().id.to_string(),
            items: census.lists.confirmed().rows(|id| copies.get(&id).copied()),
            problems: census
                .risks
                .problem()
                .into_iter()
                .chain(others.map(|(_, reason)| reason))
                .collect(),
        })
    }

    /// Waits until all images have the copies that they can get. Returns those of the image with
    /// this digest; `None` if this node does not know of it.
    pub(crate) async fn wait_for_copies(&self, digest: &Digest) -> Option<ImportCopies> {
        self.spreader()
            .known
            .lists()
            .confirmed()
            .images()
            .find(|image| image.digest == *digest)?;
        self.changed.notify_one();
        let mut progress = (0, Instant::now());
        loop {
            let began = Instant::now();
            self.surveyor.discover().await;
            let census = self.census(SurveyScope::Wide).await?;
            if census.survey.progress != progress.0 {
                progress = (census.survey.progress, Instant::now());
            }
            let images = census
                .lists
                .confirmed()
                .images()
                .filter(|image| image.digest == *digest);
            let copies = images
                .map(|image| census.survey.copies(image))
                .min_by_key(|it| it.held)?;
            let is_unsure = census.plan.lacks_nodes
                && (census.survey.has_silent_nodes || began < self.settled_at);
            if !(census.plan.is_copying || is_unsure) || progress.1.elapsed() > STALL_TIMEOUT {
                self.publish(census.copies);
                return Some(copies);
            }
            // Counting takes a small share of the time, however long the list is.
            sleep((began.elapsed() * 5).clamp(PAUSES.first / 2, PAUSES.longest)).await;
        }
    }
}

/// Some names of the images that have any of these blobs.
fn names_with(lists: &ImportLists, blobs: &HashSet<Digest>) -> String {
    some_names(
        lists
            .images()
            .filter(|image| image.contents.iter().any(|it| blobs.contains(&it.digest))),
    )
}
