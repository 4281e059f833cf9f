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
