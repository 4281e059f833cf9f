//! Which entries become images, with which names and contents.

use super::*;
use crate::import::names::IMPORT_INDEX;

#[test]
fn an_image_has_the_platforms_and_referrers_that_the_layout_has() {
    let mut layout = TestLayout::default();
    let (held, absent) = (
        layout.image("amd64", None),
        TestLayout::default().image("arm64", None),
    );
    let index = layout.index(&[&held, &absent]);
    let materials = layout.image("materials", Some(&held));
    let signature = layout.image("signature", Some(&materials));
    let names = json!({ "io.containerd.image.name": "docker.io/library/app:1", "org.opencontainers.image.ref.name": "1" });
    layout.list(&index, names);
    for unnamed in [&held, &signature, &materials] {
        layout.list(unnamed, json!({}));
    }
    assert_eq!(
        summary(&layout.archive(), None),
        ["docker.io/library/app:1 10"]
    );
    assert_eq!(
        summary(&layout.archive(), Some("r.example:5000/b")),
        ["r.example:5000/b:1 10"]
    );
}

#[test]
fn a_tag_alone_needs_a_repository_and_signatures_keep_their_tags() {
    let mut layout = TestLayout::default();
    let (image, signature) = (layout.image("app", None), layout.image("signature", None));
    layout.list(&image, json!({ "org.opencontainers.image.ref.name": "v1" }));
    layout.list(
        &signature,
        json!({ "kind": "dev.cosignproject.cosign/sigs" }),
    );
    assert!(summary(&layout.archive(), None)[0].contains("--name"));
    let hex = &image["digest"].as_str().unwrap()[7..];
    let expected = [
        "r.example/a:2 3".to_owned(),
        format!("r.example/a:sha256-{hex}.sig 3"),
    ];
    assert_eq!(summary(&layout.archive(), Some("r.example/a:2")), expected);
    let other = layout.image("other", None);
    layout.list(&other, json!({ "org.opencontainers.image.ref.name": "v2" }));
    assert!(summary(&layout.archive(), Some("r.example/a:2"))[0].contains("two different"));
}

#[test]
fn among_several_images_only_those_without_a_name_are_left_out_or_renamed() {
    for annotations in [
        json!(null),
        json!({ REF_NAME: "2" }),
        json!({ FULL_NAME: "No/name!" }),
    ] {
        let mut layout = one_image();
        let other = layout.image("other", None);
        layout.list(&other, annotations);
        check(
            summary(&layout.archive(), None),
            &["r.example/app:1 3", "entry is left out"],
        );
        check(
            summary(&layout.archive(), Some("r.example/b:2")),
            &["r.example/app:1 3", "r.example/b:2 3"],
        );
    }
    let mut layout = one_image();
    layout.named("other", "r.example/other");
    check(
        summary(&layout.archive(), Some("r.example/b")),
        &["/app:1 3", "/other:latest 3", "--name is not used"],
    );
}

#[test]
fn containerds_ids_are_no_names_and_its_source_is_one() {
    let mut layout = one_image();
    layout.named("app", &Digest::sha256(b"id").to_string());
    let other = layout.image("other", None);
    layout.list(
        &other,
        json!({ "containerd.io/distribution.source.r.example": "b,c" }),
    );
    check(
        summary(&layout.archive(), None),
        &["/app:1 3", &format!("r.example/b@{} 3", digest(&other))],
    );
}

fn haul(prefix: &str) -> (TestLayout, Digest) {
    let mut layout = one_image();
    let image = layout.image("web", None);
    for (kind, entry) in [
        ("sigs", layout.image("signature", None)),
        ("image", image.clone()),
        ("sboms", layout.image("materials", None)),
        ("referrers/0a", layout.image("referrer", Some(&image))),
    ] {
        layout.list(&entry, json!({ "kind": format!("{prefix}/{kind}"), REF_NAME: "web:1", FULL_NAME: "r.example/web:1" }));
    }
    (layout, digest(&image))
}

#[test]
fn a_haul_lists_signatures_and_referrers_under_the_name_of_their_image() {
    for prefix in ["dev.hauler", "dev.cosignproject.cosign"] {
        let (layout, image) = haul(prefix);
        let tag = |ending| format!("r.example/web:sha256-{}.{ending} 3", image.hex());
        check(
            summary(&layout.archive(), None),
            &["/app:1 3", "r.example/web:1 6", &tag("sbom"), &tag("sig")],
        );
    }
}

#[test]
fn the_name_of_a_base_image_counts_only_in_a_package_of_zarf() {
    let mut layout = TestLayout::default();
    let image = layout.image("app", None);
    layout.list(
        &image,
        json!({ "org.opencontainers.image.base.name": "r.example/app:1" }),
    );
    let mut files = layout.files_in("images");
    check(
        summary(&archive(files.clone(), EntryType::Regular), None),
        &["--name"],
    );
    files.push(file("zarf.yaml", ""));
    check(
        summary(&archive(files, EntryType::Regular), None),
        &["r.example/app:1 3"],
    );
}

#[test]
fn the_last_entry_gets_a_tag_unless_it_is_pinned_or_lacks_a_platform() {
    let first = one_image();
    let with = |text, name: &str| {
        let mut second = TestLayout::default();
        second.named(text, name);
        lines(plan(&[&first.archive(), &second.archive()], None))
    };
    let (old, new) = (
        digest(&first.entries[0]),
        digest(&TestLayout::default().image("new", None)),
    );
    check(with("app", "r.example/app:1"), &["app:1 3"]);
    check(
        with("new", "r.example/app:1"),
        &[
            "app:1 3",
            &format!("app@{old} 3"),
            &format!("resolves to {new}"),
        ],
    );
    check(
        with("new", &format!("r.example/app:1@{new}")),
        &[
            "app:1 3",
            &format!("app@{new} 3"),
            &format!("resolves to {old}"),
        ],
    );
    check(
        with("arm64", "r.example/app:1"),
        &["would lose the platform linux/amd64"],
    );
}

#[test]
fn a_pulled_platform_leads_to_its_pinned_index_and_signature() {
    let mut layout = TestLayout::default();
    let (platform, mut signature) = (layout.image("amd64", None), layout.image("signature", None));
    let mut index = layout.index(&[&platform, &TestLayout::default().image("arm64", None)]);
    let (name, tag) = (
        format!("r.example/app:1@{}", digest(&index)),
        format!("sha256-{}.sig", digest(&index).hex()),
    );
    index["annotations"] = json!({ FULL_NAME: name });
    signature["annotations"] = json!({ REF_NAME: tag });
    let imported = layout.index(&[&index, &signature]);
    layout.list(
        &platform,
        json!({ FULL_NAME: name, IMPORT_INDEX: imported["digest"] }),
    );
    check(
        summary(&layout.archive(), None),
        &["app:1 4", &format!("app:{tag} 3")],
    );
    layout.files.pop();
    check(
        summary(&layout.archive(), None),
        &["app:1 3", "without its index", "pinned digest will fail"],
    );
}

#[test]
fn what_a_layout_lacks_comes_from_another_path_or_from_the_cluster() {
    let mut whole = TestLayout::default();
    let platforms = [whole.image("amd64", None), whole.image("arm64", None)];
    let index = whole.index(&[&platforms[0], &platforms[1]]);
    whole.list(&index, json!({ REF_NAME: "r.example/app:1" }));
    let without = |files: std::ops::Range<usize>| {
        let mut layout = whole.clone();
        layout.files.drain(files);
        layout.archive()
    };
    check(
        lines(plan(&[&without(0..3), &without(3..6)], None)),
        &["app:1 7"],
    );
    let layer = Digest::sha256(b"arm64");
    for (absent, is_imported, lost, expected) in [
        // The upload refuses this one.
        (4..5, false, Some(layer), "app:1 7"),
        (3..5, false, None, "app:1 4"),
        (3..5, true, None, "app:1 7"),
        (3..6, true, Some(layer), "app:1 4"),
        (0..7, true, None, "app:1 7"),
        (0..6, false, None, "lacks sha256:"),
    ] {
        let sources = ContentSources {
            bundle: &open(&[&without(absent)]).unwrap(),
            imported: &|digest| {
                whole
                    .files
                    .iter()
                    .map(|it| it.1.clone())
                    .find(|it| is_imported && digest.matches(it))
            },
            missing: &lost.into_iter().collect(),
        };
        check(
            lines(plan::plan(&sources, None, TagChange::KeepPlatforms)),
            &[expected],
        );
    }
}

#[test]
fn mutated_names_give_whole_images_or_an_error() {
    let mut files = haul("dev.hauler").0.files_in(".");
    let (path, index) = files.pop().unwrap();
    darner_mutate::each("image-indexes", &[&index], |bytes| {
        // Other JSON ends in the same parser as that of a mutated archive.
        if serde_json::from_slice::<serde::de::IgnoredAny>(bytes).is_ok() {
            let files = files
                .iter()
                .cloned()
                .chain([(path.clone(), bytes.to_vec())]);
            check_whole_or_refused(
                &archive(files, EntryType::Regular),
                (bytes.len() % 2 == 0).then_some("a:1"),
            );
        }
    });
}
