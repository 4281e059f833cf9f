use proptest::prelude::*;

use super::*;
use crate::peer::ResolveTarget;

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
    });
    ImportedImage {
        tag: name.short_name().parse().ok(),
        repository: name.repository,
        digest: digest(version),
        changed_ms: 0,
        contents: contents.collect(),
    }
}

fn meaning(list: &ImportList, name: &str) -> Option<Digest> {
    let name: ImageName = name.parse().unwrap();
    let found = list.find(&name.repository, &ResolveTarget::Manifest(name.reference));
    found.map(|content| content.digest)
}

/// Exchanges messages until both lists agree.
fn exchange<'a>(mut one: &'a mut ImportList, mut other: &'a mut ImportList) {
    let mut message = one.greeting();
    for _ in 0..100 {
        let json = message.to_json();
        assert!(json.len() <= MAX_EXCHANGE);
        let received = ImportExchange::parse(&json).unwrap();
        for image in received.images.clone() {
            other.merge(image).unwrap();
        }
        message = other.answer(&received);
        if message.ids.is_none() {
            return;
        }
        std::mem::swap(&mut one, &mut other);
    }
    panic!("the exchange does not end");
}

#[test]
fn a_tag_means_its_last_import_whatever_the_clock_says() {
    let mut list = ImportList::default();
    list.add(vec![image("app:1", 1, 1)], 500).unwrap();
    list.add(vec![image("app:1", 2, 1)], 100).unwrap();
    assert_eq!(meaning(&list, "app:1"), Some(digest(2)));
    assert!(meaning(&list, &format!("app@{}", digest(1))).is_some());
    assert_eq!(meaning(&list, &format!("app@{}", digest(1001))), None);
    assert_eq!(meaning(&list, "other:1"), None);

    list.remove(&ImportSelector::Manifest(digest(2)), 0)
        .unwrap();
    assert_eq!(meaning(&list, "app:1"), Some(digest(1)));
    list.remove(&"app:1".parse().unwrap(), 0).unwrap();
    assert_eq!((meaning(&list, "app:1"), list.digests().len()), (None, 0));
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
        let mut list = ImportList::default();
        assert!(list.add(vec![image("app:1", 1, 1), wrong], 1).is_err());
        assert_eq!(list.summary(), 0);
    }
}

#[test]
fn a_full_list_takes_an_image_in_place_of_a_removed_one() {
    let mut list = ImportList::default();
    let all = (0..MAX_IMAGES).map(|at| image(&format!("app:{at}"), 1, 0));
    list.add(all.collect(), 1).unwrap();
    assert!(list.add(vec![image("new", 1, 0)], 2).is_err());
    list.remove(&"app:7".parse().unwrap(), 3).unwrap();
    list.add(vec![image("new", 1, 0)], 4).unwrap();
    let mut copy = ImportList::default();
    exchange(&mut copy, &mut list);
    assert_eq!(copy.images().count(), MAX_IMAGES);
}

#[test]
fn mutated_messages_leave_a_valid_list() {
    let mut list = ImportList::default();
    list.add(vec![image("r.example/app:1", 1, 2)], 1).unwrap();
    let empty = ImportList::default().answer(&list.greeting());
    let good = list.answer(&empty).to_json();
    darner_mutate::each("import-lists", &[&good], |bytes| {
        let mut list = ImportList::default();
        for image in ImportExchange::parse(bytes).unwrap_or_default().images {
            let _ = list.merge(image);
        }
        assert!(
            list.images()
                .all(|it| it.content(&it.digest).is_some() && it.row().size_bytes > 0)
        );
    });
}

proptest! {
    /// Each step is a node, a tag, a version or 0 for a removal, the node's clock, and maybe a node to exchange with.
    #[test]
    fn lists_agree_after_any_changes_and_exchanges(
        steps in prop::collection::vec((0..3_usize, 0..3_u8, 0..3_usize, 0..9_u64, 0..6_usize), 0..30),
    ) {
        let mut lists = [(); 3].map(|()| ImportList::default());
        for (node, tag, version, clock, other) in steps {
            let name = format!("app:{tag}");
            let expected = (version > 0).then(|| digest(version));
            match expected {
                Some(_) => lists[node].add(vec![image(&name, version, node)], clock),
                None => lists[node].remove(&name.parse().unwrap(), clock),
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
        prop_assert!(first.entries().eq(second.entries()) && first.entries().eq(third.entries()));
    }
}
