//! Asks the nodes that keep imported content, and some that could, for their reports.
//!
//! Holders, seeds and three mirrors do that. They ask each other and a few spare nodes for their
//! copies and their room.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_peer_client::PeerError;
use darner_proto::id::{Host, HostId, Role};
use darner_proto_reports::imports::holders::{BlobKey, HolderQuery, HolderReport, HolderStanding};
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::ImportSpreader;
use crate::discovery::{NodeGroup, position};
use crate::holder::ImportHolder;
use crate::placement::{ClusterSurvey, HolderKind, SurveyedNode};

const MAX_SURVEYED: usize = 256;
const MAX_CONCURRENT_QUERIES: usize = 32;
/// The nodes without copies in a narrow survey.
const SPARE_NODES: usize = 6;
/// The mirrors that count copies although they keep none, so that a loss of all holders is
/// reported.
const WATCHERS: usize = 3;
/// A node is asked for this long after the last sign of it. So a survey needs no scheduler.
const FORGET_AFTER: Duration = Duration::from_secs(60);
/// The copies of a node that has stopped in good order are not replaced for this long.
const RESTART_TIME: Duration = Duration::from_secs(30);
/// A node that is silent for less than this may only be busy.
const BUSY_TIME: Duration = Duration::from_secs(15);
/// A node to which all copies have failed for this long gets none for [`FAILING_PAUSE`].
const FAILING_AFTER: Duration = Duration::from_secs(5);
const FAILING_PAUSE: Duration = Duration::from_secs(30);
/// An exchange of long lists goes on in the next survey.
const SHARE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SurveyScope {
    /// The holders, the seeds and a few more.
    Narrow,
    Wide,
}

#[derive(Debug)]
pub(crate) struct ImportSurveyor {
    pub(crate) holder: ImportHolder,
    pub(crate) spreader: ImportSpreader,
    nodes: Mutex<HashMap<HostId, RememberedNode>>,
}

#[derive(Debug, Clone)]
struct RememberedNode {
    host: Arc<Host>,
    position: u64,
    seen_at: Instant,
    /// Since when it has let every query time out.
    silent_since: Option<Instant>,
    is_holder: bool,
    /// Its counted copies, and their version.
    keys: Arc<HashSet<BlobKey>>,
    version: Option<u64>,
    /// The summaries of this node's lists and of its own, when they were last shared.
    shared: Option<(u64, u64)>,
    stopped_at: Option<Instant>,
    /// The first and the last failure since a copy has succeeded.
    failures: Option<(Instant, Instant)>,
}

impl ImportSurveyor {
    pub(crate) fn new(holder: ImportHolder, spreader: ImportSpreader) -> Self {
        Self {
            holder,
            spreader,
            nodes: Mutex::default(),
        }
    }

    /// Answers another node's survey.
    pub(crate) fn answer(&self, query: &HolderQuery) -> HolderReport {
        if let Some(Ok(id)) = query.stopping.as_deref().map(str::parse) {
            self.update(&id, |node| node.stopped_at = Some(Instant::now()));
        }
        self.holder.report(query)
    }

    pub(crate) async fn discover(&self) {
        let swarm = &self.spreader.swarm;
        let (known, members, holders) = tokio::join!(
            self.spreader.members(),
            NodeGroup::Members.find(swarm),
            NodeGroup::Holders.find(swarm)
        );
        self.remember(known.into_iter().chain(members), false);
        self.remember(holders, true);
        self.nodes
            .lock()
            .retain(|_, node| node.seen_at.elapsed() < FORGET_AFTER);
    }

    fn remember(&self, hosts: impl IntoIterator<Item = Host>, are_holders: bool) {
        let now = Instant::now();
        let mut nodes = self.nodes.lock();
        for host in hosts
            .into_iter()
            .filter(|it| it.id != self.spreader.swarm.me().id)
            .map(Arc::new)
        {
            let node = nodes
                .entry(host.id.clone())
                .or_insert_with(|| RememberedNode {
                    host: host.clone(),
                    position: position(&host.id),
                    seen_at: now,
                    silent_since: None,
                    is_holder: false,
                    keys: Arc::default(),
                    version: None,
                    shared: None,
                    stopped_at: None,
                    failures: None,
                });
            node.host = host;
            node.seen_at = now;
            node.is_holder |= are_holders;
        }
    }

    /// Whether this node counts the copies even if it keeps none. Only nodes that were found
    /// `since` can do that for it.
    pub(crate) fn is_watcher(&self, since: Instant) -> bool {
        let me = self.spreader.swarm.me();
        let own = position(&me.id);
        let precedes = |node: &&RememberedNode| {
            node.host.role == Role::Mirror && node.seen_at >= since && node.position < own
        };
        me.role == Role::Seed || self.nodes.lock().values().filter(precedes).count() < WATCHERS
    }

    pub(crate) fn copy_succeeded(&self, host: &Host) {
        self.remember([host.clone()], true);
        self.update(&host.id, |node| node.failures = None);
    }

    pub(crate) fn copy_failed(&self, host: &Host) {
        let now = Instant::now();
        self.update(&host.id, |node| {
            node.failures.get_or_insert((now, now)).1 = now
        });
    }

    /// Asks the nodes that [`Self::discover`] has found.
    pub(crate) async fn survey(&self, scope: SurveyScope, query: &HolderQuery) -> ClusterSurvey {
        // Before the others are asked. Then of two nodes that both leave, at least one sees that of
        // the other.
        let own = self.holder.report(query);
        let keys = Arc::new(own.keys.iter().flatten().copied().collect());
        let mut survey = ClusterSurvey {
            nodes: vec![surveyed(
                Arc::new(self.spreader.swarm.me().clone()),
                &own,
                keys,
            )],
            has_silent_nodes: false,
            progress: own.received_bytes,
        };
        let asked = stream::iter(self.select(scope))
            .map(|node| async move { (self.ask(&node, query).await, node) });
        let mut answers = asked.buffer_unordered(MAX_CONCURRENT_QUERIES);
        while let Some((answer, before)) = answers.next().await {
            let is_silent = matches!(answer, Err(PeerError::Silent | PeerError::NoPing));
            let silent_since = is_silent.then(|| before.silent_since.unwrap_or_else(Instant::now));
            survey.has_silent_nodes |=
                silent_since.is_some_and(|since| since.elapsed() < BUSY_TIME);
            self.update(&before.host.id, |node| node.silent_since = silent_since);
            let node = self.update(&before.host.id, |node| match answer {
                Ok(report) => {
                    survey.progress = survey.progress.wrapping_add(report.received_bytes);
                    Some(node.reported(&report, before.keys, query.with_cache))
                }
                Err(_) => node.absent(),
            });
            survey.nodes.extend(node.flatten());
        }
        let copies = survey.nodes.iter().map(|node| node.keys.len() as u64);
        survey.progress = copies.fold(survey.progress, u64::wrapping_add);
        survey
    }

    /// Spare nodes are taken from each zone in turn.
    fn select(&self, scope: SurveyScope) -> Vec<RememberedNode> {
        let mut nodes = Vec::from_iter(self.nodes.lock().values().cloned());
        nodes.sort_by_key(|node| node.position);
        let (mut selected, spare): (Vec<_>, Vec<_>) = nodes
            .into_iter()
            .partition(|node| node.is_holder || node.host.role == Role::Seed);
        selected.sort_by_key(|node| node.host.role != Role::Seed);
        let mut turns = HashMap::new();
        let mut spare = Vec::from_iter(spare.into_iter().map(|node| {
            let turn = turns
                .entry(node.host.labels.get("zone").cloned())
                .or_insert(0_usize);
            *turn += 1;
            (*turn, node)
        }));
        spare.sort_by_key(|(turn, _)| *turn);
        if scope == SurveyScope::Narrow {
            spare.truncate(SPARE_NODES);
        }
        selected.extend(spare.into_iter().map(|(_, node)| node));
        selected.truncate(MAX_SURVEYED);
        selected
    }

    /// A node counts and takes only copies of images that it knows, so it first gets the entries
    /// that it lacks.
    async fn ask(
        &self,
        node: &RememberedNode,
        query: &HolderQuery,
    ) -> Result<HolderReport, PeerError> {
        let query = HolderQuery {
            known_version: node.version,
            ..query.clone()
        };
        let peers = &self.spreader.peers;
        let report = peers.holder_report(&node.host, &query).await?;
        let own = self.spreader.known.lists().summary();
        if own == report.lists || node.shared == Some((own, report.lists)) {
            return Ok(report);
        }
        let shared = timeout(SHARE_TIMEOUT, self.spreader.share_with(&node.host)).await;
        let report = peers.holder_report(&node.host, &query).await?;
        if shared == Ok(Some(())) {
            self.update(&node.host.id, |node| {
                node.shared = Some((own, report.lists))
            });
        }
        Ok(report)
    }

    fn update<T>(&self, id: &HostId, change: impl FnOnce(&mut RememberedNode) -> T) -> Option<T> {
        self.nodes.lock().get_mut(id).map(change)
    }
}

impl RememberedNode {
    /// `known` are the keys whose version the query has named.
    fn reported(
        &mut self,
        report: &HolderReport,
        known: Arc<HashSet<BlobKey>>,
        with_cache: bool,
    ) -> SurveyedNode {
        let keys = report
            .keys
            .as_ref()
            .map_or(known, |keys| Arc::new(keys.iter().copied().collect()));
        self.seen_at = Instant::now();
        if !with_cache {
            self.is_holder = !keys.is_empty();
            self.keys = keys.clone();
            self.version = Some(report.version);
        }
        let room = self.usable_room(report.room);
        SurveyedNode {
            room,
            ..surveyed(self.host.clone(), report, keys)
        }
    }

    fn absent(&self) -> Option<SurveyedNode> {
        let is_expected = self
            .stopped_at
            .is_some_and(|at| at.elapsed() < RESTART_TIME);
        is_expected.then(|| self.as_last_seen(HolderStanding::Stopping))
    }

    fn usable_room(&mut self, room: u64) -> u64 {
        self.failures = self
            .failures
            .filter(|(_, last)| last.elapsed() < FAILING_PAUSE * 2);
        let is_failing = |(first, last): (Instant, Instant)| {
            last - first >= FAILING_AFTER && last.elapsed() < FAILING_PAUSE
        };
        if self.failures.is_some_and(is_failing) {
            0
        } else {
            room
        }
    }

    fn as_last_seen(&self, standing: HolderStanding) -> SurveyedNode {
        SurveyedNode {
            host: self.host.clone(),
            position: self.position,
            kind: HolderKind::of(&self.host),
            standing,
            room: 0,
            kept_bytes: 0,
            keys: self.keys.clone(),
        }
    }
}

fn surveyed(host: Arc<Host>, report: &HolderReport, keys: Arc<HashSet<BlobKey>>) -> SurveyedNode {
    SurveyedNode {
        position: position(&host.id),
        kind: HolderKind::of(&host),
        host,
        standing: report.standing,
        room: report.room,
        kept_bytes: report.kept_bytes,
        keys,
    }
}
