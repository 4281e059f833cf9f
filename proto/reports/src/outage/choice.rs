//! Chooses the image of a tag after the registry has failed, for public and private tags and for
//! the forecast. Pure; times are Unix milliseconds.
//!
//! A tag cannot be verified, so one node can withhold a public tag but cannot choose its image:
//!
//! 1. A digest is *vouched for* by this node's own record, by a seed's, or by those of two other
//!    nodes, with the older of their two times. The newest such digest is chosen.
//! 2. No owner confirms a private record. So with [`TagTrust::takes_one_word`] the newest one is
//!    chosen, whichever node has it, unless a public record is vouched for.
//! 3. If no digest is vouched for, that setting lets the newest record of any node count. A record
//!    that the registry has not [confirmed](RecordWeight::Unvouched) counts only if all records
//!    agree.
//! 4. The pull fails if any node has a newer withdrawal, or a newer record of another digest.

use std::cmp::Reverse;

use darner_proto::digest::Digest;

/// What one node knows of a tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TagClaim {
    Record(ClaimedRecord),
    /// The registry has refused the tag, or has reported it missing.
    Withdrawal {
        at_ms: u64,
        /// The request had credentials. A withdrawal outranks only records of its own kind.
        is_private: bool,
    },
}

/// The registry has named `digest` for a pull of the tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClaimedRecord {
    pub digest: Digest,
    /// 0 for a name that only containerd has, if the time of its pull is not known.
    pub pulled_ms: u64,
    /// When the registry last had the tag and the digest, for a pull or for a renewal.
    pub seen_ms: u64,
    pub weight: RecordWeight,
    /// The pull had credentials.
    pub is_private: bool,
    /// Anonymous clients got another image at that time, as from a virtual repository.
    pub hides_public: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordWeight {
    Vouching,
    /// The node has taken it on one node's word, or from containerd's names.
    Unvouched,
    /// It is past `tag_stale`, its image is withdrawn, or it is private and not listed. It only
    /// keeps older records from being served.
    Expired,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClaimSource {
    /// The node that chooses.
    Own,
    Seed,
    Mirror,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TagTrust {
    /// `open_in_outage` lists the repository, or `assume_down` its registry.
    pub takes_one_word: bool,
    /// `tags_only_from_seeds`, where a seed reads the registry. It applies to public claims.
    pub ignores_mirrors: bool,
}

/// Why a tag is not served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TagGap {
    /// No node has a record that may be served.
    Unknown,
    /// Only one other mirror vouches for a record.
    Unvouched,
    Withdrawn,
    /// A node has a newer record of another digest.
    Superseded,
}

/// The digest in the record of a tag that has moved to an image which this node has not seen. No
/// node can deliver it.
pub fn unknown_image() -> Digest {
    Digest::sha256(b"darner unknown image")
}

impl TagClaim {
    pub fn record(&self) -> Option<&ClaimedRecord> {
        match self {
            Self::Record(record) => Some(record),
            Self::Withdrawal { .. } => None,
        }
    }

    pub fn is_private(&self) -> bool {
        match self {
            Self::Record(record) => record.is_private,
            Self::Withdrawal { is_private, .. } => *is_private,
        }
    }

    /// Nothing renews a private name from containerd, so any withdrawal outranks it.
    fn withdraws(&self, record: &ClaimedRecord) -> bool {
        let is_private_name = record.is_private && record.weight == RecordWeight::Unvouched;
        matches!(*self, Self::Withdrawal { at_ms, is_private }
            if is_private == record.is_private && (at_ms >= record.seen_ms || is_private_name))
    }
}

impl ClaimedRecord {
    /// A public record that vouches, and has no renewal.
    pub fn new(digest: Digest, pulled_ms: u64) -> Self {
        Self {
            digest,
            pulled_ms,
            seen_ms: pulled_ms,
            weight: RecordWeight::Vouching,
            is_private: false,
            hides_public: false,
        }
    }
}

/// The record to serve, with the weight that the choosing node may give its copy. Each node has at
/// most one public and one private record among the `claims`.
pub fn choose_tag(
    claims: &[(ClaimSource, TagClaim)],
    trust: TagTrust,
) -> Result<ClaimedRecord, TagGap> {
    let hides_public = claims
        .iter()
        .any(|it| it.1.record().is_some_and(|it| it.hides_public));
    let claims = Vec::from_iter(claims.iter().filter(|(source, claim)| {
        claim.is_private()
            || !(hides_public || trust.ignores_mirrors && *source == ClaimSource::Mirror)
    }));
    let records = || claims.iter().filter_map(|it| Some((it.0, *it.1.record()?)));
    let servable = || records().filter(|it| it.1.weight != RecordWeight::Expired);
    let standing = Vec::from_iter(
        servable().filter(|(_, record)| !claims.iter().any(|it| it.1.withdraws(record))),
    );
    let mut counted = Vec::from_iter(standing.iter().filter_map(|it| vouched(it, &standing)));
    if trust.takes_one_word && counted.iter().all(|it| it.is_private) {
        counted.extend(newest(confirmed(&standing)).filter(|it| it.is_private));
    }
    let chosen = match newest(counted.iter().copied()) {
        Some(newest) => {
            // A former owner may have the latest pull, and none of the renewals since.
            let same = counted
                .iter()
                .filter(|it| (it.digest, it.is_private) == (newest.digest, newest.is_private));
            ClaimedRecord {
                seen_ms: same.fold(0, |latest, it| it.seen_ms.max(latest)),
                ..newest
            }
        }
        None if servable().next().is_none() => return Err(TagGap::Unknown),
        None if standing.is_empty() => return Err(TagGap::Withdrawn),
        None if trust.takes_one_word => on_one_word(&standing).ok_or(TagGap::Superseded)?,
        None => return Err(TagGap::Unvouched),
    };
    if records().any(|(_, it)| it.digest != chosen.digest && it.pulled_ms >= chosen.pulled_ms) {
        return Err(TagGap::Superseded);
    }
    Ok(ClaimedRecord {
        hides_public,
        ..chosen
    })
}

/// The record as far as its node, or two mirrors together, vouch for it.
fn vouched(
    &(source, record): &(ClaimSource, ClaimedRecord),
    all: &[(ClaimSource, ClaimedRecord)],
) -> Option<ClaimedRecord> {
    if record.weight != RecordWeight::Vouching {
        return None;
    }
    if source != ClaimSource::Mirror {
        return Some(record);
    }
    let second_newest = |time: fn(&ClaimedRecord) -> u64| {
        let same = all.iter().map(|it| &it.1).filter(|it| {
            (it.digest, it.is_private, it.weight)
                == (record.digest, record.is_private, record.weight)
        });
        let mut times = Vec::from_iter(same.map(time));
        times.sort_unstable_by_key(|it| Reverse(*it));
        times.get(1).copied()
    };
    Some(ClaimedRecord {
        pulled_ms: second_newest(|it| it.pulled_ms)?,
        seen_ms: second_newest(|it| it.seen_ms)?,
        ..record
    })
}

/// The records that the registry has given to their own nodes.
fn confirmed(all: &[(ClaimSource, ClaimedRecord)]) -> impl Iterator<Item = ClaimedRecord> {
    let records = all.iter().map(|it| it.1);
    records.filter(|it| it.weight == RecordWeight::Vouching)
}

/// `None` if the records name different images, and the registry has confirmed none of them.
fn on_one_word(all: &[(ClaimSource, ClaimedRecord)]) -> Option<ClaimedRecord> {
    let records = || all.iter().map(|it| it.1);
    let unanimous = newest(records()).filter(|one| records().all(|it| it.digest == one.digest));
    Some(ClaimedRecord {
        weight: RecordWeight::Unvouched,
        ..unanimous.or_else(|| newest(confirmed(all)))?
    })
}

/// The same on every node, whatever the order of the replies.
fn newest(records: impl Iterator<Item = ClaimedRecord>) -> Option<ClaimedRecord> {
    records.max_by_key(|it| (it.pulled_ms, it.digest, !it.is_private, it.seen_ms))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::ClaimSource::{Mirror, Own, Seed};
    use super::*;

    const LISTED: TagTrust = TagTrust {
        takes_one_word: true,
        ignores_mirrors: false,
    };

    fn image(number: u8) -> Digest {
        Digest::sha256(&[number])
    }

    fn record(number: u8, pulled_ms: u64) -> TagClaim {
        TagClaim::Record(ClaimedRecord::new(image(number), pulled_ms))
    }

    fn changed(claim: TagClaim, change: impl FnOnce(&mut ClaimedRecord)) -> TagClaim {
        let mut record = *claim.record().unwrap();
        change(&mut record);
        TagClaim::Record(record)
    }

    fn withdrawal(at_ms: u64, is_private: bool) -> TagClaim {
        TagClaim::Withdrawal { at_ms, is_private }
    }

    fn chosen(claims: &[(ClaimSource, TagClaim)]) -> Result<(Digest, u64), TagGap> {
        choose_tag(claims, TagTrust::default()).map(|it| (it.digest, it.pulled_ms))
    }

    #[test]
    fn this_node_a_seed_or_two_mirrors_vouch() {
        assert_eq!(chosen(&[]), Err(TagGap::Unknown));
        assert_eq!(chosen(&[(Own, record(1, 5))]), Ok((image(1), 5)));
        assert_eq!(chosen(&[(Seed, record(1, 5))]), Ok((image(1), 5)));
        assert_eq!(chosen(&[(Mirror, record(1, 5))]), Err(TagGap::Unvouched));
        let mirrors = [3, 9, 5].map(|at| (Mirror, record(1, at)));
        assert_eq!(chosen(&mirrors), Ok((image(1), 5)));
    }

    #[test]
    fn one_mirror_withholds_a_tag_also_if_it_is_listed() {
        let claims = [(Own, record(1, 5)), (Mirror, record(2, 6))];
        assert_eq!(choose_tag(&claims, LISTED), Err(TagGap::Superseded));
        let claims = [(Seed, record(1, 5)), (Mirror, withdrawal(6, false))];
        assert_eq!(choose_tag(&claims, LISTED), Err(TagGap::Withdrawn));
        let only_seeds = TagTrust {
            ignores_mirrors: true,
            ..LISTED
        };
        assert!(choose_tag(&claims, only_seeds).is_ok());
    }

    #[test]
    fn a_record_on_one_word_vouches_for_nothing() {
        let taken = choose_tag(&[(Mirror, record(1, 5))], LISTED).unwrap();
        assert_eq!(
            (taken.pulled_ms, taken.weight),
            (5, RecordWeight::Unvouched)
        );
        for source in [Own, Seed, Mirror] {
            let claims = [(Mirror, record(1, 5)), (source, TagClaim::Record(taken))];
            assert_eq!(chosen(&claims), Err(TagGap::Unvouched));
        }
    }

    #[test]
    fn a_renewal_outlasts_a_withdrawal_and_moves_no_tag() {
        let renewed = changed(record(1, 5), |it| it.seen_ms = 9);
        let mut claims = vec![(Own, renewed), (Mirror, withdrawal(7, false))];
        assert_eq!(chosen(&claims), Ok((image(1), 5)));
        claims.push((Mirror, record(2, 6)));
        assert_eq!(chosen(&claims), Err(TagGap::Superseded));
    }

    #[test]
    fn the_latest_vouched_renewal_of_the_chosen_image_counts() {
        let renewed = |seen_ms| changed(record(1, 4), |it| it.seen_ms = seen_ms);
        let claims = [
            (Own, record(1, 5)),
            (Seed, renewed(9)),
            (Mirror, renewed(20)),
        ];
        let chosen = choose_tag(&claims, TagTrust::default()).unwrap();
        assert_eq!((chosen.pulled_ms, chosen.seen_ms), (5, 9));
    }

    #[test]
    fn an_expired_record_keeps_an_older_one_from_being_served() {
        let expired = changed(record(2, 6), |it| it.weight = RecordWeight::Expired);
        assert_eq!(choose_tag(&[(Own, expired)], LISTED), Err(TagGap::Unknown));
        let claims = [(Own, record(1, 5)), (Seed, expired)];
        assert_eq!(chosen(&claims), Err(TagGap::Superseded));
    }

    #[test]
    fn private_records_stand_apart_from_public_ones() {
        let private = changed(record(2, 4), |it| it.is_private = true);
        let refused_anonymously = [(Own, private), (Own, withdrawal(9, false))];
        assert_eq!(chosen(&refused_anonymously), Ok((image(2), 4)));
        let turned_public = [(Own, private), (Seed, record(1, 5))];
        assert_eq!(chosen(&turned_public), Ok((image(1), 5)));
        let hiding = changed(private, |it| it.hides_public = true);
        assert_eq!(
            chosen(&[(Own, hiding), (Seed, record(1, 5))]),
            Ok((image(2), 4))
        );
    }

    #[test]
    fn names_in_containerd_count_only_if_they_agree() {
        let named = |number| changed(record(number, 0), |it| it.weight = RecordWeight::Unvouched);
        assert!(choose_tag(&[(Own, named(1)), (Mirror, named(1))], LISTED).is_ok());
        let differing = [(Own, named(1)), (Mirror, named(2))];
        assert_eq!(choose_tag(&differing, LISTED), Err(TagGap::Superseded));
    }

    #[test]
    fn the_newest_private_record_of_a_listed_repository_wins() {
        let private = |number, at| changed(record(number, at), |it| it.is_private = true);
        for older in [vec![Own], vec![Seed], vec![Mirror], vec![Mirror, Mirror]] {
            let mut claims = Vec::from_iter(older.into_iter().map(|it| (it, private(1, 5))));
            claims.push((Mirror, private(2, 6)));
            let chosen = choose_tag(&claims, LISTED).map(TagClaim::Record);
            assert_eq!(chosen, Ok(private(2, 6)), "{claims:?}");
        }
        let turned_public = [(Mirror, private(1, 5)), (Mirror, record(2, 6))];
        assert!(choose_tag(&turned_public, LISTED).is_ok_and(|it| it.digest == image(2)));
        let of_public_tag = [(Seed, record(1, 5)), (Mirror, private(2, 6))];
        assert_eq!(choose_tag(&of_public_tag, LISTED), Err(TagGap::Superseded));
    }

    #[test]
    fn a_name_in_containerd_blocks_older_records_and_does_not_win() {
        for is_private in [false, true] {
            let of = |weight, number, at| {
                changed(record(number, at), |it| {
                    (it.weight, it.is_private) = (weight, is_private);
                })
            };
            let named = |number, at| of(RecordWeight::Unvouched, number, at);
            let pulled = |number, at| of(RecordWeight::Vouching, number, at);
            for (other, expected) in [
                ((Own, pulled(1, 5)), Err(TagGap::Superseded)),
                ((Mirror, pulled(1, 5)), Err(TagGap::Superseded)),
                ((Mirror, named(1, 5)), Err(TagGap::Superseded)),
                ((Mirror, pulled(2, 5)), Ok(image(2))),
                ((Mirror, pulled(3, 7)), Ok(image(3))),
            ] {
                let chosen = choose_tag(&[(Mirror, named(2, 6)), other], LISTED);
                assert_eq!(chosen.map(|it| it.digest), expected, "{other:?}");
            }
        }
    }

    #[test]
    fn any_withdrawal_outranks_a_private_name_in_containerd() {
        let named = changed(record(1, 5), |it| {
            (it.weight, it.is_private) = (RecordWeight::Unvouched, true);
        });
        let claims = [(Own, named), (Mirror, withdrawal(0, true))];
        assert_eq!(choose_tag(&claims, LISTED), Err(TagGap::Withdrawn));
    }

    fn any_claim() -> impl Strategy<Value = TagClaim> {
        prop_oneof![
            4 => (0..3u8, 0..9u64, 0..4u64).prop_map(|(number, at, later)| changed(record(number, at), |it| it.seen_ms += later)),
            1 => (0..9u64).prop_map(|at| withdrawal(at, false)),
        ]
    }

    proptest! {
        /// Whatever one mirror claims, the chosen digest is the newest record of the other nodes,
        /// and none of them has withdrawn it.
        #[test]
        fn one_mirror_cannot_choose(
            honest in prop::collection::vec((prop::sample::select(vec![Own, Seed, Mirror]), any_claim()), 0..6),
            lie in any_claim(),
        ) {
            let all = [honest.clone(), vec![(Mirror, lie)]].concat();
            if let Ok((digest, _)) = chosen(&all) {
                let records = || honest.iter().filter_map(|it| it.1.record());
                prop_assert_eq!(records().max_by_key(|it| it.pulled_ms).map(|it| it.digest), Some(digest));
                prop_assert!(records().any(|record| record.digest == digest && !honest.iter().any(|it| it.1.withdraws(record))));
            }
        }
    }
}
