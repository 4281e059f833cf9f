use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto_reports::holdings::{HoldingsReport, ImageFacts, MAX_FACTS, MAX_IMAGES};
use proptest::prelude::*;

use super::catalog::Catalog;
use super::rollout::RolloutTarget;
use super::*;
use crate::jobs::tag_checks::TagMeaning;
use crate::testing::images::*;

fn names(catalog: &Catalog, visibility: Visibility, filter: &ImageFilter) -> Vec<String> {
    let rows = catalog.list(visibility, filter, None, 100);
    let names = rows
        .iter()
        .map(|row| format!("{}:{}", row.repository(), row.tags.join(",")));
    names.collect()
}

#[test]
fn the_report_for_the_forecast_stays_while_its_node_is_absent() {
    let (mut catalog, me) = (Catalog::default(), node("n-1"));
    let report = HoldingsReport {
        is_full_report: true,
        outage: Some(Arc::default()),
        ..HoldingsReport::default()
    };
    catalog.apply(&me, report);
    for is_absent in [true, true, false] {
        catalog.set_absent(is_absent.then(|| me.clone()));
        catalog.retain_members(|_| false);
        assert_eq!(catalog.outage_report_of_absent(&me).is_some(), is_absent);
    }
}

#[test]
fn a_gap_in_the_sequence_requests_a_full_report() {
    let mut catalog = Catalog::default();
    let me = node("a");
    let next = |sequence| HoldingsReport {
        sequence,
        removed: vec![held("x", "x", false, &[]).key],
        ..HoldingsReport::default()
    };
    assert!(
        catalog.apply(&me, next(1)).needs_full_report,
        "nothing is known of it"
    );
    let first = full_report(vec![held("x", "x", false, &[true])], Vec::new());
    assert!(!catalog.apply(&me, first.clone()).needs_full_report);
    assert_eq!(catalog.sequence(&me), 1);
    assert!(
        catalog.apply(&me, next(3)).needs_full_report,
        "one was lost"
    );
    assert_eq!(
        names(&catalog, Visibility::All, &ImageFilter::default()).len(),
        1
    );
    assert!(!catalog.apply(&me, next(2)).needs_full_report);
    assert!(names(&catalog, Visibility::All, &ImageFilter::default()).is_empty());
    catalog.apply(&me, first);
    catalog.retain_members(|_| false);
    assert!(names(&catalog, Visibility::All, &ImageFilter::default()).is_empty());
    assert_eq!((catalog.sequence(&me), catalog.nodes()), (0, 0));
}

#[test]
fn image_contents_are_requested_from_their_holders() {
    let mut catalog = Catalog::default();
    let report = full_report(
        vec![held("x", "x", false, &[true, false, true])],
        vec![facts("y")],
    );
    let reply = catalog.apply(&node("a"), report);
    assert_eq!(reply.unknown, [digest("x")]);
    assert!(catalog.image(Visibility::All, &digest("y")).is_none());
    let with_facts = HoldingsReport {
        sequence: 2,
        facts: vec![facts("x")],
        ..HoldingsReport::default()
    };
    assert!(catalog.apply(&node("a"), with_facts).unknown.is_empty());
    let all = full_report(vec![held("x", "x", false, &[])], Vec::new());
    assert!(catalog.apply(&node("b"), all).unknown.is_empty());
    let image = catalog.image(Visibility::Public, &digest("x")).unwrap();
    let nodes: Vec<_> = image.blobs.iter().map(|blob| blob.nodes).collect();
    assert_eq!(nodes, [2, 1, 2]);
    assert_eq!((image.nodes, image.complete), (2, 1));
    let holders = catalog.holders(Visibility::Public, &digest("x"));
    assert_eq!(holders[0].blob_mask, [true, false, true]);
    assert!(holders[1].is_complete());
    // The manager asks for descriptions in batches.
    let many: Vec<_> = (0..MAX_FACTS + 2)
        .map(|n| held(&n.to_string(), "x", false, &[]))
        .collect();
    assert_eq!(
        catalog
            .apply(&node("c"), full_report(many, Vec::new()))
            .unknown
            .len(),
        MAX_FACTS
    );
}

#[test]
fn private_images_are_visible_only_to_authorised_users() {
    let mut catalog = Catalog::default();
    let images = vec![
        held("x", "open", false, &[]),
        held("x", "secret", true, &[]),
        held("y", "secret", true, &[]),
    ];
    catalog.apply(
        &node("a"),
        full_report(images, vec![facts("x"), facts("y")]),
    );
    let all = ImageFilter::default();
    assert_eq!(
        names(&catalog, Visibility::Public, &all),
        ["docker.io/open:latest"]
    );
    assert_eq!(names(&catalog, Visibility::All, &all).len(), 3);
    let image = catalog.image(Visibility::Public, &digest("x")).unwrap();
    assert_eq!(image.names.len(), 1);
    assert_eq!(
        catalog
            .image(Visibility::All, &digest("x"))
            .unwrap()
            .names
            .len(),
        2
    );
    assert!(catalog.image(Visibility::Public, &digest("y")).is_none());
    assert!(catalog.holders(Visibility::Public, &digest("y")).is_empty());
}

#[test]
fn lists_are_filtered_and_continue_after_a_cursor() {
    let mut catalog = Catalog::default();
    let images = vec![held("x", "a", false, &[]), held("y", "b", true, &[])];
    catalog.apply(
        &node("n-1"),
        full_report(images, vec![facts("x"), facts("y")]),
    );
    catalog.apply(
        &node("n-2"),
        full_report(vec![held("x", "a", false, &[])], Vec::new()),
    );
    let found = |filter: ImageFilter| names(&catalog, Visibility::All, &filter).len();
    let named = |name: &str| ImageFilter {
        name: Some(name.to_owned()),
        ..ImageFilter::default()
    };
    assert_eq!(
        [
            found(named("docker.io")),
            found(named("b:lat")),
            found(named("zzz"))
        ],
        [2, 1, 0]
    );
    let of = |digest: Digest| ImageFilter {
        digests: vec![digest],
        ..ImageFilter::default()
    };
    assert_eq!(
        [
            found(of(digest("x"))),
            found(of(digest("y-3"))),
            found(of(digest("z")))
        ],
        [1, 1, 0]
    );
    let on = |id: &str| ImageFilter {
        node: Some(id.parse().unwrap()),
        ..ImageFilter::default()
    };
    assert_eq!(
        [found(on("n-1")), found(on("n-2")), found(on("n-3"))],
        [2, 1, 0]
    );

    let first = catalog.list(Visibility::All, &ImageFilter::default(), None, 1);
    let cursor: ImageCursor = first[0].at.to_string().parse().unwrap();
    assert_eq!(cursor, first[0].at);
    let second = catalog.list(Visibility::All, &ImageFilter::default(), Some(&cursor), 1);
    assert_eq!(second[0].repository(), &repository("b"));
    let cursor: ImageCursor = second[0].at.to_string().parse().unwrap();
    assert!(
        catalog
            .list(Visibility::All, &ImageFilter::default(), Some(&cursor), 1)
            .is_empty()
    );
    assert!("b@".parse::<ImageCursor>().is_err());
}

#[test]
fn a_tag_is_shown_where_upstream_has_it_now() {
    let mut catalog = Catalog::default();
    let mut new = (*held("new", "a", false, &[])).clone();
    new.names[0].tags[0].checked_ms = 2;
    catalog.apply(&node("n-1"), full_report(vec![Arc::new(new)], Vec::new()));
    catalog.apply(
        &node("n-2"),
        full_report(vec![held("old", "a", false, &[])], Vec::new()),
    );
    let tags = |catalog: &Catalog, image: &str| {
        catalog
            .image(Visibility::All, &digest(image))
            .unwrap()
            .names[0]
            .tags
            .clone()
    };
    assert_eq!(tags(&catalog, "new"), ["latest"]);
    assert!(tags(&catalog, "old").is_empty());
    catalog.retain_members(|key| *key == node("n-2"));
    assert!(tags(&catalog, "old").is_empty(), "the tag has still moved");
}

#[test]
fn the_rollout_of_a_moved_tag_is_uncertain_without_the_registry() {
    let is_certain = |catalog: &Catalog| {
        let meaning = TagMeaning::Unknown("upstream is unavailable".to_owned());
        let name = "team/a:latest".parse().unwrap();
        let target = RolloutTarget::find(catalog, Visibility::All, name, Some(meaning)).unwrap();
        let rollout = target.rollout(catalog, Visibility::All, &[], &BTreeSet::new(), &[]);
        rollout.certain
    };
    let report = |image| full_report(vec![held(image, "team/a", false, &[])], Vec::new());
    let mut catalog = Catalog::default();
    catalog.apply(&node("n-1"), report("old"));
    assert!(is_certain(&catalog));
    catalog.apply(&node("n-2"), report("new"));
    assert!(!is_certain(&catalog));
}

#[test]
fn oversized_holdings_are_truncated() {
    let mut catalog = Catalog::default();
    let many: Vec<_> = (0..MAX_IMAGES + 5)
        .map(|n| held(&n.to_string(), "a", false, &[]))
        .collect();
    catalog.apply(&node("a"), full_report(many, Vec::new()));
    assert_eq!(
        names(&catalog, Visibility::All, &ImageFilter::default()).len(),
        100
    );
    let all = catalog.list(Visibility::All, &ImageFilter::default(), None, usize::MAX);
    assert_eq!(all.len(), MAX_IMAGES);
}

proptest! {
    /// Whatever nodes report in whatever order, the catalog has their latest state.
    #[test]
    fn the_catalog_matches_the_latest_reports(
        steps in proptest::collection::vec((0..3_u8, 0..4_u8, 0..3_u8), 1..40)
    ) {
        let mut catalog = Catalog::default();
        let mut expected_holdings: BTreeMap<u8, BTreeSet<u8>> = BTreeMap::new();
        let image = |n: u8| held(&n.to_string(), "a", n.is_multiple_of(2), &[]);
        for (node_number, image_number, operation) in steps {
            let key = node(&format!("n-{node_number}"));
            let holds = expected_holdings.entry(node_number).or_default();
            let mut report = HoldingsReport { sequence: catalog.sequence(&key) + 1, ..HoldingsReport::default() };
            match operation {
                0 => { report.held = vec![image(image_number)]; }
                1 => { report.removed = vec![image(image_number).key]; }
                _ => { report.is_full_report = true; report.held = vec![image(image_number)]; }
            }
            if report.is_full_report { holds.clear(); }
            if catalog.apply(&key, report).needs_full_report { continue; }
            match operation {
                1 => { holds.remove(&image_number); }
                _ => { holds.insert(image_number); }
            }
        }
        for image_number in 0..4 {
            let holders = catalog.holders(Visibility::All, &digest(&image_number.to_string()));
            let actual: Vec<_> = holders.iter().map(|one| one.node.to_string()).collect();
            let expected = expected_holdings.iter().filter(|(_, holds)| holds.contains(&image_number));
            let expected: Vec<_> = expected.map(|(node_number, _)| format!("n-{node_number}")).collect();
            prop_assert_eq!(actual, expected);
        }
    }
}

#[test]
fn an_index_is_known_by_the_images_it_lists() {
    let mut catalog = Catalog::default();
    let index = digest("index");
    let listed = |image: &str, private, by_tag: bool| {
        let mut held = (*held(image, "a/b", private, &[true])).clone();
        let name = &mut held.names[0];
        if by_tag {
            // As reported by nodes of an earlier version.
            name.tags[0].named = index
        } else {
            name.indexes = vec![index]
        }
        Arc::new(held)
    };
    let private = full_report(vec![listed("secret", true, false)], Vec::new());
    catalog.apply(&node("a"), private);
    assert!(catalog.of_index(Visibility::Public, &index).is_empty());
    let images = vec![listed("amd", false, true), listed("arm", false, false)];
    catalog.apply(&node("b"), full_report(images, Vec::new()));
    let found = catalog.of_index(Visibility::Public, &index);
    let found: BTreeSet<_> = found.iter().map(|image| image.digest).collect();
    assert_eq!(found, BTreeSet::from([digest("amd"), digest("arm")]));
    assert!(catalog.of_index(Visibility::All, &digest("amd")).is_empty());
    let of_index = ImageFilter {
        digests: vec![index],
        ..ImageFilter::default()
    };
    assert_eq!(names(&catalog, Visibility::Public, &of_index).len(), 2);
}

#[test]
fn an_image_has_a_size_once_a_node_holds_all_of_it() {
    let mut catalog = Catalog::default();
    let size = |catalog: &Catalog, name: &str, architecture| {
        catalog.size_if_held(&name.parse().unwrap(), architecture, false)
    };
    let report = |blobs| full_report(vec![held("a", "team/app", true, blobs)], vec![facts("a")]);
    catalog.apply(&node("one"), report(&[true, false, true]));
    assert_eq!(size(&catalog, "team/app", None), None);
    catalog.apply(&node("one"), report(&[true; 3]));
    assert_eq!(size(&catalog, "team/app", Some("amd64")), Some(600));
    assert_eq!(
        size(&catalog, &format!("team/app@{}", digest("a")), None),
        Some(600)
    );
    assert_eq!(size(&catalog, "team/app", Some("arm64")), None);
    assert_eq!(size(&catalog, "team/app:2", None), None);
    let public = held("b", "team/open", false, &[true; 3]);
    catalog.apply(&node("two"), full_report(vec![public], vec![facts("b")]));
    assert_eq!(size(&catalog, "team/open", None), Some(600));
    let if_private = |name: &str| catalog.size_if_held(&name.parse().unwrap(), None, true);
    assert_eq!(["team/app", "team/open"].map(if_private), [Some(600), None]);
}

#[test]
fn a_shared_layer_counts_on_the_holders_of_all_its_images() {
    let (mut catalog, mut on_base) = (Catalog::default(), ImageFacts::clone(&facts("other")));
    on_base.blobs[1] = facts("app").blobs[1];
    let all = [true; 3];
    catalog.apply(
        &node("a"),
        full_report(
            vec![held("app", "team/app", false, &all)],
            vec![facts("app")],
        ),
    );
    catalog.apply(
        &node("b"),
        full_report(
            vec![held("other", "team/other", true, &all)],
            vec![Arc::new(on_base)],
        ),
    );
    for (visibility, expected) in [(Visibility::All, [1, 2, 1]), (Visibility::Public, [1; 3])] {
        let blobs = catalog.image(visibility, &digest("app")).unwrap().blobs;
        assert_eq!(Vec::from_iter(blobs.iter().map(|it| it.nodes)), expected);
    }
}
