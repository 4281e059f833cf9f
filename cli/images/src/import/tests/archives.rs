//! Compression, folders, links and damage.

use super::*;

#[test]
fn each_fault_of_an_archive_is_named() {
    let changed = |change: fn(&mut TestLayout)| {
        let mut layout = one_image();
        change(&mut layout);
        layout.archive()
    };
    let whole = one_image().archive();
    let one = |path: &str, size: usize, kind| archive([(path.to_owned(), vec![b'a'; size])], kind);
    for (archive, expected) in [
        (
            changed(|it| it.files[1].1 = b"-> ../../../x".to_vec()),
            "leads out",
        ),
        (
            changed(|it| it.files[1].1 = b"=> /etc/x".to_vec()),
            "leads out",
        ),
        (
            archive(
                [file("index.json", "-> a"), file("a", "=> index.json")],
                EntryType::Regular,
            ),
            "loop of links",
        ),
        (changed(|it| drop(it.files.remove(2))), "lacks"),
        (
            changed(|it| it.files[1].1.push(0)),
            "does not have that digest",
        ),
        (
            changed(|it| it.files[2].1[3] ^= 1),
            "does not have that digest",
        ),
        (changed(|it| it.entries.clear()), "no images"),
        (
            changed(|it| it.files.push(("a/../../etc/x".to_owned(), vec![]))),
            "leads out",
        ),
        (one("/etc/x", 1, EntryType::Regular), "leads out"),
        (one("index.json", 0, EntryType::Fifo), "special file"),
        (
            one("index.json", 1, EntryType::Regular),
            "invalid index.json",
        ),
        (
            one("manifest.json", 1, EntryType::Regular),
            "invalid manifest.json",
        ),
        (
            one("././@LongLink", 2 << 20, EntryType::GNULongName),
            "longer than 1 MiB",
        ),
        (whole[..515].to_vec(), "cut off"),
        (whole[..1024].to_vec(), "cut off"),
        (Vec::new(), "cut off"),
        (
            archive(
                [file("manifest.json", "{}"), file("version", "")],
                EntryType::Regular,
            ),
            "skopeo copy",
        ),
        (vec![b'x'; 2000], "no tar archive"),
        (
            b"\x28\xb5\x2f\xfd\0\xa8\0\0\0".to_vec(),
            "zstd --long=31 -dc",
        ),
        (b"\xfd7zXZ".to_vec(), "xz -dc"),
    ] {
        let said = &summary(&archive, None)[0];
        assert!(said.contains(expected), "{expected}: {said}");
    }
}

#[test]
fn a_link_does_not_lead_out_of_a_folder() {
    let (folder, outside) = (
        tempfile::tempdir().unwrap(),
        tempfile::NamedTempFile::new().unwrap(),
    );
    std::os::unix::fs::symlink(outside.path(), folder.path().join("index.json")).unwrap();
    let error = Bundle::open(&[folder.path().to_owned()], room()).unwrap_err();
    assert!(matches!(error.cause, LayoutError::Escapes(_)));
}

#[test]
fn a_compressed_archive_is_checked_to_its_end() {
    let plain = one_image().archive();
    let skippable_frame = b"\x50\x2a\x4d\x18\0\0\0\0".to_vec();
    for mut packed in [
        gzip(&plain),
        zstd(&plain),
        [skippable_frame, zstd(&plain[..700]), zstd(&plain[700..])].concat(),
    ] {
        check(summary(&packed, None), &["r.example/app:1 3"]);
        for length in [packed.len() / 2, packed.len() - 1] {
            check(summary(&packed[..length], None), &["cut off"]);
        }
        *packed.last_mut().unwrap() ^= 1;
        check(summary(&packed, None), &["damaged"]);
    }
}

#[test]
fn an_entry_beyond_the_limit_is_refused_by_its_header() {
    let padded = |size: u64| {
        let mut layout = one_image();
        layout
            .files
            .insert(0, ("zeros".to_owned(), vec![0; size as usize]));
        layout.archive()
    };
    check(
        summary(&zstd(&padded(SPOOL_LIMIT)[..512]), None),
        &["unpacks to more than 1.0 MiB"],
    );
    check(summary(&padded(SPOOL_LIMIT), None), &["app:1 3"]);
    let half = zstd(&padded(SPOOL_LIMIT / 2));
    check(summary(&half, None), &["app:1 3"]);
    check(
        lines(plan(&[&half, &half], None)),
        &["unpacks to more than"],
    );
}

#[test]
fn layouts_are_found_in_any_folder() {
    let mut other = TestLayout::default();
    other.named("other", "r.example/other:1");
    let mut files = [
        one_image().files_in("a/b/c/d"),
        other.files_in("e"),
        vec![file("manifest.json", "{}")],
    ]
    .concat();
    check(
        summary(&archive(files.clone(), EntryType::Regular), None),
        &["app:1 3", "other:1 3", "folder is left out"],
    );
    files.extend([file("f/index.json", "{"), file("f/oci-layout", "")]);
    check(
        summary(&archive(files, EntryType::Regular), None),
        &["invalid f/index.json"],
    );
}

#[test]
fn joined_archives_are_all_imported() {
    let mut other = TestLayout::default();
    other.named("other", "r.example/other:1");
    let (first, second) = (one_image().archive(), other.archive());
    let padded = [&first[..], &[0; 10240], &second].concat();
    for joined in [
        &padded,
        &zstd(&padded),
        &[gzip(&first), gzip(&second)].concat(),
    ] {
        check(summary(joined, None), &["app:1 3", "other:1 3"]);
    }
    check(summary(&padded[..padded.len() - 2000], None), &["cut off"]);
    check(
        summary(&[first, gzip(&second)].concat(), None),
        &["app:1 3", "data after the end"],
    );
}

#[test]
fn a_sparse_entry_is_refused_by_its_name_if_an_image_needs_it() {
    let mut files = one_image().files_in(".");
    let (layer, _) = files.remove(1);
    let (without_layer, whole) = (archive(files, EntryType::Regular), one_image().archive());
    // GNU's own form, and versions 0.0 and 1.0 of its PAX form.
    let forms = |path: &str| {
        [
            (EntryType::GNUSparse, path, None),
            (
                EntryType::Regular,
                path,
                Some(("GNU.sparse.size", &b"3"[..])),
            ),
            (
                EntryType::Regular,
                "GNUSparseFile.1/x",
                Some(("GNU.sparse.name", path.as_bytes())),
            ),
        ]
        .map(|(kind, path, attribute)| {
            let (mut builder, mut header) = (Builder::new(Vec::new()), Header::new_gnu());
            builder.append_pax_extensions(attribute).unwrap();
            header.set_entry_type(kind);
            header.set_size(0);
            header.as_gnu_mut().unwrap().set_real_size(0);
            builder
                .append_data(&mut header, path, std::io::empty())
                .unwrap();
            builder.get_ref().clone()
        })
    };
    for entry in forms(&layer) {
        let expected = format!("{:?} as a sparse entry", &layer[2..]);
        check(
            summary(&[&entry[..], &without_layer].concat(), None),
            &[&expected],
        );
    }
    for entry in forms("disk.img") {
        check(summary(&[&entry[..], &whole].concat(), None), &["app:1 3"]);
    }
}

#[test]
fn a_blob_is_opened_only_in_the_layouts_that_have_it() {
    let folder = tempfile::tempdir().unwrap();
    let mut other = TestLayout::default();
    let image = other.named("other", "r.example/other:1");
    for (path, bytes) in [one_image().files_in("a"), other.files_in("b")].concat() {
        let path = folder.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    }
    let bundle = Bundle::open(&[folder.path().to_owned()], room()).unwrap();
    // From here on, any search of the first layout fails.
    std::fs::remove_dir_all(folder.path().join("a")).unwrap();
    std::fs::write(folder.path().join("a"), "").unwrap();
    assert!(bundle.blob(&digest(&image)).unwrap().is_some());
    assert!(bundle.blob(&Digest::sha256(b"absent")).unwrap().is_none());
}

#[test]
fn mutated_archives_give_whole_images_or_an_error() {
    let mut linked = one_image().files_in("a");
    linked[1].1 = b"-> ../../index.json".to_vec();
    let plain = one_image().archive();
    let good = [
        &plain[..],
        &zstd(&plain),
        &gzip(&plain),
        &plain.repeat(2),
        &archive(linked, EntryType::Regular),
    ];
    darner_mutate::each("image-archives", &good, |bytes| {
        check_whole_or_refused(bytes, None)
    });
}
