//! What nodes say about imported images: how many copies there are, and which entries they have
//! from a manager. Pure.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use darner_proto::id::Role;
use darner_proto_reports::imports::{
    ImportExchange, ImportLists, ImportedImage, RecoveredImports, UnconfirmedImport,
};
use tokio::time::Instant;

use crate::membership::MemberKey;

/// Nodes repeat their counts three times as often.
const COUNT_LIFETIME: Duration = Duration::from_secs(90);
/// Enough for an operator to see where an entry is from.
const MAX_WITNESSES: usize = 3;

/// By the ids of entries.
#[derive(Debug, Default)]
pub(super) struct NodeReports {
    copies: HashMap<u64, (usize, Instant)>,
    witnesses: HashMap<u64, BTreeSet<MemberKey>>,
}

impl NodeReports {
    pub(super) fn note(
        &mut self,
        node: &MemberKey,
        message: &ImportExchange,
        lists: &ImportLists,
        now: Instant,
    ) {
        if !message.copies.is_empty() {
            let ids = lists.confirmed().ids();
            let listed = message.copies.iter().filter(|(id, _)| ids.contains(id));
            self.copies
                .extend(listed.map(|(id, copies)| (*id, (*copies, now))));
        }
        let Some(theirs) = &message.ids else { return };
        for id in lists.unconfirmed().ids().intersection(theirs) {
            let witnesses = self.witnesses.entry(*id).or_default();
            if witnesses.len() < MAX_WITNESSES {
                witnesses.insert(node.clone());
            }
        }
    }

    pub(super) fn forget_outdated(&mut self, lists: &ImportLists) {
        let confirmed = lists.confirmed().ids();
        self.copies.retain(|id, _| confirmed.contains(id));
        let unconfirmed = lists.unconfirmed().ids();
        self.witnesses.retain(|id, _| unconfirmed.contains(id));
    }

    pub(super) fn copies(&self, id: u64, now: Instant) -> Option<usize> {
        let (copies, counted_at) = self.copies.get(&id)?;
        (now < *counted_at + COUNT_LIFETIME).then_some(*copies)
    }

    /// What a recovery takes back in a cluster of so many `nodes`, and its entries. One mirror's
    /// word is not enough, since it could forge an import.
    pub(super) fn recoverable(
        &self,
        lists: &ImportLists,
        nodes: usize,
        with_unverified: bool,
    ) -> (RecoveredImports, Vec<ImportedImage>) {
        let differences: BTreeSet<_> = lists.differences().map(ImportedImage::id).collect();
        let mut shown = RecoveredImports {
            items: Vec::new(),
            skipped: Vec::new(),
        };
        let mut entries = Vec::new();
        for image in lists.unconfirmed().entries() {
            let id = image.id();
            let witnesses = Vec::from_iter(self.witnesses.get(&id).into_iter().flatten());
            let verified = witnesses.len() >= nodes.clamp(1, 2)
                || witnesses.iter().any(|it| it.role == Role::Seed);
            let rows = if verified || with_unverified {
                entries.push(image.clone());
                &mut shown.items
            } else {
                &mut shown.skipped
            };
            if differences.contains(&id) {
                let witnesses = witnesses.iter().map(|it| it.id.to_string()).collect();
                rows.push(UnconfirmedImport {
                    image: image.row(),
                    witnesses,
                    verified,
                });
            }
        }
        (shown, entries)
    }
}

#[cfg(test)]
mod tests {
    use darner_proto::digest::Digest;
    use serde_json::json;

    use super::*;

    #[test]
    fn one_mirror_among_several_cannot_vouch_for_an_import() {
        let digest = Digest::sha256(b"{}");
        let manifest = json!({"digest": digest, "size": 2, "media_type": "a/b"});
        let image = json!({"repository": "r.example/app", "tag": "1", "digest": digest, "contents": [manifest]});
        let mut lists = ImportLists::default();
        lists
            .take_unconfirmed(vec![serde_json::from_str(&image.to_string()).unwrap()])
            .unwrap();
        let message = ImportExchange {
            ids: Some(lists.unconfirmed().ids()),
            ..ImportExchange::default()
        };
        for (role, witnesses, nodes, expected) in [
            (Role::Mirror, &[][..], 1, 0),
            (Role::Mirror, &["a", "a"], 3, 0),
            (Role::Mirror, &["a"], 1, 1),
            (Role::Mirror, &["a", "b"], 3, 1),
            (Role::Seed, &["a"], 3, 1),
        ] {
            let mut reports = NodeReports::default();
            for id in witnesses {
                let node = MemberKey {
                    role,
                    id: id.parse().unwrap(),
                };
                reports.note(&node, &message, &lists, Instant::now());
            }
            let (shown, entries) = reports.recoverable(&lists, nodes, false);
            assert_eq!(
                (entries.len(), shown.skipped.len()),
                (expected, 1 - expected),
                "{witnesses:?} of {nodes}"
            );
            assert_eq!(reports.recoverable(&lists, nodes, true).1.len(), 1);
        }
    }
}
