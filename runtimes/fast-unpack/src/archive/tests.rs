use tar::{Builder, EntryType, Header};

use super::*;

/// An entry of the current user. Its names are not checked, and a file has `target` as its content.
pub(crate) fn entry(kind: EntryType, name: &str, target: &str) -> Vec<u8> {
    let mut header = Header::new_ustar();
    let (content, target) = if kind.is_symlink() || kind.is_hard_link() {
        ("", target)
    } else {
        (target, "")
    };
    header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
    header.as_old_mut().linkname[..target.len()].copy_from_slice(target.as_bytes());
    header.set_entry_type(kind);
    header.set_mode(0o750);
    header.set_uid(rustix::process::geteuid().as_raw().into());
    header.set_gid(rustix::process::getegid().as_raw().into());
    header.set_mtime(1000);
    header.set_size(content.len() as u64);
    header.set_cksum();
    let mut builder = Builder::new(Vec::new());
    builder.append(&header, content.as_bytes()).unwrap();
    builder.get_ref().clone()
}

/// Lets changed headers get past the first check.
pub(crate) fn with_checksums(archive: &[u8]) -> Vec<u8> {
    let mut archive = archive.to_vec();
    for block in archive
        .as_chunks_mut::<BLOCK>()
        .0
        .iter_mut()
        .filter(|it| it[257..].starts_with(b"ustar"))
    {
        let sum = format!("{:07o}\0", checksum(block));
        block[148..156].copy_from_slice(sum.as_bytes());
    }
    archive
}

fn read(archive: &[u8]) -> Result<Vec<(TarEntry, Vec<u8>)>> {
    let (mut reader, mut entries) = (TarReader::new(archive), Vec::new());
    while let Some(entry) = reader.next_entry()? {
        let mut content = Vec::new();
        reader.copy_content(&mut content)?;
        entries.push((entry, content));
    }
    Ok(entries)
}

fn with_records(records: &str) -> Vec<u8> {
    [
        entry(EntryType::XHeader, "x", records),
        entry(EntryType::Regular, "short", "content"),
    ]
    .concat()
}

const RECORDS: &str =
    "13 path=long\n10 size=4\n14 mtime=7.25\n7 uid=\n27 SCHILY.xattr.user.a=\n=\0\n";

#[test]
fn pax_records_replace_the_fields_of_the_next_entry_only() {
    let entries =
        read(&[with_records(RECORDS), entry(EntryType::Regular, "next", "")].concat()).unwrap();
    let [(first, content), (next, _)] = &entries[..] else {
        panic!("{entries:?}")
    };
    assert_eq!(
        (
            &first.name[..],
            &content[..],
            first.modified.as_millis(),
            first.user
        ),
        (&b"long"[..], &b"cont"[..], 7250, next.user)
    );
    assert_eq!(first.extended_attributes[&b"user.a"[..]], b"\n=\0");
    assert_eq!(
        (&next.name[..], next.extended_attributes.len()),
        (&b"next"[..], 0)
    );
}

#[test]
fn the_size_of_a_directory_hides_no_entry() {
    let directory = entry(EntryType::Directory, "d", &"x".repeat(BLOCK));
    let entries = read(
        &[
            &directory[..BLOCK],
            &entry(EntryType::Regular, "hidden", ""),
        ]
        .concat(),
    )
    .unwrap();
    assert_eq!(entries[1].0.name, b"hidden");
}

#[test]
fn a_global_header_changes_no_other_entry_and_the_last_padding_may_be_missing() {
    let file = entry(EntryType::Regular, "f", "content");
    let global = entry(EntryType::XGlobalHeader, "g", "13 path=long\n10 size=4\n");
    let entries = read(&[&global, &file[..BLOCK + "content".len()]].concat()).unwrap();
    let found = Vec::from_iter(
        entries
            .iter()
            .map(|(entry, content)| (entry.kind, &entry.name[..], &content[..])),
    );
    assert_eq!(
        found,
        [
            (TarKind::GlobalHeader, &b"long"[..], &b""[..]),
            (TarKind::File, b"f", b"content")
        ]
    );
}

#[test]
fn unusual_archives_are_refused() {
    let file = entry(EntryType::Regular, "f", "content");
    for (archive, why) in [
        (with_records("22 GNU.sparse.major=1\n"), "sparse"),
        (with_records("11 size=-1\n"), "number"),
        (with_records("18 uid=4294967295\n"), "ID"),
        (with_records("99 path=a\n"), "PAX"),
        (entry(EntryType::Continuous, "c", ""), "type 7"),
        ([&[0; BLOCK], &file[..]].concat(), "empty block"),
        ([b"g", &file[1..]].concat(), "checksum"),
        (file[..BLOCK + 3].to_vec(), "ends within an entry"),
    ] {
        let error = read(&archive).unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
}

#[test]
fn mutated_archives_give_whole_entries_or_an_error() {
    let long = [
        entry(EntryType::GNULongName, "l", "long\0"),
        entry(EntryType::Symlink, "s", "t"),
    ]
    .concat();
    darner_mutate::each("layer-tar", &[&with_records(RECORDS), &long], |input| {
        for (entry, content) in read(&with_checksums(input)).unwrap_or_default() {
            assert_eq!(
                content.len() as u64,
                if entry.kind == TarKind::File {
                    entry.size
                } else {
                    0
                }
            );
            assert!(!entry.name.contains(&0));
        }
    });
}
