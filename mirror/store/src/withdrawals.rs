//! What upstream has refused or reported as missing, and when. A withdrawal outranks older records,
//! those of other nodes too, so it is also kept for names that this node never held.
//!
//! The `target` of a withdrawal is `None` for the whole repository.
//!
//! 10,000 are kept, in a table of the index. Those without [protection](super::protection) are
//! dropped first. The record that a dropped withdrawal has outranked is dropped with it.

use std::collections::HashMap;

use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::ResolveTarget;

use super::index::{IndexChange, IndexTable, LoadedIndex};
use super::protection::UNPROTECTED_SHARE;
use super::records::StoreRecords;
use super::{ContentStore, RecordsToRemove, StoreError, blocking, now_ms, records};

/// About two megabytes.
const MAX_WITHDRAWALS: usize = 10_000;

type WithdrawalKey = (Repository, Option<ResolveTarget>);

/// Ordered as they are dropped: first those of names that were never held, of which a client can
/// cause any number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WithdrawalRecord {
    was_held: bool,
    at_ms: u64,
    is_protected: bool,
}

/// `was_held` and `is_protected` by the stored byte. The order is part of the format.
const FLAGS: [(bool, bool); 4] = [(false, false), (true, true), (true, false), (false, true)];

#[derive(Debug, Default)]
pub(super) struct Withdrawals(HashMap<WithdrawalKey, WithdrawalRecord>);

impl ContentStore {
    /// Unix milliseconds at which upstream refused `target`, unless upstream has served it since.
    pub fn withdrawn_at(
        &self,
        repository: &Repository,
        target: Option<&ResolveTarget>,
    ) -> Option<u64> {
        let key = (repository.clone(), target.cloned());
        Some(self.inner.records.lock().withdrawals.0.get(&key)?.at_ms)
    }

    /// All withdrawals, with their times.
    pub fn withdrawals(&self) -> Vec<(Repository, Option<ResolveTarget>, u64)> {
        let records = self.inner.records.lock();
        let all = records.withdrawals.0.iter();
        all.map(|((repository, target), it)| (repository.clone(), target.clone(), it.at_ms))
            .collect()
    }

    /// Records that upstream refused `target` at `at_ms`. If that outdates a record of this node,
    /// waits until it is durable, and returns true.
    pub async fn withdraw(
        &self,
        repository: &Repository,
        target: Option<&ResolveTarget>,
        at_ms: u64,
    ) -> bool {
        let was_held = match target {
            None => self.public_since(repository).is_some(),
            Some(ResolveTarget::Manifest(Reference::Tag(tag))) => {
                self.tag(repository, tag).is_some()
            }
            Some(ResolveTarget::Manifest(Reference::Digest(digest))) => self
                .link(repository, digest)
                .is_some_and(|link| link.manifest),
            Some(ResolveTarget::Blob(digest)) => self
                .link(repository, digest)
                .is_some_and(|link| !link.manifest),
        };
        let outdates = was_held && self.withdrawn_at(repository, target).is_none();
        let key = (repository.clone(), target.cloned());
        log_failure(self.inner.record(|records| {
            let is_protected = was_held && records.is_protected(repository, target);
            let mut changes = records.set_withdrawal(
                key,
                WithdrawalRecord {
                    was_held,
                    at_ms,
                    is_protected,
                },
            );
            if target.is_none() && was_held {
                changes.extend(records.set_public(repository, None, now_ms()));
            }
            changes
        }));
        self.inner.name_changes.send_replace(());
        if outdates {
            let inner = self.inner.clone();
            let written = blocking(move || inner.index.commit(Vec::new())).await;
            log_failure(written.and_then(|written| written));
        }
        outdates
    }

    /// Records that upstream served `target` at `at_ms`. Returns false if upstream has refused it
    /// since.
    pub fn reinstate(
        &self,
        repository: &Repository,
        target: Option<&ResolveTarget>,
        at_ms: u64,
    ) -> bool {
        match self.withdrawn_at(repository, target) {
            None => true,
            // A time in the future is from a clock that has been set back.
            Some(withdrawn) if at_ms < withdrawn && withdrawn <= now_ms() => false,
            Some(_) => {
                let key = (repository.clone(), target.cloned());
                log_failure(
                    self.inner
                        .record(|records| vec![records.withdrawals.remove(&key)]),
                );
                self.inner.name_changes.send_replace(());
                true
            }
        }
    }
}

/// The change is in memory, and the index writes it when it can.
fn log_failure(result: Result<(), StoreError>) {
    if let Err(error) = result {
        tracing::debug!(%error, "a withdrawal is not on disk yet");
    }
}

impl StoreRecords {
    fn set_withdrawal(&mut self, key: WithdrawalKey, record: WithdrawalRecord) -> Vec<IndexChange> {
        let (mut changes, mut outranked) = (Vec::new(), RecordsToRemove::default());
        for (dropped, record) in self.withdrawals.surplus() {
            changes.push(self.withdrawals.remove(&dropped));
            let (repository, target) = dropped;
            match target.filter(|_| record.was_held) {
                None => {}
                Some(ResolveTarget::Manifest(Reference::Tag(tag))) => {
                    outranked.tags.push((repository, tag))
                }
                Some(
                    ResolveTarget::Manifest(Reference::Digest(digest))
                    | ResolveTarget::Blob(digest),
                ) => outranked.links.push((repository, digest)),
            }
        }
        changes.extend(self.drop_records(&outranked));
        changes.push(self.withdrawals.set(key, record));
        changes
    }
}

impl Withdrawals {
    pub(super) fn load(loaded: &LoadedIndex) -> Self {
        let rows = loaded.withdrawals.iter();
        Self(rows.filter_map(|(key, value)| decode(key, value)).collect())
    }

    /// Returns whether there is such a withdrawal.
    pub(super) fn protect(
        &mut self,
        repository: &Repository,
        target: Option<&ResolveTarget>,
        changes: &mut Vec<IndexChange>,
    ) -> bool {
        let key = (repository.clone(), target.cloned());
        let known = self.0.get(&key).copied();
        if let Some(known) = known.filter(|known| !known.is_protected) {
            changes.push(self.set(
                key,
                WithdrawalRecord {
                    is_protected: true,
                    ..known
                },
            ));
        }
        known.is_some()
    }

    /// What to drop before another is added.
    fn surplus(&self) -> Vec<(WithdrawalKey, WithdrawalRecord)> {
        if self.0.len() < MAX_WITHDRAWALS {
            return Vec::new();
        }
        let (protected, unprotected): (Vec<_>, Vec<_>) = self
            .0
            .clone()
            .into_iter()
            .partition(|(_, record)| record.is_protected);
        let mut dropped = if unprotected.len() > MAX_WITHDRAWALS / UNPROTECTED_SHARE {
            unprotected
        } else {
            protected
        };
        dropped.sort_unstable_by_key(|(_, record)| *record);
        dropped.truncate(MAX_WITHDRAWALS / 10);
        dropped
    }

    fn set(&mut self, key: WithdrawalKey, mut record: WithdrawalRecord) -> IndexChange {
        if let Some(known) = self.0.get(&key) {
            record.was_held |= known.was_held;
            record.is_protected |= known.is_protected;
            record.at_ms = record.at_ms.max(known.at_ms);
        }
        let mut value = record.at_ms.to_be_bytes().to_vec();
        let flags = FLAGS
            .iter()
            .position(|flags| *flags == (record.was_held, record.is_protected));
        value.extend(flags.map(|flags| flags as u8));
        let change = IndexChange::set(IndexTable::Withdrawals, encode(&key), value);
        self.0.insert(key, record);
        change
    }

    fn remove(&mut self, key: &WithdrawalKey) -> IndexChange {
        self.0.remove(key);
        IndexChange::remove(IndexTable::Withdrawals, encode(key))
    }
}

fn encode((repository, target): &WithdrawalKey) -> Vec<u8> {
    let rest = match target {
        None => Vec::new(),
        Some(ResolveTarget::Manifest(reference)) => format!("m{reference}").into_bytes(),
        Some(ResolveTarget::Blob(digest)) => [b"b", &digest.to_wire()[..]].concat(),
    };
    records::key(repository, &rest)
}

fn decode(key: &[u8], value: &[u8]) -> Option<(WithdrawalKey, WithdrawalRecord)> {
    let (repository, rest) = records::split(key)?;
    let target = match rest {
        [] => None,
        [b'm', reference @ ..] => {
            let reference = std::str::from_utf8(reference).ok()?;
            Some(ResolveTarget::Manifest(reference.parse().ok()?))
        }
        [b'b', digest @ ..] => Some(ResolveTarget::Blob(Digest::from_wire(digest).ok()?)),
        _ => return None,
    };
    let (at_ms, flags) = value.split_first_chunk()?;
    let (was_held, is_protected) = *FLAGS.get(usize::from(*flags.first()?))?;
    let record = WithdrawalRecord {
        was_held,
        is_protected,
        at_ms: u64::from_be_bytes(*at_ms),
    };
    Some(((repository, target), record))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(target: Option<ResolveTarget>) -> WithdrawalKey {
        let repository = Repository {
            registry: "r.test".parse().unwrap(),
            name: "team/app".parse().unwrap(),
        };
        (repository, target)
    }

    fn manifest(reference: &str) -> WithdrawalKey {
        key(Some(ResolveTarget::Manifest(reference.parse().unwrap())))
    }

    #[test]
    fn every_kind_of_withdrawal_is_read_back() {
        let digest = Digest::sha256(b"");
        let blob = key(Some(ResolveTarget::Blob(digest)));
        let mut withdrawals = Withdrawals::default();
        let mut loaded = LoadedIndex::default();
        let keys = [
            key(None),
            manifest("v1"),
            manifest(&digest.to_string()),
            blob,
        ];
        for (key, at_ms) in keys.into_iter().zip(1..) {
            let was_held = at_ms > 2;
            let change = withdrawals.set(
                key,
                WithdrawalRecord {
                    was_held,
                    at_ms,
                    is_protected: at_ms % 2 == 0,
                },
            );
            loaded.withdrawals.push((change.key, change.value.unwrap()));
        }
        loaded
            .withdrawals
            .push((b"r.test/a\0?".to_vec(), vec![0; 9]));
        assert_eq!(Withdrawals::load(&loaded).0, withdrawals.0);
        assert_eq!(withdrawals.0.len(), 4);
    }

    #[test]
    fn a_flood_displaces_neither_a_deleted_tag_nor_a_protected_withdrawal() {
        let record = |was_held, is_protected, at_ms| WithdrawalRecord {
            was_held,
            at_ms,
            is_protected,
        };
        for (kept, flood) in [
            (record(true, false, 1), record(false, false, 2)),
            (record(false, true, 1), record(true, false, 2)),
        ] {
            let mut records = StoreRecords::load(&LoadedIndex::default());
            records.set_withdrawal(manifest("deleted"), kept);
            for number in 0..MAX_WITHDRAWALS + 1 {
                records.set_withdrawal(manifest(&number.to_string()), flood);
            }
            assert!(records.withdrawals.0.len() <= MAX_WITHDRAWALS);
            assert!(records.withdrawals.0.contains_key(&manifest("deleted")));
        }
    }
}
