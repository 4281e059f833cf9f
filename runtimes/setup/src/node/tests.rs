use std::os::unix::fs::PermissionsExt as _;

use super::*;

#[test]
fn only_a_mirror_on_plain_http_without_a_path_is_taken() {
    assert_eq!(
        mirror_url("http://[::1]:7420").unwrap(),
        "http://[::1]:7420"
    );
    for bad in [
        "127.0.0.1:7420",
        "https://127.0.0.1:7420",
        "http://127.0.0.1",
        "http://127.0.0.1:7420/v2",
        "http://user:secret@127.0.0.1:7420",
        "http://x\"]\n[host.\"http://y:1",
    ] {
        assert!(mirror_url(bad).is_err(), "{bad}");
    }
}

#[test]
fn a_data_directory_is_made_for_its_owner() {
    let dir = tempfile::tempdir().unwrap();
    let directory = dir.path().join("new/darner");
    let mine = fs::metadata(dir.path()).unwrap();
    let owner = DataDirOwner {
        user: mine.uid(),
        group: mine.gid(),
    };
    assert_eq!(
        create_with_owner(&directory, owner).unwrap(),
        WriteOutcome::Unchanged
    );
    let made = fs::metadata(&directory).unwrap();
    assert_eq!(made.permissions().mode() & 0o777, 0o700);

    // Only root can change the owner.
    let other = DataDirOwner {
        user: 65532,
        group: 65532,
    };
    match create_with_owner(&directory, other) {
        Ok(done) => {
            assert_eq!(done, WriteOutcome::Written);
            let given = fs::metadata(&directory).unwrap();
            assert_eq!((given.uid(), given.gid()), (65532, 65532));
            assert_eq!(
                create_with_owner(&directory, other).unwrap(),
                WriteOutcome::Unchanged
            );
        }
        // A user namespace has no such user.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
        Err(error) => assert_eq!(error.kind(), io::ErrorKind::PermissionDenied),
    }
}

#[test]
fn an_owner_is_two_numbers() {
    let (user, group) = (65532, 7);
    assert_eq!(owner("65532:7").unwrap(), DataDirOwner { user, group });
    for bad in ["65532", "nonroot:nonroot", "-1:0", ":", "1:2:3"] {
        assert!(owner(bad).is_err(), "{bad}");
    }
}

#[test]
fn a_link_at_the_temporary_name_is_not_followed() {
    let directory = tempfile::tempdir().unwrap();
    let (list, other) = (
        directory.path().join("list"),
        directory.path().join("other"),
    );
    fs::write(&other, "other").unwrap();
    std::os::unix::fs::symlink(&other, crate::step::partial(&list)).unwrap();
    super::write(&list, "list").unwrap();
    assert_eq!(fs::read_to_string(other).unwrap(), "other");
    assert_eq!(fs::read_to_string(list).unwrap(), "list");
}
