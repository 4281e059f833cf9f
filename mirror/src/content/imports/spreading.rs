//! Brings the list of imported images to this node, and without a manager to the others.
//!
//! An import decides what a tag means. So a node that has a manager takes the list from no other process, and one compromised
//! node cannot change it. Without a manager all members are trusted alike.

use std::time::Duration;

use darner_proto::id::Host;
use darner_proto::imports::{ImportExchange, members_key};
use darner_service::directory::imports::ManagerImports;
use darner_service::gossip::GossipHandle;
use futures_util::{StreamExt as _, stream};
use tokio::time::sleep;

use super::KnownImports;
use crate::sources::swarm::{PeerError, Peers, SwarmHandle};

/// The pause between exchanges with another node. They repair what a node has missed: changes are sent to it at once.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(30);
/// The first pause of a node that has just started or has failed to reach its source. It doubles.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const MAX_CONCURRENT_EXCHANGES: usize = 32;
/// More rounds than the longest list needs. Another node cannot keep an exchange open with new summaries.
const MAX_ROUNDS: usize = 200;

/// Clones share the state.
#[derive(Debug, Clone)]
pub(crate) struct ImportSpreader {
    pub(crate) known: KnownImports,
    pub(crate) manager: Option<ManagerImports>,
    pub(crate) gossip: Option<GossipHandle>,
    pub(crate) swarm: SwarmHandle,
    pub(crate) peers: Peers,
}

impl ImportSpreader {
    /// Runs until it is dropped.
    pub(crate) async fn run(&self) {
        let follow = async {
            match &self.manager {
                Some(manager) => self.follow_manager(manager).await,
                None => self.follow_members().await,
            }
        };
        let announce = async {
            let mut list = self.known.watch();
            if list.wait_for(|list| list.summary() != 0).await.is_ok() {
                self.swarm.announce(vec![members_key()]);
            }
        };
        tokio::join!(follow, announce);
    }

    async fn follow_manager(&self, manager: &ManagerImports) {
        manager.confirm(self.known.list().summary());
        let mut pause = FIRST_PAUSE;
        loop {
            match self.exchange(|message| manager.exchange(message)).await {
                Some(summary) => {
                    manager.confirm(summary);
                    pause = FIRST_PAUSE;
                }
                None => {
                    sleep(pause).await;
                    pause = EXCHANGE_INTERVAL.min(pause * 2);
                }
            }
            manager.changed().await;
        }
    }

    /// Asks the owners in turn. Pauses are short at first, since the first nodes that it finds may be as new as this one.
    async fn follow_members(&self) {
        let mut pause = FIRST_PAUSE;
        for turn in 0.. {
            let others = self.others(self.swarm.owners());
            if let Some(other) = others.get(turn % others.len().max(1)) {
                self.exchange_with(other).await;
                pause = EXCHANGE_INTERVAL.min(pause * 2);
            }
            sleep(pause).await;
        }
    }

    /// Sends this node's changes to all nodes that it knows. Returns the number that it has not reached.
    pub(crate) async fn tell_members(&self) -> usize {
        let live = match &self.gossip {
            Some(gossip) => gossip.live().await.unwrap_or_default(),
            None => Vec::new(),
        };
        let mut hosts = self.swarm.owners();
        hosts.extend(live.iter().filter_map(|member| member.host()));
        let exchanges = stream::iter(self.others(hosts))
            .map(|host| async move { self.exchange_with(&host).await })
            .buffer_unordered(MAX_CONCURRENT_EXCHANGES);
        let summaries: Vec<_> = exchanges.collect().await;
        summaries.iter().filter(|it| it.is_none()).count()
    }

    /// Answers another node; `None` in a cluster with a manager.
    pub(crate) async fn answer(&self, mut theirs: ImportExchange) -> Option<ImportExchange> {
        if self.manager.is_some() {
            return None;
        }
        self.known.merge(std::mem::take(&mut theirs.images)).await;
        Some(self.known.list().answer(&theirs))
    }

    fn others(&self, mut hosts: Vec<Host>) -> Vec<Host> {
        hosts.retain(|host| host.id != self.swarm.me().id);
        hosts.sort_by(|one, other| one.id.cmp(&other.id));
        hosts.dedup_by(|one, other| one.id == other.id);
        hosts
    }

    async fn exchange_with(&self, host: &Host) -> Option<u64> {
        let send = |message| async move {
            let answer = self.peers.exchange_imports(host, &message).await;
            let log = |error: &PeerError| tracing::debug!(host = %host.id, %error, "cannot exchange the list of imported images");
            answer.inspect_err(log).ok()
        };
        self.exchange(send).await
    }

    /// Exchanges messages until the lists agree, or a round changes neither. Returns the other's summary.
    async fn exchange<F: Future<Output = Option<ImportExchange>>>(
        &self,
        send: impl Fn(ImportExchange) -> F,
    ) -> Option<u64> {
        let (mut message, mut before) = (self.known.list().greeting(), None);
        for _ in 0..MAX_ROUNDS {
            let mut theirs = send(message).await?;
            self.known.merge(std::mem::take(&mut theirs.images)).await;
            message = self.known.list().answer(&theirs);
            let summaries = Some((message.summary, theirs.summary));
            if message.summary == theirs.summary || summaries == before {
                return Some(theirs.summary);
            }
            before = summaries;
        }
        None
    }
}
