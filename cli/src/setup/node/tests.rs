use std::os::unix::fs::PermissionsExt as _;

use super::*;

fn containerd(certs_dir: &Path, mirror: &str) -> HostsFile {
    HostsFile {
        certs_dir: certs_dir.to_owned(),
        mirror: mirror_url(mirror).unwrap(),
        leave_foreign: false,
        adopt: false,
        keep: false,
        remove_at_end: false,
        remove: false,
    }
}

#[test]
fn containerd_is_pointed_at_the_mirror_and_a_second_run_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let certs = dir.path().join("certs.d");
    let setup = containerd(&certs, "http://127.0.0.1:7420/");
    assert_eq!(setup.run().unwrap(), HostsFileOutcome::Written);
    let path = certs.join("_default/hosts.toml");
    let text = fs::read_to_string(&path).unwrap();
    let parsed: toml::Table = text.parse().unwrap();
    let host = &parsed["host"]["http://127.0.0.1:7420"];
    let capabilities: Vec<_> = host["capabilities"].as_array().unwrap().iter().collect();
    assert_eq!(capabilities, [&"pull".into(), &"resolve".into()]);
    assert!(
        parsed.get("server").is_none(),
        "the registry itself comes last"
    );
    let written = fs::metadata(&path).unwrap();
    assert_eq!(written.permissions().mode() & 0o777, 0o644);

    assert_eq!(setup.run().unwrap(), HostsFileOutcome::Unchanged);
    assert_eq!(fs::metadata(&path).unwrap().ino(), written.ino());

    let moved = containerd(&certs, "http://127.0.0.1:7520");
    assert_eq!(moved.run().unwrap(), HostsFileOutcome::Written);
    let text = fs::read_to_string(&path).unwrap();
    assert!(text.contains("7520") && !text.contains("7420"), "{text}");
    let files = fs::read_dir(path.parent().unwrap()).unwrap().count();
    assert_eq!(files, 1, "nothing half written is left");
}

#[test]
fn foreign_host_file_is_not_changed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("_default/hosts.toml");
    fs::create_dir(dir.path().join("_default")).unwrap();
    let theirs = "[host.\"https://proxy.example\"]\n";
    fs::write(&path, theirs).unwrap();
    let mut setup = containerd(dir.path(), "http://127.0.0.1:7420");
    let refused = setup.run().unwrap_err();
    assert!(matches!(refused, NodeError::Foreign { .. }), "{refused:?}");
    let text = refused.to_string();
    assert!(text.contains("[host.\"http://127.0.0.1:7420\"]"), "{text}");
    setup.leave_foreign = true;
    assert_eq!(setup.run().unwrap(), HostsFileOutcome::LeftAlone);
    assert_eq!(fs::read_to_string(&path).unwrap(), theirs);
}

#[test]
fn registries_that_miss_the_mirror_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let setup = containerd(dir.path(), "http://127.0.0.1:7420");
    let ours = table(&setup.mirror, &Default::default());
    let theirs = "[host.\"https://proxy.example\"]\n";
    for (name, text) in [
        ("quay.io", ours + theirs),
        ("ghcr.io", theirs.to_owned()),
        ("broken.example", "[host".to_owned()),
    ] {
        fs::create_dir(dir.path().join(name)).unwrap();
        fs::write(dir.path().join(name).join(FILE), text).unwrap();
    }
    fs::create_dir(dir.path().join("empty.example:5000")).unwrap();
    fs::write(dir.path().join("a-file"), "").unwrap();
    let output = NodeCommand::HostsFile(setup).run_once().unwrap();
    let missed = "the mirror: broken.example, empty.example:5000, ghcr.io. ";
    assert!(output.contains(missed), "{output}");

    let fresh = containerd(&dir.path().join("new"), "http://127.0.0.1:7420");
    let output = NodeCommand::HostsFile(fresh).run_once().unwrap();
    assert!(output.ends_with("hosts.toml: written"), "{output}");
}

#[test]
fn a_link_is_not_followed() {
    let dir = tempfile::tempdir().unwrap();
    let theirs = dir.path().join("theirs");
    fs::write(&theirs, format!("{OURS}\n")).unwrap();
    fs::create_dir(dir.path().join("_default")).unwrap();
    let path = dir.path().join("_default/hosts.toml");
    std::os::unix::fs::symlink(&theirs, &path).unwrap();
    let refused = containerd(dir.path(), "http://127.0.0.1:7420").run();
    assert!(matches!(refused, Err(NodeError::Foreign { .. })));
    assert!(path.is_symlink());
}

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
        HostsFileOutcome::Unchanged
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
            assert_eq!(done, HostsFileOutcome::Written);
            let given = fs::metadata(&directory).unwrap();
            assert_eq!((given.uid(), given.gid()), (65532, 65532));
            assert_eq!(
                create_with_owner(&directory, other).unwrap(),
                HostsFileOutcome::Unchanged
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
fn adopt_adds_the_mirror_first_and_remove_reverts_it() {
    let dir = tempfile::tempdir().unwrap();
    let theirs = "server = \"https://ghcr.io\"\r\n[host.\"https://proxy.example\"]\r\n";
    let path = |name: &str| dir.path().join(name).join(FILE);
    for name in [EVERY_REGISTRY, "ghcr.io"] {
        fs::create_dir(dir.path().join(name)).unwrap();
        fs::write(path(name), theirs).unwrap();
    }
    let read = |name: &str| fs::read_to_string(path(name)).unwrap();
    for port in [7420, 7520] {
        let mut setup = containerd(dir.path(), &format!("http://127.0.0.1:{port}"));
        setup.adopt = true;
        assert_eq!(setup.run().unwrap(), HostsFileOutcome::Unchanged);
        for name in [EVERY_REGISTRY, "ghcr.io"] {
            let text = read(name);
            let mirror = text.find(&setup.mirror).unwrap();
            assert!(mirror < text.find("proxy.example").unwrap(), "{text}");
            assert_eq!(text.matches("127.0.0.1").count(), 1, "{text}");
        }
        assert_eq!(setup.missed(), None);
        setup.revert().unwrap();
        assert_eq!([read(EVERY_REGISTRY), read("ghcr.io")], [theirs, theirs]);
    }
    fs::remove_dir_all(dir.path().join(EVERY_REGISTRY)).unwrap();
    let setup = containerd(dir.path(), "http://127.0.0.1:7420");
    setup.run().unwrap();
    assert_eq!(setup.revert().unwrap(), HostsFileOutcome::Removed);
    assert!(!dir.path().join(EVERY_REGISTRY).exists());
}

#[test]
fn a_link_at_the_temporary_name_is_not_followed() {
    let directory = tempfile::tempdir().unwrap();
    let (list, other) = (
        directory.path().join("list"),
        directory.path().join("other"),
    );
    fs::write(&other, "other").unwrap();
    std::os::unix::fs::symlink(&other, crate::setup::step::partial(&list)).unwrap();
    super::write(&list, "list").unwrap();
    assert_eq!(fs::read_to_string(other).unwrap(), "other");
    assert_eq!(fs::read_to_string(list).unwrap(), "list");
}
