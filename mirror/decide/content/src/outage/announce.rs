//! Announces the [`keys`] under which other nodes find this node in an outage.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use darner_mirror_peer_client::sessions::SessionInput;
use darner_mirror_store::{ContentStore, StoreSubscription, TagRecord};
use darner_proto::digest::Digest;
use darner_proto::id::registry_key;
use darner_proto::name::{Reference, RegistryName, Repository, Tag};
use darner_proto::peer::ResolveTarget;
use darner_proto_reports::outage::choice::TagClaim;
use darner_proto_reports::outage::entries::OutageEntries;
use darner_proto_reports::outage::knowledge::{KnownManifest, choose_for_probe};
use darner_service::shutdown::ProcessShutdown;
use futures_util::FutureExt as _;
use futures_util::future::select_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::RuntimeView;
use super::holder::HolderRules;
use super::keys;
use super::periods::ConfirmedPeriod;
use crate::{ContentService, PrivateContent};

/// A pull then causes only a few scans, and is covered right after its end.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// For changes that have no event: a tag that is confirmed again, a new link to stored content, and
/// new rules.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
const UNANSWERED_PROBE_INTERVAL: Duration = Duration::from_secs(600);

/// Waits for the changes that decide what a node would give out in an outage.
#[derive(Debug)]
pub struct OutageChanges {
    stores: Vec<(StoreSubscription, watch::Receiver<()>)>,
    runtime: watch::Receiver<Arc<RuntimeView>>,
    entries: watch::Receiver<OutageEntries>,
}

impl OutageChanges {
    pub async fn next(&mut self) {
        let of_stores = self.stores.iter_mut().flat_map(|(events, names)| {
            [
                events.recv().map(drop).boxed(),
                names.changed().map(drop).boxed(),
            ]
        });
        let others = [
            self.runtime.changed().map(drop).boxed(),
            self.entries.changed().map(drop).boxed(),
        ];
        select_all(of_stores.chain(others)).await;
    }

    pub fn skip_pending(&mut self) {
        self.runtime.mark_unchanged();
        self.entries.mark_unchanged();
        for (events, names) in &mut self.stores {
            events.skip_pending();
            names.mark_unchanged();
        }
    }
}

impl ContentService {
    /// The service must outlive the result.
    pub fn outage_changes(&self) -> OutageChanges {
        let stores = [
            Some(&self.0.public.parts().store),
            self.0.private.as_ref().map(PrivateContent::store),
        ];
        let watch = |store: &ContentStore| (store.events(), store.name_changes());
        OutageChanges {
            stores: stores.into_iter().flatten().map(watch).collect(),
            runtime: self.0.outage.0.runtime.subscribe(),
            entries: self.0.outage.0.entries.subscribe(),
        }
    }

    /// Runs until the process drains. While `open_in_outage` is empty, it scans nothing.
    pub async fn announce_for_outages(self, shutdown: ProcessShutdown) {
        let scans = async {
            let (mut changes, mut probed_at) = (self.outage_changes(), HashMap::new());
            let mut entries = self.0.outage.0.entries.subscribe();
            loop {
                if entries.borrow().open_in_outage.is_empty() {
                    self.0.resolver.set_listed_manifests(HashMap::new());
                    self.replace_announced(HashSet::new()).await;
                    // The sender is in `self`.
                    let _ = entries.wait_for(|it| !it.open_in_outage.is_empty()).await;
                }
                changes.skip_pending();
                let (service, began_at) = (self.clone(), Instant::now());
                let keys = tokio::task::spawn_blocking(move || {
                    let rules = HolderRules::of(&service)?;
                    rules.private.store().demote_future_tags();
                    Some((rules.keys(), rules.listed_manifests()))
                });
                if let Ok(Some((mut keys, listed))) = keys.await {
                    keys.extend(listed.keys().map(registry_key));
                    self.probe_unanswered(listed.keys(), &mut probed_at);
                    self.0.resolver.set_listed_manifests(listed);
                    self.replace_announced(keys).await;
                }
                // Scans take a tenth of the time at most, however many images a node holds.
                let pause = (began_at.elapsed() * 9).clamp(DEBOUNCE, SCAN_INTERVAL);
                let _ = tokio::join!(timeout(SCAN_INTERVAL, changes.next()), sleep(pause));
            }
        };
        tokio::select! {
            () = scans => {}
            () = shutdown.draining() => self.replace_announced(HashSet::new()).await,
        }
    }

    /// A node opens nothing of a registry that has never answered it, and containerd's images may
    /// be from before the install.
    fn probe_unanswered<'r>(
        &self,
        registries: impl Iterator<Item = &'r RegistryName>,
        probed_at: &mut HashMap<RegistryName, Instant>,
    ) {
        probed_at.retain(|_, at| at.elapsed() < UNANSWERED_PROBE_INTERVAL);
        for upstream in registries.filter_map(|it| self.0.resolver.upstreams().get(it)) {
            if !self.is_answered_by(&upstream) && !probed_at.contains_key(upstream.name()) {
                probed_at.insert(upstream.name().clone(), Instant::now());
                upstream.start_probe();
            }
        }
    }

    async fn replace_announced(&self, keys: HashSet<Digest>) {
        let before = std::mem::replace(&mut *self.0.outage.0.announced.lock(), keys.clone());
        let (new, gone) = (
            Vec::from_iter(&keys - &before),
            Vec::from_iter(&before - &keys),
        );
        let swarm = &self.0.public.parts().swarm;
        if !new.is_empty() {
            swarm.send_input(SessionInput::Held(new)).await;
        }
        if !gone.is_empty() {
            swarm.send_input(SessionInput::Withdrawn(gone)).await;
        }
    }
}

impl HolderRules<'_> {
    /// A few names of each registry for probes, by tag where there is one: other nodes learn them.
    fn listed_manifests(&self) -> HashMap<RegistryName, Vec<KnownManifest>> {
        let store = self.private.store();
        let stored = store.repositories().into_iter().flat_map(|it| {
            let tags = it.tags.into_iter().map(|(tag, _)| Reference::Tag(tag));
            let names = tags.chain(it.manifests.into_iter().map(Reference::Digest));
            names.map(move |name| (it.repository.clone(), name))
        });
        let mut listed = HashMap::<_, Vec<KnownManifest>>::new();
        for (repository, reference) in stored.chain(self.runtime.names.keys().cloned()) {
            let target = ResolveTarget::Manifest(reference.clone());
            if self.service.opens_in_outage(&repository)
                && self.public.public_since(&repository).is_none()
                && self.objection(&repository, &target).is_none()
            {
                listed
                    .entry(repository.registry)
                    .or_default()
                    .push(KnownManifest {
                        repository: repository.name,
                        reference,
                        is_public: false,
                    });
            }
        }
        listed
            .into_iter()
            .map(|(registry, all)| (registry, choose_for_probe(all)))
            .collect()
    }

    fn keys(&self) -> HashSet<Digest> {
        let is_shared = |repository: &Repository| {
            self.service.opens_in_outage(repository)
                && self.private.sharing.is_shared(&repository.registry)
        };
        let (store, mut found) = (self.private.store(), HashSet::new());

        let links = store.links_in(is_shared);
        for (digest, repositories) in links.iter().chain(&self.runtime.listed_by) {
            let linked = || links.get(digest).into_iter().flatten().map(|it| &**it);
            let registries = repositories
                .iter()
                .filter(|it| is_shared(it))
                .map(|it| &it.registry);
            let open =
                registries.filter(|registry| self.content(registry, digest, linked()).is_some());
            found.extend(open.map(|registry| keys::content(registry, digest)));
        }

        let mut tags = HashMap::<(Repository, Tag), Option<TagRecord>>::new();
        for (repository, reference) in self.runtime.names.keys() {
            if let Reference::Tag(tag) = reference {
                tags.insert((repository.clone(), tag.clone()), None);
            }
        }
        for records in store.repositories() {
            let named = |(tag, record)| ((records.repository.clone(), tag), Some(record));
            tags.extend(records.tags.into_iter().map(named));
        }
        for ((repository, tag), stored) in tags.into_iter().filter(|it| is_shared(&it.0.0)) {
            for record in self
                .claims(&repository, &tag, stored)
                .iter()
                .filter_map(TagClaim::record)
            {
                let periods =
                    ConfirmedPeriod::around(record.pulled_ms).filter(|_| record.pulled_ms > 0);
                found.extend(periods.map(|period| period.key(&repository, &tag)));
                found.insert(keys::tag(&repository, &tag));
            }
        }

        for (repository, target, _) in [store.withdrawals(), self.public.withdrawals()].concat() {
            if let Some(target @ ResolveTarget::Manifest(reference)) = &target
                && is_shared(&repository)
                && self.objection(&repository, target).is_some()
            {
                found.insert(keys::objection(&repository, reference));
            }
        }
        found
    }
}
