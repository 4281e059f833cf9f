//! The comparison with `mkfs.erofs`, `fsck.erofs` and the kernel needs root, and is in
//! `e2e/tests/e2e/hosts/fast_unpack`.

use std::io::Read as _;

use bytes::Buf as _;
use tar::EntryType::{Directory, Link, Regular, Symlink, XGlobalHeader, XHeader};

use super::*;
use crate::archive::tests::{entry, with_checksums};

fn converted(archive: &[u8]) -> Result<Vec<u8>> {
    let (file, mut image) = (tempfile::NamedTempFile::new()?, Vec::new());
    convert(archive, file.as_file(), &Digest::sha256(archive))?;
    file.reopen()?.read_to_end(&mut image)?;
    Ok(image)
}

/// Adds each name below the inode with its content, and checks what the kernel relies on.
fn walk(image: &[u8], nid: u64, name: &str, found: &mut Vec<(String, Vec<u8>)>) {
    let at = (&image[1024 + 40..]).get_u32_le() as usize * 4096 + nid as usize * 32;
    let mut inode = &image[at..];
    let (format, units, mode) = (
        inode.get_u16_le(),
        usize::from(inode.get_u16_le()),
        inode.get_u32_le(),
    );
    let (size, block) = (inode.get_u64_le() as usize, inode.get_u32_le() as usize);
    let inline_at = at + 64 + if units > 0 { 8 + 4 * units } else { 0 };
    let inline = if format >> 1 == 2 { size % 4096 } else { 0 };
    assert!(inline_at % 4096 + inline <= 4096, "{name} crosses a block");
    let in_blocks = image.get(block * 4096..).unwrap_or_default();
    let content = [&in_blocks[..size - inline], &image[inline_at..][..inline]].concat();
    if mode >> 12 != 4 {
        return found.push((name.to_owned(), content));
    }
    let mut children = Vec::new();
    for block in content.chunks(4096) {
        let start = |number: usize| usize::from((&block[12 * number + 8..]).get_u16_le());
        let count = start(0) / 12;
        for number in 0..count {
            let end = if number + 1 < count {
                start(number + 1)
            } else {
                block.len()
            };
            let part = block[start(number)..end]
                .split(|it| *it == 0)
                .next()
                .unwrap();
            children.push((part, (&block[12 * number..]).get_u64_le()));
        }
    }
    assert!(
        children.is_sorted_by(|a, b| a.0 < b.0),
        "{name} is not sorted"
    );
    for (part, child) in children
        .into_iter()
        .filter(|it| !matches!(it.0, b"." | b".."))
    {
        walk(
            image,
            child,
            &format!("{name}/{}", part.escape_ascii()),
            found,
        );
    }
}

fn files(image: &[u8]) -> Vec<(String, Vec<u8>)> {
    assert_eq!(
        (&image[1024 + 36..]).get_u32_le() as usize * 4096,
        image.len()
    );
    let mut found = Vec::new();
    walk(
        image,
        (&image[1024 + 14..]).get_u16_le().into(),
        "",
        &mut found,
    );
    found
}

#[test]
fn a_directory_of_any_size_lists_all_its_files() {
    for count in (0..700).step_by(7) {
        let names = Vec::from_iter((0..count).map(|it| format!("-{it:03}{}", "x".repeat(it % 40))));
        let mut archive = entry(Directory, "d/", "");
        for (number, name) in names.iter().enumerate() {
            archive.extend(entry(
                [Regular, Symlink][number % 2],
                &format!("d/{name}"),
                name,
            ));
        }
        let expected = Vec::from_iter(
            names
                .into_iter()
                .map(|it| (format!("/d/{it}"), it.into_bytes())),
        );
        assert_eq!(files(&converted(&archive).unwrap()), expected);
    }
}

#[test]
fn a_hard_link_keeps_a_file_whose_first_name_is_replaced() {
    let archive = [
        entry(Regular, "a", "old"),
        entry(Link, "b", "a"),
        entry(Regular, "a", "new"),
        entry(Regular, ".wh.c", ""),
    ];
    let expected = [("/a", "new"), ("/b", "old"), ("/c", "")]
        .map(|(name, text)| (name.to_owned(), text.into()));
    assert_eq!(files(&converted(&archive.concat()).unwrap()), expected);
}

#[test]
fn layers_that_containerd_may_convert_differently_are_refused() {
    let file = |name| entry(Regular, name, "");
    let after = |kind, records| [entry(kind, "x", records), file("f")].concat();
    for (archive, why) in [
        (file("a/b"), "no entry of its own"),
        (
            [entry(Symlink, "a", "."), file("a/b")].concat(),
            "through a file or a link",
        ),
        (
            [entry(Directory, "a", ""), file("a")].concat(),
            "earlier directory",
        ),
        (entry(Link, "a", "missing"), "unusual target"),
        (file(".wh..wh..opq"), "root is opaque"),
        (entry(Regular, ".wh.a", "text"), "no empty file"),
        (
            entry(Regular, "a", "text")[..516].to_vec(),
            "within a block",
        ),
        (after(XGlobalHeader, "11 uid=777\n"), "differently"),
        (after(XHeader, "12 mtime=-1\n"), "differently"),
        (after(XHeader, "28 SCHILY.xattr.trusted.a=1\n"), "trusted"),
        (after(XHeader, "24 SCHILY.xattr.com.a=1\n"), "unusual name"),
    ] {
        let error = format!("{:#}", converted(&archive).unwrap_err());
        assert!(error.contains(why), "{why}: {error}");
    }
}

#[test]
fn mutated_archives_give_a_sound_file_system_or_an_error() {
    let archive = [
        entry(Directory, "d/", ""),
        entry(XHeader, "x", "25 SCHILY.xattr.user.a=1\n"),
        entry(Regular, "d/f", "content"),
        entry(Link, "d/g", "d/f"),
        entry(Symlink, "s", "d"),
        entry(Regular, "d/.wh.w", ""),
    ]
    .concat();
    assert_eq!(files(&converted(&archive).unwrap()).len(), 4);
    darner_mutate::each("layer-erofs", &[&archive], |input| {
        if let Ok(image) = converted(&with_checksums(input)) {
            files(&image);
        }
    });
}
