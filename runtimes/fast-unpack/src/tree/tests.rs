//! The comparison with a real containerd needs root, and is in `e2e/tests/e2e/hosts/fast_unpack`.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use tar::EntryType::{Directory, Link, Regular, Symlink, XGlobalHeader};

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
    tree.inherit(&[path("near"), path("far")]).unwrap();
    tree.install(&path("snapshot")).unwrap();
    let modes = ["a", "a/b", "a/b/c", "a/b/c/f"]
        .map(|name| path("snapshot").join(name).metadata().unwrap().mode() & 0o7777);
    assert_eq!(modes, [0o700, 0o1777, 0o755, 0o750]);
}

#[test]
fn links_in_a_parent_are_resolved_as_if_the_layer_were_the_root() {
    let place = tempfile::tempdir().unwrap();
    let archive = [
        entry(Symlink, "bin", "usr/bin"),
        entry(Symlink, "var/run", "/run"),
        entry(Symlink, "var/up", "../../../top"),
        entry(Regular, "bin/a", "a"),
        entry(Regular, "var/run/b", "b"),
        entry(Link, "var/up/c", "bin/a"),
    ];
    let root = place.path().join("staged");
    LayerTree::extract(&archive.concat()[..], root.clone(), LayerPosition::Upper).unwrap();
    let contents = ["usr/bin/a", "run/b", "top/c"]
        .map(|name| std::fs::read_to_string(root.join(name)).unwrap());
    assert_eq!(contents, ["a", "b", "a"]);
}

#[test]
fn nothing_goes_through_a_link_with_dots_after_a_name() {
    let place = tempfile::tempdir().unwrap();
    let links = [
        entry(Symlink, "bin", "opt/app/bin"),
        entry(Symlink, "conf", "bin/../etc"),
    ]
    .concat();
    let extract = |name: &str, archive: &[u8]| {
        LayerTree::extract(archive, place.path().join(name), LayerPosition::Upper)
    };
    let lower = [extract("lower", &links).unwrap().path];
    for (number, name) in ["conf/passwd", "conf/.wh.passwd"].into_iter().enumerate() {
        let file = entry(Regular, name, "");
        let own = extract(&format!("own-{number}"), &[&links[..], &file].concat());
        let upper = extract(&format!("upper-{number}"), &file).unwrap();
        for error in [own.unwrap_err(), upper.inherit(&lower).unwrap_err()] {
            assert!(
                format!("{error:#}").contains("`..` after a name"),
                "{error:#}"
            );
        }
    }
}

/// Every file below `path`, with all that a write, a link or a change of metadata would alter.
fn states(path: &Path) -> Vec<(PathBuf, [i64; 4])> {
    let about = path.symlink_metadata().unwrap();
    let own = [
        about.mode().into(),
        about.len().cast_signed(),
        about.ctime(),
        about.ctime_nsec(),
    ];
    let children = path.read_dir().into_iter().flatten();
    let mut all = Vec::from_iter(children.flat_map(|it| states(&it.unwrap().path())));
    all.push((path.to_owned(), own));
    all.sort();
    all
}

#[test]
fn seeded_layers_with_links_neither_change_nor_read_anything_outside_their_trees() {
    const OUTSIDE_MODE: u32 = 0o1713;
    let place = tempfile::tempdir().unwrap();
    let outside = place.path().join("outside");
    for directory in [outside.clone(), outside.join("a")] {
        std::fs::create_dir(&directory).unwrap();
        std::fs::write(directory.join("b"), "kept").unwrap();
        std::fs::set_permissions(directory, Permissions::from_mode(OUTSIDE_MODE)).unwrap();
    }
    let absolute = outside.display().to_string();
    let targets = [
        "../outside",
        "../../outside",
        "../../../outside/a",
        &absolute,
        "/",
        "..",
        "a",
        "b/../../outside",
        "/b",
    ];
    let names = [
        "a", "b", "a/a", "a/b", "b/a", "b/b", "a/a/b", "b/a/b", "a/b/c/d", "a/.wh.b",
    ];
    let kinds = [
        Symlink,
        Symlink,
        Symlink,
        Regular,
        Regular,
        Directory,
        Link,
        XGlobalHeader,
    ];
    let (before, mut followed) = (states(&outside), 0);
    for seed in 0..2000_u32 {
        let dice = darner_proto::digest::Digest::sha256(&seed.to_be_bytes()).hex();
        let mut dice = dice
            .as_bytes()
            .chunks(2)
            .map(|it| usize::from(it[0]) * 31 + usize::from(it[1]));
        let mut pick = |choices: usize| dice.next().unwrap() % choices;
        let mut lower = Vec::new();
        for position in [LayerPosition::Base, LayerPosition::Upper] {
            let archive = [(); 4].map(|()| {
                let (kind, name) = (kinds[pick(kinds.len())], names[pick(names.len())]);
                let target = match kind {
                    Symlink => targets[pick(targets.len())],
                    Link => names[pick(names.len())],
                    _ => "",
                };
                entry(kind, name, target)
            });
            let path = place.path().join(format!("{seed}-{position:?}"));
            if let Ok(tree) = LayerTree::extract(&archive.concat()[..], path.clone(), position)
                && tree.inherit(&lower).is_ok()
            {
                followed += usize::from(tree.has_followed_links);
                for name in tree.directories.keys() {
                    let mode = path.join(name).symlink_metadata().unwrap().mode() & 0o7777;
                    assert_ne!(mode, OUTSIDE_MODE, "seed {seed}: {name:?}");
                }
            }
            lower.push(path);
        }
        assert_eq!(states(&outside), before, "seed {seed}");
    }
    assert!(followed > 100, "{followed}");
    assert_eq!(place.path().read_dir().unwrap().count(), 1 + 2 * 2000);
}

#[test]
fn entries_that_depend_on_small_files_keep_their_order() {
    let place = tempfile::tempdir().unwrap();
    let mut archive = entry(Directory, "d", "");
    for version in ["old", "new"] {
        for number in 0..1000 {
            archive.extend(entry(Regular, &format!("d/{number}"), version));
        }
        archive.extend(entry(Link, version, "d/999"));
    }
    archive.extend(entry(Symlink, "d/998", "../old"));
    archive.extend([entry(Regular, "last", "file"), entry(Directory, "last", "")].concat());
    let path = place.path().join("tree");
    LayerTree::extract(&archive[..], path.clone(), LayerPosition::Upper).unwrap();
    let read = |name: &str| std::fs::read_to_string(path.join(name)).unwrap();
    assert!((0..998).all(|number| read(&format!("d/{number}")) == "new"));
    assert_eq!(["old", "new", "d/998"].map(read), ["old", "new", "old"]);
    assert!(path.join("last").is_dir());
}
