use darner_proto::peer::ResolveTarget;
use proptest::prelude::*;

use super::TagChange::{KeepPlatforms, Replace};
use super::*;

fn digest(number: usize) -> Digest {
    Digest::sha256(&number.to_be_bytes())
}

/// An image whose manifest is `digest(version)`, with that many blobs after it.
fn image(name: &str, version: usize, blobs: usize) -> ImportedImage {
    let name: ImageName = name.parse().unwrap();
    let contents = (0..=blobs).map(|at| ImportedContent {
        digest: digest(version + at * 1000),
        size: 10,
        media_type: (at == 0).then(|| media_type::OCI_MANIFEST.to_owned()),
        subject: None,
        platform: None,
    });
    ImportedImage {
        tag: name.short_name().parse().ok(),
        repository: name.repository,
        digest: digest(version),
        changed_ms: 0,
        removed_ms: None,
        contents: contents.collect(),
    }
}

/// The same index for each `version`, with the manifest of one platform.
fn for_platform(name: &str, version: usize, platform: &str) -> ImportedImage {
    let mut image = image(name, version, 0);
    image.contents.push(ImportedContent {
        digest: Digest::sha256(platform.as_bytes()),
        platform: Some(platform.to_owned()),
        ..image.contents[0].clone()
    });
    image
}

fn with(images: Vec<ImportedImage>, now_ms: u64) -> ImportLists {
    let mut lists = ImportLists::default();
    lists.add(images, KeepPlatforms, now_ms).unwrap();
    lists
}

fn platforms(lists: &ImportLists) -> Vec<&str> {
    lists.images().flat_map(ImportedImage::platforms).collect()
}

fn meaning(list: &ImportLists, name: &str) -> Option<Digest> {
    let name: ImageName = name.parse().unwrap();
    let found = list
        .confirmed()
        .find(&name.repository, &ResolveTarget::Manifest(name.reference));
    found.map(|content| content.digest)
}

/// Exchanges messages until both lists agree.
fn exchange<'a>(mut one: &'a mut ImportLists, mut other: &'a mut ImportLists) {
    let mut message = one.confirmed().greeting();
    for _ in 0..100 {
        let json = message.to_json();
        assert!(json.len() <= MAX_EXCHANGE);
        let received = ImportExchange::parse(&json).unwrap();
        for image in received.images.clone() {
            other.confirm(vec![image]).unwrap();
        }
        message = other.confirmed().answer(&received);
        if message.ids.is_none() {
            return;
        }
        std::mem::swap(&mut one, &mut other);
    }
    panic!("the exchange does not end");
}

#[test]
fn a_tag_means_its_last_import_whatever_the_clock_says() {
    let mut list = ImportLists::default();
    list.add(vec![image("app:1", 1, 1)], KeepPlatforms, 500)
        .unwrap();
    list.add(vec![image("app:1", 2, 1)], KeepPlatforms, 100)
        .unwrap();
    assert_eq!(meaning(&list, "app:1"), Some(digest(2)));
    assert!(meaning(&list, &format!("app@{}", digest(1))).is_some());
    assert_eq!(meaning(&list, &format!("app@{}", digest(1001))), None);
    assert_eq!(meaning(&list, "other:1"), None);

    list.remove(&ImportSelector::Manifest(digest(2))).unwrap();
    assert_eq!(meaning(&list, "app:1"), Some(digest(1)));
    list.remove(&"app:1".parse().unwrap()).unwrap();
    assert_eq!((meaning(&list, "app:1"), list.images().count()), (None, 0));
}

#[test]
fn a_request_with_one_invalid_image_imports_none() {
    let with = |change: fn(&mut ImportedImage)| {
        let mut wrong = image("app:2", 2, 1);
        change(&mut wrong);
        wrong
    };
    for wrong in [
        with(|it| it.contents.clear()),
        with(|it| it.digest = digest(1002)),
        with(|it| it.contents[0].media_type = Some("a\r\nb".to_owned())),
        with(|it| it.contents[0].size = 5 << 20),
        with(|it| it.contents[1].size = u64::MAX),
        image("app:2", 2, MAX_IMAGE_CONTENTS),
    ] {
        let mut list = ImportLists::default();
        assert!(
            list.add(vec![image("app:1", 1, 1), wrong], KeepPlatforms, 1)
                .is_err()
        );
        assert_eq!(list.summary(), 0);
    }
}

#[test]
fn a_full_list_takes_an_image_in_place_of_a_removed_one() {
    let mut list = ImportLists::default();
    let all = (0..MAX_IMAGES).map(|at| image(&format!("app:{at}"), 1, 0));
    list.add(all.collect(), KeepPlatforms, 1).unwrap();
    assert!(
        list.add(vec![image("new", 1, 0)], KeepPlatforms, 2)
            .is_err()
    );
    list.remove(&"app:7".parse().unwrap()).unwrap();
    list.add(vec![image("new", 1, 0)], KeepPlatforms, 4)
        .unwrap();
    let mut copy = ImportLists::default();
    exchange(&mut copy, &mut list);
    assert_eq!(copy.images().count(), MAX_IMAGES);
}

#[test]
fn mutated_messages_leave_a_valid_list() {
    let mut list = ImportLists::default();
    list.add(vec![image("r.example/app:1", 1, 2)], KeepPlatforms, 1)
        .unwrap();
    let empty = ImportLists::default()
        .confirmed()
        .answer(&list.confirmed().greeting());
    let good = list.confirmed().answer(&empty).to_json();
    darner_mutate::each("import-lists", &[&good], |bytes| {
        let mut list = ImportLists::default();
        for image in ImportExchange::parse(bytes).unwrap_or_default().images {
            let _ = list.confirm(vec![image]);
        }
        assert!(
            list.images()
                .all(|it| it.content(&it.digest).is_some() && it.row().size_bytes > 0)
        );
    });
}

#[test]
fn an_import_only_adds_also_where_it_did_not_know_the_earlier_one() {
    let part = |platform| vec![for_platform("app:1", 1, platform)];
    let mut lists = with(part("linux/amd64"), 100);
    lists.add(part("linux/arm64"), KeepPlatforms, 200).unwrap();
    let mut unaware = with(part("linux/s390x"), 300);
    exchange(&mut lists, &mut unaware);
    assert_eq!(
        platforms(&lists),
        ["linux/amd64", "linux/arm64", "linux/s390x"]
    );

    // A node that has missed a removal brings none of the removed parts back.
    lists.remove(&"app:1".parse().unwrap()).unwrap();
    lists.add(part("linux/arm64"), KeepPlatforms, 0).unwrap();
    exchange(&mut lists, &mut unaware);
    assert_eq!(platforms(&unaware), ["linux/arm64"]);
}

#[test]
fn a_tag_loses_a_platform_only_on_purpose() {
    for (old, new, is_accepted) in [
        ("linux/amd64", "linux/amd64", true),
        ("linux/arm64/v8", "linux/arm64", true),
        ("linux/arm/v7", "linux/arm/v6", true),
        ("linux/arm/v6", "linux/arm/v7", false),
        ("linux/amd64", "linux/arm64", false),
        ("linux/arm64", "linux/arm/v7", false),
        ("linux/amd64", "windows/amd64", false),
    ] {
        let mut lists = with(vec![for_platform("app:1", 1, old)], 1);
        let next = vec![for_platform("app:1", 2, new)];
        assert_eq!(
            lists.add(next.clone(), KeepPlatforms, 2).is_ok(),
            is_accepted,
            "{old}, {new}"
        );
        lists.add(next, Replace, 3).unwrap();
        for row in lists.confirmed().rows(|_| None) {
            assert_eq!(
                row.state == ImportState::Current,
                row.digest == digest(2).to_string()
            );
        }
    }
}

#[test]
fn a_removal_takes_only_what_it_names() {
    let all = ["staging:1", "staging:2", "production:1"].map(|name| image(name, 1, 1));
    let removed = |name: &str| {
        let selector = format!("{name}{}", digest(1)).parse().unwrap();
        with(all.to_vec(), 1)
            .remove(&selector)
            .ok()
            .map(|rows| rows.len())
    };
    assert_eq!(
        ["", "staging@", "staging:2@", "other@"].map(removed),
        [None, Some(2), Some(1), Some(0)]
    );
}

#[test]
fn an_import_outranks_a_removal_that_it_has_not_seen() {
    let mut one = with(vec![image("app:1", 1, 1)], 1000);
    let mut other = one.clone();
    one.remove(&"app:1".parse().unwrap()).unwrap();
    other
        .add(vec![image("app:1", 1, 1)], KeepPlatforms, 0)
        .unwrap();
    exchange(&mut one, &mut other);
    assert_eq!(meaning(&one, "app:1"), Some(digest(1)));
}

#[test]
fn unconfirmed_entries_change_no_name_until_they_are_confirmed() {
    let mut manager = with(vec![image("app:1", 1, 1), image("old:1", 3, 1)], 1);
    let mut node = manager.clone();
    node.add(
        vec![image("app:1", 2, 3000), image("app:2", 4, 3000)],
        KeepPlatforms,
        9000,
    )
    .unwrap();
    node.remove(&"old:1".parse().unwrap()).unwrap();
    let offers = node.offers(&manager.inventory());
    assert_eq!(offers.len(), 2);
    manager
        .take_unconfirmed(offers.into_iter().flatten().cloned().collect())
        .unwrap();
    assert!(node.offers(&manager.inventory()).is_empty());
    assert_eq!(manager.differences().count(), 3);
    assert_eq!(
        ["app:1", "old:1"].map(|it| meaning(&manager, it)),
        [Some(digest(1)), Some(digest(3))]
    );

    manager.remove(&"app:2".parse().unwrap()).unwrap();
    manager
        .confirm(manager.differences().cloned().collect())
        .unwrap();
    assert_eq!(manager.unconfirmed().summary(), 0);
    assert_eq!(
        ["app:1", "app:2", "old:1"].map(|it| meaning(&manager, it)),
        [Some(digest(2)), None, None]
    );
}

#[test]
fn mutated_messages_about_copies_are_parsed_or_refused() {
    let report = br#"{"standing":"staying","lists":1,"room":2,"kept_bytes":3,"received_bytes":4,"version":5,"keys":[6]}"#;
    assert!(holders::parse::<holders::HolderReport>(report).is_ok());
    darner_mutate::each(
        "import-copies",
        &[report, br#"{"renews":1,"stopping":"a"}"#],
        |bytes| {
            let _ = holders::parse::<holders::HolderQuery>(bytes);
            if let Ok(report) = holders::parse::<holders::HolderReport>(bytes) {
                assert_eq!(
                    holders::parse(&serde_json::to_vec(&report).unwrap()),
                    Ok(report)
                );
            }
        },
    );
}

proptest! {
    /// Each step is a node, a tag, a version or 0 for a removal, the node's clock, and maybe a node
    /// to exchange with.
    #[test]
    fn lists_agree_after_any_changes_and_exchanges(
        steps in prop::collection::vec((0..3_usize, 0..3_u8, 0..3_usize, 0..9_u64, 0..6_usize), 0..30),
    ) {
        let mut lists = [(); 3].map(|()| ImportLists::default());
        for (node, tag, version, clock, other) in steps {
            let name = format!("app:{tag}");
            let expected = (version > 0).then(|| digest(version));
            match expected {
                Some(_) => lists[node].add(vec![image(&name, version, node)], KeepPlatforms, clock),
                None => lists[node].remove(&name.parse().unwrap()),
            }.unwrap();
            prop_assert_eq!(meaning(&lists[node], &name), expected);
            if let Ok([one, other]) = lists.get_disjoint_mut([node, other]) {
                exchange(one, other);
            }
        }
        let [first, second, third] = &mut lists;
        exchange(first, second);
        exchange(second, third);
        exchange(third, first);
        // Ids leave `removed_ms` out, so equal imports of the same millisecond may differ in it.
        let entries = |lists: &ImportLists| {
            Vec::from_iter(lists.confirmed().entries().map(|it| ImportedImage { removed_ms: None, ..it.clone() }))
        };
        prop_assert_eq!(entries(first), entries(second));
        prop_assert_eq!(entries(first), entries(third));
    }
}
