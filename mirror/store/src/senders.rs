//! Which registries have sent a content to an anonymous request. Only that makes it public under a
//! registry's name. In the store for private content, the senders have sent it to a login.
//!
//! The records are in a table of the index. What was stored before that table existed, except for
//! imports, becomes *presumed* public when the store opens. The record of held content is never
//! dropped.

use std::collections::HashMap;
use std::fmt;
use std::str::FromStr;

use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use darner_proto::name::RegistryName;

use super::ContentStore;
use super::encoding::{unversioned, versioned};
use super::index::{IndexChange, IndexTable, LoadedIndex, StoreIndex};
use super::ledger::Ledger;

/// After this many new records, those of content that is not held are dropped.
const PRUNE_AFTER: usize = 50_000;
/// The limit on the names of one content's senders, which must fit into a header. Further
/// registries are not recorded.
const MAX_TEXT: usize = 2048;
const PRESUMED_MARK: &str = "?";
/// This key of the store's state is set once senders are recorded.
pub(super) const MIGRATED: &[u8] = b"senders";

/// The registries that have sent some bytes to an anonymous request. As text, a list with commas:
/// `docker.io,quay.io`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Senders {
    registries: Vec<RegistryName>,
    is_presumed: bool,
}

impl Senders {
    /// For bytes that were taken as public, but whose senders are not on record.
    pub const PRESUMED: Self = Self {
        registries: Vec::new(),
        is_presumed: true,
    };

    pub fn only(registry: &RegistryName) -> Self {
        Self {
            registries: vec![registry.clone()],
            is_presumed: false,
        }
    }

    pub fn contains(&self, registry: &RegistryName) -> bool {
        self.registries.contains(registry)
    }

    pub fn registries(&self) -> &[RegistryName] {
        &self.registries
    }

    pub fn has_registry(&self) -> bool {
        !self.registries.is_empty()
    }

    pub fn is_presumed(&self) -> bool {
        self.is_presumed
    }

    /// Whether nothing suggests that the bytes are public, as for imports and files.
    pub fn is_empty(&self) -> bool {
        self.registries.is_empty() && !self.is_presumed
    }

    /// Adds further senders of the same bytes.
    pub fn add(&mut self, other: &Self) {
        self.is_presumed |= other.is_presumed;
        for registry in &other.registries {
            let length: usize = self
                .registries
                .iter()
                .chain([registry])
                .map(|name| name.as_str().len() + 1)
                .sum();
            if length < MAX_TEXT && !self.contains(registry) {
                self.registries.push(registry.clone());
            }
        }
    }

    /// Narrows the senders to those that have also sent further bytes of the content.
    pub fn narrow(&mut self, other: &Self) {
        let seem_public = !self.is_empty() && !other.is_empty();
        self.registries.retain(|registry| other.contains(registry));
        self.is_presumed =
            seem_public && (self.is_presumed || other.is_presumed || self.registries.is_empty());
    }
}

impl fmt::Display for Senders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.registries.iter().map(RegistryName::as_str);
        f.write_str(
            &Vec::from_iter(names.chain(self.is_presumed.then_some(PRESUMED_MARK))).join(","),
        )
    }
}

impl FromStr for Senders {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        if text.len() > MAX_TEXT {
            return Err(Invalid::new("list of senders", "is longer than 2 KiB"));
        }
        let mut senders = Self::default();
        for name in text.split_terminator(',') {
            match name {
                PRESUMED_MARK => senders.is_presumed = true,
                name => senders.registries.push(name.parse()?),
            }
        }
        Ok(senders)
    }
}

#[derive(Debug)]
pub(super) struct SenderRecords {
    by_content: HashMap<Digest, Senders>,
    prune_at: usize,
}

impl SenderRecords {
    pub(super) fn load(loaded: &LoadedIndex) -> Self {
        let rows = loaded.senders.iter().filter_map(|(key, value)| {
            let text = std::str::from_utf8(unversioned(value)?).ok()?;
            Some((Digest::from_wire(key).ok()?, text.parse().ok()?))
        });
        let by_content: HashMap<_, _> = rows.collect();
        // Not at once, since the runtime's files count as held only after the first scan.
        let prune_at = (loaded.blobs.len() + PRUNE_AFTER).max(by_content.len() + PRUNE_AFTER / 50);
        Self {
            by_content,
            prune_at,
        }
    }

    /// Presumes the blobs public whose senders were never recorded, or were lost with their entries
    /// in the index. `linked` is what an earlier version has linked to public repositories.
    pub(super) fn migrate(
        &mut self,
        index: &StoreIndex,
        ledger: &Ledger,
        linked: Vec<Digest>,
    ) -> Vec<IndexChange> {
        let (mut presumed, mut changes) = (ledger.all_unverified(), Vec::new());
        if index.get(IndexTable::State, MIGRATED).is_none() {
            // A seed has no link to a layer that it has only read for other nodes.
            presumed.extend(ledger.keys());
            changes.push(IndexChange::set(
                IndexTable::State,
                MIGRATED.to_vec(),
                versioned(0),
            ));
        }
        presumed.retain(|digest| ledger.listed(digest).is_none());
        presumed.extend(
            linked
                .into_iter()
                .filter(|digest| ledger.size_of(digest).is_some()),
        );
        presumed.retain(|digest| !self.by_content.contains_key(digest));
        changes.extend(
            presumed
                .into_iter()
                .filter_map(|digest| self.add(digest, &Senders::PRESUMED)),
        );
        changes
    }

    fn add(&mut self, digest: Digest, senders: &Senders) -> Option<IndexChange> {
        let known = self.by_content.entry(digest).or_default();
        let before = known.clone();
        known.add(senders);
        (*known != before).then(|| {
            let mut value = versioned(0);
            value.extend(known.to_string().bytes());
            IndexChange::set(IndexTable::Senders, digest.to_wire(), value)
        })
    }
}

impl ContentStore {
    pub fn senders(&self, digest: &Digest) -> Senders {
        self.inner
            .senders
            .lock()
            .by_content
            .get(digest)
            .cloned()
            .unwrap_or_default()
    }

    pub fn is_sent_by(&self, registry: &RegistryName, digest: &Digest) -> bool {
        self.inner
            .senders
            .lock()
            .by_content
            .get(digest)
            .is_some_and(|senders| senders.contains(registry))
    }

    /// Whether the registry has sent the content, or the content is presumed public.
    pub fn may_be_sent_by(&self, registry: &RegistryName, digest: &Digest) -> bool {
        self.inner
            .senders
            .lock()
            .by_content
            .get(digest)
            .is_some_and(|senders| senders.is_presumed || senders.contains(registry))
    }

    /// Records senders of bytes that have matched the digest.
    pub fn add_senders(&self, digest: &Digest, senders: &Senders) {
        if senders.is_empty() {
            return;
        }
        let (mut records, mut changes) = (self.inner.senders.lock(), Vec::new());
        if records.by_content.len() >= records.prune_at {
            let mut ledger = self.inner.ledger.lock();
            let dropped = records.by_content.extract_if(|digest, _| {
                ledger.size_of(digest).is_none() && ledger.partial(digest).is_none()
            });
            changes.extend(
                dropped
                    .map(|(digest, _)| IndexChange::remove(IndexTable::Senders, digest.to_wire())),
            );
            records.prune_at = records.by_content.len() + PRUNE_AFTER;
        }
        changes.extend(records.add(*digest, senders));
        if !changes.is_empty() {
            self.inner.submit_best_effort(changes);
        }
    }
}

#[cfg(test)]
mod tests {
    use darner_proto::name::Repository;
    use darner_proto::peer::ResolveTarget;

    use super::*;
    use crate::records::link_key;
    use crate::{LinkRecord, StoreOptions};

    #[test]
    fn joined_bytes_have_only_their_common_senders() {
        for (one, other, joined) in [
            ("a.io,b.io", "b.io", "b.io"),
            ("a.io", "b.io", "?"),
            ("a.io", "?", "?"),
            ("a.io,?", "", ""),
        ] {
            let mut senders: Senders = one.parse().unwrap();
            senders.narrow(&other.parse().unwrap());
            assert_eq!(senders.to_string(), joined);
        }
    }

    #[test]
    fn a_list_of_senders_is_bounded() {
        let mut senders = Senders::PRESUMED;
        for number in 0..1000 {
            senders.add(&format!("r{number}.io").parse().unwrap());
        }
        assert_eq!(senders.to_string().parse::<Senders>().unwrap(), senders);
        for invalid in [",", "a/b", &"a,".repeat(MAX_TEXT)] {
            assert!(invalid.parse::<Senders>().is_err());
        }
    }

    #[tokio::test]
    async fn only_content_of_earlier_versions_is_presumed_public_and_protected() {
        let directory = tempfile::tempdir().unwrap();
        let open = || {
            ContentStore::open(
                StoreOptions::new(directory.path().join("store"), Some(1 << 20)),
                &Default::default(),
            )
            .unwrap()
        };
        let repository = Repository {
            registry: "r.test".parse().unwrap(),
            name: "app".parse().unwrap(),
        };
        let (store, texts) = (open(), ["old", "new", "got"]);
        let digests @ [old, new, sent] = texts.map(|text| Digest::sha256(text.as_bytes()));
        for (digest, text) in digests.iter().zip(texts) {
            store.put(digest, text.into()).await.unwrap();
        }
        store.set_public(&repository, 1).unwrap();
        let of_0_3_0 = vec![1, 0, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0];
        store
            .add_links(
                &repository,
                &[(new, LinkRecord::decode(&of_0_3_0).unwrap())],
            )
            .unwrap();
        store.add_senders(&sent, &Senders::only(&repository.registry));
        store
            .inner
            .index
            .commit(vec![IndexChange::set(
                IndexTable::Links,
                link_key(&repository, &old),
                of_0_3_0,
            )])
            .unwrap();
        drop(store);

        let store = open();
        assert_eq!(
            digests.map(|digest| store.senders(&digest).to_string()),
            ["?", "", "r.test"]
        );
        let records = store.inner.records.lock();
        assert_eq!([old, new].map(|digest| records.is_protected(&repository, Some(&ResolveTarget::Blob(digest)))), [true, false]);
        drop(records);
        store
            .inner
            .index
            .commit(vec![IndexChange::remove(
                IndexTable::State,
                MIGRATED.to_vec(),
            )])
            .unwrap();
        drop(store);
        assert_eq!(open().senders(&new), Senders::PRESUMED);
    }
}
