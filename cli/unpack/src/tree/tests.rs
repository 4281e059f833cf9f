//! The comparison with a real containerd needs root, and is in `e2e/tests/e2e/hosts/fast_unpack`.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use tar::EntryType::{Directory, Link, Regular, Symlink};

use super::*;
use crate::archive::tests::entry;

#[test]
fn no_three_entries_change_anything_outside_the_tree() {
    let place = tempfile::tempdir().unwrap();
    let outside = place.path().join("outside");
    std::fs::create_dir(&outside).unwrap();
    std::fs::write(outside.join("f"), "kept").unwrap();
    let state = || {
        [outside.clone(), outside.join("f")]
            .map(|it| it.symlink_metadata().unwrap())
            .map(|it| {
                (
                    it.ino(),
                    it.mode(),
                    it.nlink(),
                    it.len(),
                    it.mtime(),
                    it.mtime_nsec(),
                )
            })
    };
    let entries = [
        entry(Symlink, "a", "../outside"),
        entry(Symlink, "a", "../outside/f"),
        entry(Directory, "a/", ""),
        entry(Regular, "a", "changed"),
        entry(Regular, "a/f", "changed"),
        entry(Regular, "a/new/.wh.f", ""),
        entry(Regular, "../outside/f", "changed"),
        entry(Link, "b", "a"),
        entry(Link, "b", "a/f"),
        entry(Link, "b", "../outside/f"),
    ];
    let (before, mut accepted) = (state(), 0);
    for number in 0..1000 {
        let archive = [100, 10, 1]
            .map(|unit| &entries[number / unit % 10][..])
            .concat();
        accepted += usize::from(
            LayerTree::extract(
                &archive[..],
                place.path().join(number.to_string()),
                LayerPosition::Upper,
            )
            .is_ok(),
        );
        assert_eq!(state(), before, "entries {number:03}");
    }
    assert!(accepted > 50, "{accepted}");
}

#[test]
fn a_directory_without_an_entry_gets_the_mode_of_the_nearest_lower_layer() {
    let place = tempfile::tempdir().unwrap();
    let path = |name: &str| place.path().join(name);
    for (name, mode) in [
        ("near/a", 0o700),
        ("far/a", 0o711),
        ("far/a/b", 0o1777),
        ("snapshot", 0o755),
    ] {
        std::fs::create_dir_all(path(name)).unwrap();
        std::fs::set_permissions(path(name), Permissions::from_mode(mode)).unwrap();
    }
    let tree = LayerTree::extract(
        &entry(Regular, "/a/./b/c/f", "")[..],
        path("staged"),
        LayerPosition::Upper,
    )
    .unwrap();
    tree.install(&path("snapshot"), &[path("near"), path("far")], false)
        .unwrap();
    let modes = ["a", "a/b", "a/b/c", "a/b/c/f"]
        .map(|name| path("snapshot").join(name).metadata().unwrap().mode() & 0o7777);
    assert_eq!(modes, [0o700, 0o1777, 0o755, 0o750]);
}
