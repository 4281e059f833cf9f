//! The drop-ins of the mirror's service.

use super::fixtures::WITH_HOSTS;
use super::*;

const CONFIG: &str = "/etc/containerd/config.toml";
const UNIT: &str = "/usr/lib/systemd/system/darner@.service";
const DROP_IN: &str = "/etc/systemd/system/darner@mirror.service.d/50-runtime-content.conf";
const EXAMPLE: &str = include_str!("../../../../cli/package/examples/mirror.toml");

fn host(settings: &str, root: &str) -> Sandbox {
    Sandbox::new(&[
        (CONFIG, WITH_HOSTS),
        (UNIT, ""),
        ("/etc/darner/mirror.toml", settings),
        (
            "/var/lib/containerd/io.containerd.content.v1.content/ingest/a",
            "",
        ),
        (
            &format!("{root}/io.containerd.content.v1.content/blobs/sha256/a"),
            "",
        ),
    ])
}

#[tokio::test]
async fn the_service_reads_the_store_that_has_the_images() {
    let docker = (
        "/etc/docker/daemon.json",
        r#"{"data-root": "/srv/d"}"#.to_owned(),
    );
    let containerd = (CONFIG, format!("root = \"/srv/c\"\n{WITH_HOSTS}"));
    for (settings, root, file) in [
        ("", "/var/lib/containerd", None),
        (EXAMPLE, "/var/lib/rancher/k3s/agent/containerd", None),
        (EXAMPLE, "/var/lib/rancher/rke2/agent/containerd", None),
        (EXAMPLE, "/var/lib/docker/containerd/daemon", None),
        (EXAMPLE, "/srv/d/containerd/daemon", Some(docker)),
        (EXAMPLE, "/srv/c", Some(containerd)),
    ] {
        let sandbox = host(settings, root);
        if let Some((path, text)) = file {
            sandbox.write(path, &text);
        }
        let before = sandbox.snapshot();
        let report = sandbox.set_up(&options(&[])).await.unwrap().to_string();
        assert!(report.contains("try-restart 'darner@*'"), "{report}");
        let text = sandbox.read(DROP_IN);
        assert!(
            text.contains(&format!("BindReadOnlyPaths=-{root}/io.")),
            "{text}"
        );
        sandbox.tear_down().unwrap();
        assert_eq!(sandbox.snapshot(), before);
    }
}

#[tokio::test]
async fn a_journal_without_choices_shows_whether_the_runtimes_content_was_left_out() {
    for runtime_content in [true, false] {
        let sandbox = host(EXAMPLE, "/var/lib/rancher/k3s/agent/containerd");
        let options = SetupOptions {
            runtime_content,
            ..options(&[])
        };
        sandbox.set_up(&options).await.unwrap();
        let editor = HostEditor::open(sandbox.host(), Path::new(JOURNAL)).unwrap();
        let derived = crate::choices::from_files::derive(editor.view());
        assert_eq!(derived.no_runtime_content, !runtime_content);
    }
}

#[tokio::test]
async fn a_containerd_that_has_not_pulled_yet_gets_a_folder_to_mount() {
    let root = "/var/lib/rancher/k3s/agent/containerd";
    let sandbox = host(EXAMPLE, "/unused");
    fs::remove_dir_all(sandbox.path("/var/lib/containerd")).unwrap();
    let metadata = format!("{root}/io.containerd.metadata.v1.bolt/meta.db");
    let create = || crate::service::create_content_folder(&sandbox.path(&metadata)).unwrap();
    create();
    assert!(!sandbox.path(root).exists());

    sandbox.write(&metadata, "");
    sandbox.set_up(&options(&[])).await.unwrap();
    let content = format!("{root}/io.containerd.content.v1.content");
    assert!(sandbox.read(DROP_IN).contains(&content));
    for _ in 0..2 {
        create();
        assert!(sandbox.path(&content).is_dir());
    }
}

#[tokio::test]
async fn no_drop_in_is_written_where_none_is_needed_or_wanted() {
    let k3s = "/var/lib/rancher/k3s/agent/containerd";
    for (settings, root, runtime_content) in [
        (EXAMPLE, "/var/lib/containerd", true),
        ("[store]\nruntime_content = \"/srv/content\"\n", k3s, true),
        ("data_dir = \"/srv/100%\"\n", k3s, true),
        ("", k3s, false),
    ] {
        let sandbox = host(settings, root);
        let options = SetupOptions {
            runtime_content,
            ..options(&[])
        };
        sandbox.set_up(&options).await.unwrap();
        assert!(!sandbox.path(DROP_IN).exists(), "{settings}");
    }
}

#[tokio::test]
async fn the_service_for_fast_unpacking_comes_and_goes_with_its_flag() {
    let sandbox = host(EXAMPLE, "/var/lib/containerd");
    let drop_in = "/etc/systemd/system/darner@mirror.service.d/50-fast-unpack.conf";
    for fast_unpack in [true, false] {
        let report = sandbox
            .set_up(&SetupOptions {
                fast_unpack,
                ..options(&[])
            })
            .await
            .unwrap()
            .to_string();
        assert!(
            report.contains("try-restart 'darner@*'") && !report.contains("restart containerd"),
            "{report}"
        );
        assert_eq!(
            [crate::fast_unpack::UNIT, drop_in].map(|it| sandbox.path(it).exists()),
            [fast_unpack; 2]
        );
    }
}

#[tokio::test]
async fn fast_unpacking_includes_docker_on_request_and_warns_of_its_classic_store() {
    let sandbox = host(EXAMPLE, "/var/lib/containerd");
    std::fs::create_dir_all(sandbox.path("/etc/docker")).unwrap();
    for (for_docker, has_containerd_store) in [(false, false), (true, false), (true, true)] {
        let settings =
            format!(r#"{{"features": {{"containerd-snapshotter": {has_containerd_store}}}}}"#);
        std::fs::write(sandbox.path("/etc/docker/daemon.json"), settings).unwrap();
        let options = SetupOptions {
            fast_unpack: true,
            fast_unpack_for_docker: for_docker,
            ..options(&[])
        };
        let report = sandbox.set_up(&options).await.unwrap().to_string();
        let unit = std::fs::read_to_string(sandbox.path(crate::fast_unpack::UNIT)).unwrap();
        assert_eq!(
            unit.contains("ExecStart=darner fast-unpack --docker $OPTIONS"),
            for_docker
        );
        assert_eq!(
            report.contains("Docker uses its classic image store"),
            for_docker && !has_containerd_store,
            "{report}"
        );
        assert_eq!(report.contains("off for Docker"), !for_docker, "{report}");
    }
}
