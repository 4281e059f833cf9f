//! Brings the list of imported images to this node, and without a manager to the others.
//!
//! An import decides what a tag resolves to. So a node that has a manager takes names from no other
//! process, and one compromised node cannot change them: what it sends stays unconfirmed. Without a
//! manager all members are trusted alike.

use std::time::Duration;

use darner_mirror_peer_client::{PeerError, Peers, SwarmHandle};
use darner_proto::id::{Host, Role};
use darner_proto_reports::imports::{ImportExchange, ImportLists, ImportSender};
use darner_service::backoff::Pauses;
use darner_service_directory::imports::ManagerImports;
use darner_service_gossip::GossipHandle;
use futures_util::{StreamExt as _, stream};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::KnownImports;

/// The pauses between exchanges, which repair what either side has missed: changes are sent at
/// once. They are short after a start or a failure.
const PAUSES: Pauses = Pauses::new(Duration::from_millis(250), Duration::from_secs(30));
const MAX_CONCURRENT_EXCHANGES: usize = 32;
/// More rounds than the longest list needs. Another node cannot keep an exchange open with new
/// summaries.
const MAX_ROUNDS: usize = 200;

/// Clones share the state.
#[derive(Debug, Clone)]
pub struct ImportSpreader {
    pub known: KnownImports,
    pub manager: Option<ManagerImports>,
    pub gossip: Option<GossipHandle>,
    pub swarm: SwarmHandle,
    pub peers: Peers,
    /// For the manager: the ids of images, each with the copies that this node has counted.
    pub copies: watch::Sender<Vec<(u64, usize)>>,
}

impl ImportSpreader {
    /// Runs until it is dropped.
    pub async fn run(&self) {
        match &self.manager {
            Some(manager) => self.follow_manager(manager).await,
            None => self.follow_members().await,
        }
    }

    async fn follow_manager(&self, manager: &ManagerImports) {
        manager.confirm(self.known.lists().confirmed().summary());
        let mut copies = self.copies.subscribe();
        let mut pause = PAUSES.first;
        loop {
            let counted = copies.borrow_and_update().clone();
            if self.exchange_with_manager(manager, counted).await.is_none() {
                sleep(pause).await;
                pause = PAUSES.after(pause);
                continue;
            }
            pause = PAUSES.first;
            // A manager forgets unconfirmed entries and counts when it restarts.
            tokio::select! {
                () = manager.changed() => {}
                _ = copies.changed() => {}
                () = sleep(PAUSES.longest) => {}
            }
        }
    }

    /// Takes the manager's entries, and then reports those that it lacks.
    async fn exchange_with_manager(
        &self,
        manager: &ManagerImports,
        copies: Vec<(u64, usize)>,
    ) -> Option<()> {
        let me = self.swarm.me();
        let send = |message| {
            let node = Some(ImportSender {
                id: me.id.to_string(),
                is_seed: me.role == Role::Seed,
            });
            manager.exchange(ImportExchange { node, ..message })
        };
        let theirs = self
            .exchange(|message| {
                send(ImportExchange {
                    images: Vec::new(),
                    ..message
                })
            })
            .await?;
        manager.confirm(theirs.summary);
        // This also tells the manager that the list has arrived, sooner than a keep-alive would.
        if !copies.is_empty() || theirs.ids.is_some() {
            send(ImportExchange {
                copies,
                ..self.known.lists().confirmed().greeting()
            })
            .await?;
        }
        self.offer(&theirs, send).await
    }

    /// Sends the entries that the sender of `theirs` lacks.
    async fn offer<F: Future<Output = Option<ImportExchange>>>(
        &self,
        theirs: &ImportExchange,
        send: impl Fn(ImportExchange) -> F,
    ) -> Option<()> {
        let lists = self.known.lists();
        for batch in lists.offers(theirs) {
            let images = batch.into_iter().cloned().collect();
            send(ImportExchange {
                images,
                ..lists.inventory()
            })
            .await?;
        }
        Some(())
    }

    /// Makes another node know all images that this one knows, so that it keeps their content.
    pub(crate) async fn share_with(&self, host: &Host) -> Option<()> {
        if self.manager.is_none() {
            return self.exchange_with(host).await.map(drop);
        }
        let send = |message| async move { self.peers.offer_imports(host, &message).await.ok() };
        self.offer(&send(ImportExchange::default()).await?, send)
            .await
    }

    /// Takes another node's images as unconfirmed; `None` in a cluster without a manager.
    pub(crate) async fn take_offer(&self, mut theirs: ImportExchange) -> Option<ImportExchange> {
        self.manager.as_ref()?;
        // No content is removed on a node's word.
        theirs.images.retain(|image| !image.is_removed());
        self.known
            .merge(theirs.images, ImportLists::take_unconfirmed)
            .await;
        Some(self.known.lists().inventory())
    }

    /// Asks the owners in turn. Pauses are short at first, since the first nodes that it finds may
    /// be as new as this one.
    async fn follow_members(&self) {
        let mut pause = PAUSES.first;
        for turn in 0..usize::MAX {
            let others = self.others(self.swarm.owners());
            if let Some(other) = others.get(turn % others.len().max(1)) {
                self.exchange_with(other).await;
                pause = PAUSES.after(pause);
            }
            sleep(pause).await;
        }
    }

    /// Exchanges changes with all nodes that this one knows. Returns the number that it has not
    /// reached.
    pub(crate) async fn tell_members(&self) -> usize {
        let exchanges = stream::iter(self.members().await)
            .map(|host| async move { self.exchange_with(&host).await })
            .buffer_unordered(MAX_CONCURRENT_EXCHANGES);
        let summaries: Vec<_> = exchanges.collect().await;
        summaries.iter().filter(|it| it.is_none()).count()
    }

    /// The other nodes that are known without a request: the owners, and the members of a cluster
    /// without servers.
    pub(crate) async fn members(&self) -> Vec<Host> {
        let live = match &self.gossip {
            Some(gossip) => gossip.live().await.unwrap_or_default(),
            None => Vec::new(),
        };
        let mut hosts = self.swarm.owners();
        hosts.extend(live.iter().filter_map(|member| member.host()));
        self.others(hosts)
    }

    /// Answers another node; `None` in a cluster with a manager.
    pub async fn answer(&self, mut theirs: ImportExchange) -> Option<ImportExchange> {
        if self.manager.is_some() {
            return None;
        }
        self.known
            .merge(std::mem::take(&mut theirs.images), ImportLists::confirm)
            .await;
        Some(self.known.lists().confirmed().answer(&theirs))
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
        Some(self.exchange(send).await?.summary)
    }

    /// Exchanges messages until the lists agree, or a round changes neither. Returns the other's
    /// last message.
    async fn exchange<F: Future<Output = Option<ImportExchange>>>(
        &self,
        send: impl Fn(ImportExchange) -> F,
    ) -> Option<ImportExchange> {
        let (mut message, mut before) = (self.known.lists().confirmed().greeting(), None);
        for _ in 0..MAX_ROUNDS {
            let mut theirs = send(message).await?;
            self.known
                .merge(std::mem::take(&mut theirs.images), ImportLists::confirm)
                .await;
            message = self.known.lists().confirmed().answer(&theirs);
            let summaries = Some((message.summary, theirs.summary));
            if message.summary == theirs.summary || summaries == before {
                return Some(theirs);
            }
            before = summaries;
        }
        None
    }
}
