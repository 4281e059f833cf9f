//! The difference between two [reports](super::report) of a node, so that a pull costs the manager
//! only its own entries. Pure.
//!
//! Every list of a report is sorted by its entries' keys. An added entry replaces the one with its
//! key.

use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use darner_proto::name::Reference;
use darner_proto::wire;
use prost::Message as _;

use super::report::{ImageStanding, OutageReport, RepositoryStanding, TagStanding};

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OutageReportChanges {
    /// The entries to remove. A repository without entries stands for all of it.
    pub removed: OutageReport,
    /// The entries to add, each under its repository's present fields. It also has the node's
    /// present settings.
    pub added: OutageReport,
    /// Further changes did not fit, and follow at once.
    pub has_more: bool,
}

/// An item of one of a report's lists.
trait ReportEntry: Clone + PartialEq {
    fn key(&self) -> impl Ord;
    /// About its size on the wire.
    fn bytes(&self) -> usize;
}

impl ReportEntry for RepositoryStanding {
    fn key(&self) -> impl Ord {
        (&self.repository, self.kind)
    }

    fn bytes(&self) -> usize {
        wire::RepositoryStanding::from(self).encoded_len()
    }
}

impl ReportEntry for TagStanding {
    /// Version 0.6.0 reports a tag's earlier record too, and removes a record by its digest.
    fn key(&self) -> impl Ord {
        (&self.tag, self.digest)
    }

    fn bytes(&self) -> usize {
        wire::TagStanding::from(self).encoded_len()
    }
}

impl ReportEntry for ImageStanding {
    fn key(&self) -> impl Ord {
        self.digest
    }

    fn bytes(&self) -> usize {
        wire::ImageStanding::from(self).encoded_len()
    }
}

impl ReportEntry for (Reference, u64) {
    fn key(&self) -> impl Ord {
        self.0.to_string()
    }

    fn bytes(&self) -> usize {
        self.0.to_string().len() + size_of::<u64>()
    }
}

impl ReportEntry for Digest {
    fn key(&self) -> impl Ord {
        self
    }

    fn bytes(&self) -> usize {
        self.to_wire().len()
    }
}

/// Of entries with one key, the first stays.
fn sort<T: ReportEntry>(list: &mut Vec<T>) {
    list.sort_by(|one, other| one.key().cmp(&other.key()));
    list.dedup_by(|one, other| one.key() == other.key());
}

fn position<T: ReportEntry>(list: &[T], entry: &T) -> Option<usize> {
    list.binary_search_by(|it| it.key().cmp(&entry.key())).ok()
}

fn find<'a, T: ReportEntry>(list: &'a [T], entry: &T) -> Option<&'a T> {
    list.get(position(list, entry)?)
}

fn add<T: ReportEntry>(list: &mut Vec<T>, mut added: Vec<T>) {
    if !added.is_empty() {
        added.reserve_exact(list.len());
        added.append(list);
        sort(&mut added);
        *list = added;
    }
}

fn remove<T: ReportEntry>(list: &mut Vec<T>, removed: &[T]) {
    if !removed.is_empty() {
        list.retain(|it| position(removed, it).is_none());
    }
}

/// The bytes that one message may still take. Its last entry may exceed them.
struct MessageRoom {
    left: usize,
    has_more: bool,
}

impl MessageRoom {
    fn has_room(&mut self) -> bool {
        self.has_more |= self.left == 0;
        self.left > 0
    }

    fn charge(&mut self, entry: &impl ReportEntry) {
        self.left = self.left.saturating_sub(entry.bytes());
    }

    /// As many of the wanted entries as fit.
    fn take<T: ReportEntry>(&mut self, list: &[T], is_wanted: impl Fn(&T) -> bool) -> Vec<T> {
        let mut taken = Vec::new();
        for entry in list.iter().filter(|it| is_wanted(it)) {
            if !self.has_room() {
                break;
            }
            self.charge(entry);
            taken.push(entry.clone());
        }
        taken
    }

    fn take_removed<T: ReportEntry>(&mut self, before: &[T], now: &[T]) -> Vec<T> {
        self.take(before, |it| find(now, it).is_none())
    }

    fn take_added<T: ReportEntry>(&mut self, before: &[T], now: &[T]) -> Vec<T> {
        self.take(now, |it| find(before, it) != Some(it))
    }
}

impl RepositoryStanding {
    fn without_entries(&self) -> Self {
        Self {
            repository: self.repository.clone(),
            tags: Vec::new(),
            images: Vec::new(),
            withdrawn: Vec::new(),
            ..*self
        }
    }

    fn has_entries(&self) -> bool {
        !(self.tags.is_empty() && self.images.is_empty() && self.withdrawn.is_empty())
    }
}

impl OutageReport {
    pub(super) fn sort(&mut self) {
        sort(&mut self.repositories);
        sort(&mut self.unnamed);
        for standing in &mut self.repositories {
            sort(&mut standing.tags);
            sort(&mut standing.images);
            sort(&mut standing.withdrawn);
        }
    }

    /// The first changes, of about `max_bytes`, that make `self` into `now`. Removals come first,
    /// so that no step of the way is larger than both reports.
    pub fn changes_to(&self, now: &Self, max_bytes: usize) -> OutageReportChanges {
        let mut room = MessageRoom {
            left: max_bytes,
            has_more: false,
        };
        let mut removed = Self {
            unnamed: room.take_removed(&self.unnamed, &now.unnamed),
            ..Self::default()
        };
        for before in &self.repositories {
            let (now, mut gone) = (find(&now.repositories, before), before.without_entries());
            let is_removed = match now {
                Some(now) if now == before => false,
                Some(now) => {
                    gone.tags = room.take_removed(&before.tags, &now.tags);
                    gone.images = room.take_removed(&before.images, &now.images);
                    gone.withdrawn = room.take_removed(&before.withdrawn, &now.withdrawn);
                    gone.has_entries()
                }
                None => room.has_room(),
            };
            if is_removed {
                room.charge(&gone.without_entries());
                removed.repositories.push(gone);
            }
        }
        let mut added = Self {
            open_in_outage: now.open_in_outage.clone(),
            assume_down: now.assume_down.clone(),
            runtime_covers: now.runtime_covers.clone(),
            unnamed: room.take_added(&self.unnamed, &now.unnamed),
            repositories: Vec::new(),
            ..*now
        };
        for now in &now.repositories {
            let before = find(&self.repositories, now);
            if before == Some(now) || !room.has_room() {
                continue;
            }
            let fields = now.without_entries();
            let before = before.unwrap_or(&fields);
            added.repositories.push(RepositoryStanding {
                tags: room.take_added(&before.tags, &now.tags),
                images: room.take_added(&before.images, &now.images),
                withdrawn: room.take_added(&before.withdrawn, &now.withdrawn),
                ..fields.clone()
            });
            room.charge(&fields);
        }
        OutageReportChanges {
            removed,
            added,
            has_more: room.has_more,
        }
    }

    pub fn apply(&mut self, changes: OutageReportChanges) {
        let (mut removed, mut added) = (changes.removed, changes.added);
        removed.sort();
        added.sort();
        remove(&mut self.unnamed, &removed.unnamed);
        let (parts, whole): (Vec<_>, Vec<_>) = removed
            .repositories
            .into_iter()
            .partition(RepositoryStanding::has_entries);
        remove(&mut self.repositories, &whole);
        for gone in parts {
            if let Some(known) = self.standing_like(&gone) {
                remove(&mut known.tags, &gone.tags);
                remove(&mut known.images, &gone.images);
                remove(&mut known.withdrawn, &gone.withdrawn);
            }
        }
        let mut new = Vec::new();
        for standing in std::mem::take(&mut added.repositories) {
            let Some(known) = self.standing_like(&standing) else {
                new.push(standing);
                continue;
            };
            let before = std::mem::replace(known, standing.without_entries());
            (known.tags, known.images, known.withdrawn) =
                (before.tags, before.images, before.withdrawn);
            add(&mut known.tags, standing.tags);
            add(&mut known.images, standing.images);
            add(&mut known.withdrawn, standing.withdrawn);
        }
        add(&mut self.repositories, new);
        add(&mut self.unnamed, std::mem::take(&mut added.unnamed));
        *self = Self {
            repositories: std::mem::take(&mut self.repositories),
            unnamed: std::mem::take(&mut self.unnamed),
            ..added
        };
    }

    fn standing_like(&mut self, other: &RepositoryStanding) -> Option<&mut RepositoryStanding> {
        let at = position(&self.repositories, other)?;
        self.repositories.get_mut(at)
    }
}

impl From<&OutageReportChanges> for wire::OutageChanges {
    fn from(changes: &OutageReportChanges) -> Self {
        Self {
            removed: Some((&changes.removed).into()),
            added: Some((&changes.added).into()),
            more: changes.has_more,
        }
    }
}

impl TryFrom<wire::OutageChanges> for OutageReportChanges {
    type Error = Invalid;

    fn try_from(changes: wire::OutageChanges) -> Result<Self, Invalid> {
        Ok(Self {
            removed: changes.removed.unwrap_or_default().try_into()?,
            added: changes.added.unwrap_or_default().try_into()?,
            has_more: changes.more,
        })
    }
}

#[cfg(test)]
mod tests {
    use darner_proto::oci::ImageName;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::outage::report::{MAX_REPORT_BYTES, StandingKind};

    /// Each entry is a repository, a list of it, a key and a value.
    fn report(entries: &[(u8, u8, u16, u8)]) -> OutageReport {
        let mut report = OutageReport::default();
        for &(repository, list, key, value) in entries {
            let name: ImageName = format!("r.test/app-{}:v{key}", repository / 2)
                .parse()
                .unwrap();
            let kind = [StandingKind::Public, StandingKind::Private][usize::from(repository % 2)];
            let new = RepositoryStanding::new(name.repository, kind);
            let known = report
                .repositories
                .iter()
                .position(|it| it.key() == new.key());
            let at = known.unwrap_or_else(|| {
                report.repositories.push(new);
                report.repositories.len() - 1
            });
            let (standing, digest) = (
                &mut report.repositories[at],
                Digest::sha256(&key.to_be_bytes()),
            );
            match list {
                0 => standing.tags.push(TagStanding {
                    tag: format!("v{}", key / 2).parse().unwrap(),
                    digest,
                    confirmed_ms: value.into(),
                    renewed_ms: 0,
                    until_ms: 0,
                    vouches: true,
                    is_blocked: false,
                    hides_public: false,
                }),
                1 => standing.images.push(ImageStanding {
                    digest,
                    is_open: value == 0,
                    is_blocked: false,
                    is_in_use: false,
                    is_preloaded: false,
                    platforms: Vec::new(),
                }),
                2 => standing.withdrawn.push((name.reference, value.into())),
                3 => standing
                    .withdrawn
                    .push((Reference::Digest(digest), value.into())),
                4 => standing.public_ms = value.into(),
                5 => report.unnamed.push(digest),
                _ => (report.takes_tags_from_mirrors, report.has_gossip) = (value == 0, value == 1),
            }
        }
        report.fit(MAX_REPORT_BYTES);
        report
    }

    #[test]
    fn one_more_image_costs_the_same_beside_any_number_of_others() {
        let bytes = |count: u16| {
            let images = |count| Vec::from_iter((0..count).map(|key| (0, 1, key, 0)));
            let changes =
                report(&images(count)).changes_to(&report(&images(count + 1)), usize::MAX);
            wire::OutageChanges::from(&changes).encoded_len()
        };
        assert_eq!(bytes(5000), bytes(1));
    }

    proptest! {
        #[test]
        fn changes_of_any_size_make_one_report_into_the_other(
            before in vec((0..5u8, 0..7u8, 0..4u16, 0..2u8), 0..40),
            after in vec((0..5u8, 0..7u8, 0..4u16, 0..2u8), 0..40),
            max_bytes in 1..600usize,
        ) {
            let (mut known, now) = (report(&before), report(&after));
            let largest = known.bytes().max(now.bytes());
            for part in 0.. {
                prop_assert!(part <= 2 * (before.len() + after.len()), "the parts do not end");
                let sent = wire::OutageChanges::from(&known.changes_to(&now, max_bytes));
                prop_assert!(sent.encoded_len() < 2 * max_bytes + 200);
                let received = OutageReportChanges::try_from(sent).unwrap();
                let has_more = received.has_more;
                known.apply(received);
                // A replaced value may be a few bytes longer.
                prop_assert!(known.bytes() <= largest + 2 * before.len());
                if !has_more {
                    break;
                }
            }
            prop_assert_eq!(known, now);
        }
    }
}
