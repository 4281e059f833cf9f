//! What upstream has refused or reported as missing, and when. A withdrawal outranks older records, those of other
//! nodes too, so it is also kept for names that this node never held.
//!
//! The `target` of a withdrawal is `None` for the whole repository.
//!
//! The newest 10,000 are kept, in a table of the index that earlier versions ignore.

use std::collections::HashMap;

use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::ResolveTarget;

use super::index::{IndexChange, IndexTable, LoadedIndex};
use super::{ContentStore, StoreError, blocking, now_ms, records};

/// About two megabytes.
const MAX_WITHDRAWALS: usize = 10_000;

type WithdrawalKey = (Repository, Option<ResolveTarget>);

/// Ordered as they are dropped: first those of names that were never held, of which a client can cause any number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WithdrawalRecord {
    was_held: bool,
    at_ms: u64,
}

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

    /// Records that upstream refused `target` at `at_ms`. If that outdates a record of this node, waits until it is
    /// durable, and returns true.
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
        let (key, record) = (
            (repository.clone(), target.cloned()),
            WithdrawalRecord { was_held, at_ms },
        );
        log_failure(self.inner.record(|records| {
            let mut changes = records.withdrawals.set(key, record);
            if target.is_none() && was_held {
                changes.extend(records.set_public(repository, None, now_ms()));
            }
            changes
        }));
        if outdates {
            let inner = self.inner.clone();
            let written = blocking(move || inner.index.commit(Vec::new())).await;
            log_failure(written.and_then(|written| written));
        }
        outdates
    }

    /// Records that upstream served `target` at `at_ms`. Returns false if upstream has refused it since.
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

impl Withdrawals {
    pub(super) fn load(loaded: &LoadedIndex) -> Self {
        let rows = loaded.withdrawals.iter();
        Self(rows.filter_map(|(key, value)| decode(key, value)).collect())
    }

    fn set(&mut self, key: WithdrawalKey, mut record: WithdrawalRecord) -> Vec<IndexChange> {
        if let Some(known) = self.0.get(&key) {
            record.was_held |= known.was_held;
            record.at_ms = record.at_ms.max(known.at_ms);
        }
        let mut value = record.at_ms.to_be_bytes().to_vec();
        value.push(u8::from(record.was_held));
        let mut changes = Vec::new();
        if self.0.len() >= MAX_WITHDRAWALS {
            let mut all: Vec<_> = self.0.clone().into_iter().collect();
            all.sort_unstable_by_key(|(_, record)| *record);
            let dropped = all.iter().take(MAX_WITHDRAWALS / 10);
            changes.extend(dropped.map(|(key, _)| self.remove(key)));
        }
        changes.push(IndexChange::set(
            IndexTable::Withdrawals,
            encode(&key),
            value,
        ));
        self.0.insert(key, record);
        changes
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
    let (at_ms, was_held) = value.split_first_chunk()?;
    let record = WithdrawalRecord {
        was_held: was_held == [1],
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
            let change = withdrawals
                .set(key, WithdrawalRecord { was_held, at_ms })
                .remove(0);
            loaded.withdrawals.push((change.key, change.value.unwrap()));
        }
        loaded
            .withdrawals
            .push((b"r.test/a\0?".to_vec(), vec![0; 9]));
        assert_eq!(Withdrawals::load(&loaded).0, withdrawals.0);
        assert_eq!(withdrawals.0.len(), 4);
    }

    #[test]
    fn requests_for_unknown_tags_do_not_displace_a_deleted_one() {
        let mut withdrawals = Withdrawals::default();
        let record = |was_held, at_ms| WithdrawalRecord { was_held, at_ms };
        withdrawals.set(manifest("deleted"), record(true, 1));
        for number in 0..MAX_WITHDRAWALS + 1 {
            withdrawals.set(manifest(&number.to_string()), record(false, 2));
        }
        assert!(withdrawals.0.len() <= MAX_WITHDRAWALS);
        assert!(withdrawals.0.contains_key(&manifest("deleted")));
    }
}
