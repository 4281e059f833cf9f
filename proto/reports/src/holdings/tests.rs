use super::*;
use proptest::prelude::*;

fn held() -> HeldImage {
    let digest = Digest::sha256(b"manifest");
    HeldImage {
        key: ImageKey {
            digest,
            private: true,
        },
        names: vec![HeldImageName {
            repository: Repository {
                registry: "docker.io".parse().unwrap(),
                name: "library/debian".parse().unwrap(),
            },
            tags: vec![TagName {
                tag: "12".parse().unwrap(),
                named: Digest::sha256(b"index"),
                checked_ms: 7,
            }],
            indexes: vec![Digest::sha256(b"index")],
        }],
        blobs: HeldBlobMask::of([true, false, true]),
    }
}

#[test]
fn a_report_survives_the_wire() {
    let facts = ImageFacts {
        digest: held().key.digest,
        platform: "linux/arm64/v8".to_owned(),
        blobs: vec![HeldImageBlob {
            digest: Digest::sha256(b"blob"),
            size: 9,
            config: true,
        }],
    };
    let report = HoldingsReport {
        sequence: 3,
        is_full_report: true,
        held: vec![Arc::new(held())],
        removed: vec![held().key],
        facts: vec![Arc::new(facts)],
        omitted: 2,
        outage: Some(Arc::default()),
        outage_changes: Some(OutageReportChanges {
            has_more: true,
            ..OutageReportChanges::default()
        }),
        runtime_changes: Some(RuntimeChanges {
            added: RuntimeImages::default(),
            removed: vec![held().key.digest],
        }),
        runtime: Some(RuntimeImages {
            is_readable: true,
            whole: vec![held().key.digest],
            without_layers: vec![Digest::sha256(b"index")],
        }),
    };
    let decoded = HoldingsReport::try_from(wire::HoldingsReport::from(&report)).unwrap();
    assert_eq!(decoded, report);
    let reply = HoldingsReply {
        needs_full_report: true,
        unknown: vec![held().key.digest],
        takes_changes: true,
    };
    let decoded = HoldingsReply::try_from(wire::HoldingsReply::from(&reply)).unwrap();
    assert_eq!(decoded, reply);
}

#[test]
fn oversized_and_invalid_reports_are_refused() {
    let one = wire::HeldImage::from(&held());
    let many = wire::HoldingsReport {
        held: vec![one.clone(); 2 * MAX_HELD],
        ..Default::default()
    };
    let decoded = HoldingsReport::try_from(many).unwrap();
    assert_eq!(decoded.held.len(), MAX_HELD);
    let wide = wire::HeldImage {
        blobs: vec![0; MAX_BLOBS].into(),
        ..one.clone()
    };
    let nameless = wire::HeldImage { key: None, ..one };
    for wrong in [wide, nameless] {
        assert!(HeldImage::try_from(wrong).is_err());
    }
    let invalid_platform = wire::ImageFacts {
        digest: held().key.digest.to_wire().into(),
        platform: "<script>".to_owned(),
        blobs: Vec::new(),
    };
    assert_eq!(ImageFacts::try_from(invalid_platform).unwrap().platform, "");
}

#[test]
fn a_revalidated_tag_is_not_a_change() {
    let mut again = held();
    again.names[0].tags[0].checked_ms += 1;
    assert!(held().eq_ignoring_checked_ms(&again));
    again.names[0].tags[0].named = Digest::sha256(b"another");
    assert!(!held().eq_ignoring_checked_ms(&again));
    let more = HeldImage {
        blobs: HeldBlobMask::default(),
        ..held()
    };
    assert!(!held().eq_ignoring_checked_ms(&more));
}

proptest! {
    #[test]
    fn a_blob_mask_round_trips(bits in proptest::collection::vec(any::<bool>(), 0..MAX_BLOBS)) {
        let share = HeldBlobMask::of(bits.iter().copied());
        for (at, bit) in bits.iter().enumerate() {
            prop_assert_eq!(share.has(at), *bit);
        }
        prop_assert_eq!(share.is_all(), bits.iter().all(|bit| *bit));
    }
}

proptest::proptest! {
    #[test]
    fn changes_make_one_list_of_containerds_images_into_the_other(before: [u8; 8], after: [u8; 8], is_readable: bool) {
        // Each byte says in which list its image is, if in any.
        let listed = |places: [u8; 8], place: u8| {
            let found = (0..8).filter(|at: &u8| places[usize::from(*at)] % 3 == place);
            Vec::from_iter(BTreeSet::from_iter(found.map(|at| Digest::sha256(&[at]))))
        };
        let images = |places, is_readable| RuntimeImages {
            is_readable,
            whole: listed(places, 0),
            without_layers: listed(places, 1),
        };
        let (mut known, now) = (images(before, true), images(after, is_readable));
        if let Some(changes) = known.changes_to(&now) {
            known.apply(changes);
        }
        proptest::prop_assert_eq!(known.changes_to(&now), None);
        known.whole.sort();
        known.without_layers.sort();
        proptest::prop_assert_eq!(known, now);
    }
}
