use super::*;

fn repository(number: usize) -> Repository {
    Repository {
        registry: "registry.example".parse().unwrap(),
        name: format!("team/app{number}").parse().unwrap(),
    }
}

fn records(bounds: RecordLimits) -> StoreRecords {
    let mut records = StoreRecords::load(&LoadedIndex::default());
    records.bounds = bounds;
    records
}

fn link(size: u64) -> LinkRecord {
    LinkRecord {
        manifest: false,
        media_type: String::new(),
        size,
    }
}

fn blob(number: u32) -> Digest {
    Digest::sha256(&number.to_be_bytes())
}

/// The contents of an index after these changes.
fn index(changes: &[IndexChange]) -> LoadedIndex {
    let mut rows = std::collections::BTreeMap::new();
    for change in changes {
        rows.insert((change.table, change.key.clone()), change.value.clone());
    }
    let of = |table: IndexTable| {
        rows.iter()
            .filter(|((of, _), _)| *of == table)
            .filter_map(|((_, key), value)| Some((key.clone(), value.clone()?)))
            .collect()
    };
    LoadedIndex {
        repositories: of(IndexTable::Repositories),
        tags: of(IndexTable::Tags),
        links: of(IndexTable::Links),
        ..LoadedIndex::default()
    }
}

#[test]
fn least_recently_used_repository_is_evicted() {
    let mut records = records(RecordLimits {
        repositories: 3,
        per_repository: 100,
        records: 100,
    });
    let tag: Tag = "v1".parse().unwrap();
    let record = TagRecord {
        digest: blob(1),
        checked_ms: 1,
    };
    let mut changes = Vec::new();
    for number in 0..3 {
        let now = 1000 + number as u64;
        changes.extend(records.set_tag(&repository(number), &tag, &record, now));
        changes.extend(records.add_links(&repository(number), &[(blob(1), link(5))], now));
    }
    assert!(records.tag(&repository(0), &tag, 2000).is_some());
    changes.extend(records.set_public(&repository(3), Some(7), 3000));
    let mut left = records.names();
    left.sort();
    assert_eq!(left, [repository(0), repository(2), repository(3)]);
    assert_eq!(records.count, 4);

    let mut again = StoreRecords::load(&index(&changes));
    let mut left = again.names();
    left.sort();
    assert_eq!(left, [repository(0), repository(2), repository(3)]);
    assert_eq!(again.count, 4);
    assert_eq!(again.link(&repository(2), &blob(1), 0), Some(link(5)));
    assert_eq!(again.public_since(&repository(3)), Some(7));
}

#[test]
fn repository_over_its_limit_drops_its_oldest_records() {
    let mut records = records(RecordLimits {
        repositories: 3,
        per_repository: 10,
        records: 100,
    });
    let mut changes = Vec::new();
    for number in 0..10 {
        changes.extend(records.add_links(&repository(0), &[(blob(number), link(1))], 1));
    }
    changes.extend(records.add_links(&repository(0), &[(blob(0), link(1))], 1));
    changes.extend(records.add_links(&repository(0), &[(blob(10), link(1))], 1));
    assert_eq!(records.count, 5);
    for number in [0, 7, 8, 9, 10] {
        assert!(records.link(&repository(0), &blob(number), 1).is_some());
    }
    let mut again = StoreRecords::load(&index(&changes));
    assert_eq!(again.count, 5);
    assert!(again.link(&repository(0), &blob(1), 1).is_none());
    assert!(again.link(&repository(0), &blob(0), 1).is_some());
}

#[test]
fn total_record_limit_evicts_other_repositories() {
    let mut records = records(RecordLimits {
        repositories: 10,
        per_repository: 10,
        records: 8,
    });
    for number in 0..6 {
        records.add_links(&repository(0), &[(blob(number), link(1))], 1);
    }
    for number in 0..3 {
        records.add_links(&repository(1), &[(blob(number), link(1))], 2);
    }
    assert_eq!(records.names(), [repository(1)]);
    assert_eq!(records.count, 3);
}

#[test]
fn unchanged_records_are_not_written() {
    let mut records = records(BOUNDS);
    let now = 10 * USE_GRAIN_MS;
    assert_eq!(
        records
            .add_links(&repository(0), &[(blob(1), link(1))], now)
            .len(),
        2
    );
    assert_eq!(
        records.add_links(&repository(0), &[(blob(1), link(1))], now + 1),
        []
    );
    assert_eq!(
        records
            .add_links(&repository(0), &[(blob(1), link(2))], now + 2)
            .len(),
        1
    );
    assert_eq!(records.unsaved_uses().len(), 1);
    assert_eq!(records.unsaved_uses(), []);
}

#[test]
fn invalid_rows_are_skipped() {
    let loaded = LoadedIndex {
        repositories: vec![(b"no slash".to_vec(), vec![1]), (vec![0xff], vec![])],
        tags: vec![
            (b"a.io/b\0latest".to_vec(), vec![9]),
            (b"a.io/b".to_vec(), vec![]),
        ],
        links: vec![(b"a.io/b\0\x01short".to_vec(), link(1).encode())],
        ..LoadedIndex::default()
    };
    let records = StoreRecords::load(&loaded);
    assert_eq!(records.names(), []);
}

#[test]
fn no_flood_displaces_a_protected_record() {
    let bounds = RecordLimits {
        repositories: 16,
        per_repository: 40,
        records: 100,
    };
    let tagged = TagRecord {
        digest: blob(0),
        checked_ms: 1,
    };
    for repositories in [1, 5, 500] {
        let mut before = records(bounds);
        let mut changes =
            before.add_links(&repository(0), &[(blob(0), link(1)), (blob(1), link(1))], 1);
        before.protect(
            &repository(0),
            &darner_proto::peer::ResolveTarget::Blob(blob(0)),
            &mut changes,
        );
        let mut records = StoreRecords {
            bounds,
            ..StoreRecords::load(&index(&changes))
        };
        for number in 2..500 {
            let (flooded, now) = (
                repository(number as usize % repositories),
                u64::from(number),
            );
            records.add_links(&flooded, &[(blob(number), link(1))], now);
            records.set_tag(
                &flooded,
                &format!("v{number}").parse().unwrap(),
                &tagged,
                now,
            );
            assert!(records.link(&flooded, &blob(number), now).is_some());
            assert!(records.count <= 100 && records.repositories.len() <= 16);
        }
        assert!(records.link(&repository(0), &blob(0), 0).is_some());
        assert_eq!(
            records.count,
            records
                .repositories
                .values()
                .map(RepositoryEntry::len)
                .sum::<usize>()
        );
    }
}

#[test]
fn a_tag_of_an_earlier_version_opens_and_its_renewal_lasts_until_the_tag_moves() {
    let tag: Tag = "v1".parse().unwrap();
    let record = |number| TagRecord {
        digest: blob(number),
        checked_ms: 1,
    };
    // A stored record may end after its protection.
    let old = with_protection(record(1).encode(), true);
    let mut changes = vec![IndexChange::set(
        IndexTable::Tags,
        tag_key(&repository(0), &tag),
        old,
    )];
    let reopened = |changes: &[IndexChange]| {
        let records = StoreRecords::load(&index(changes));
        let aged = &records.repositories[&repository(0)].tags[&tag];
        (aged.record.digest, aged.is_protected, aged.renewed_ms)
    };
    assert_eq!(reopened(&changes), (blob(1), true, 0));
    let mut records = StoreRecords::load(&index(&changes));
    let entry = records.repositories.get_mut(&repository(0)).unwrap();
    entry.tags.get_mut(&tag).unwrap().renewed_ms = 7;
    changes.extend(records.set_tag(&repository(0), &tag, &record(1), 8));
    assert_eq!(reopened(&changes), (blob(1), true, 7));
    changes.extend(records.set_tag(&repository(0), &tag, &record(2), 9));
    assert_eq!(reopened(&changes), (blob(2), true, 0));
}

#[test]
fn a_stored_tag_vouches_unless_it_is_marked() {
    let tag: Tag = "v1".parse().unwrap();
    let record = |number| TagRecord {
        digest: blob(number),
        checked_ms: 1,
    };
    // As 0.6.0 writes it after a renewal, with the tag's previous record.
    let mut old = with_protection(record(2).encode(), true);
    old.extend(7_u64.to_be_bytes());
    old.extend(record(1).encode());
    let mut changes = vec![IndexChange::set(
        IndexTable::Tags,
        tag_key(&repository(0), &tag),
        old,
    )];
    let reopened = |changes: &[IndexChange]| {
        let records = StoreRecords::load(&index(changes));
        let aged = &records.repositories[&repository(0)].tags[&tag];
        (
            aged.record.digest,
            aged.renewed_ms,
            records.tag_vouches(&repository(0), &tag),
        )
    };
    assert_eq!(reopened(&changes), (blob(2), 7, true));
    let mut records = StoreRecords::load(&index(&changes));
    changes.extend(records.mark_unvouched(&repository(0), &tag));
    assert_eq!(reopened(&changes), (blob(2), 7, false));
    changes.extend(records.set_tag(&repository(0), &tag, &record(2), 8));
    assert_eq!(reopened(&changes), (blob(2), 7, true));
}
