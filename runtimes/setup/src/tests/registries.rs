//! The registries in the runtimes' settings, and those that are pulled through the mirror.

use darner_proto::name::RegistryName;

use super::fixtures::{EVERYTHING, Files, WITH_HOSTS};
use super::*;
use crate::edit::hosts::AddedTables;
use crate::plan::{Edit, OURS, TargetFile};

const HUB: &str = "/etc/containerd/certs.d/docker.io/hosts.toml";
const EVERY: &str = "/etc/containerd/certs.d/_default/hosts.toml";

const THEIR_HOSTS: &str = "[host.\"https://registry-1.docker.io\"]\nca = \"/etc/ssl/proxy.pem\"\n";

/// A host with an authority for Docker Hub, and a directory without a hosts.toml for quay.io.
const WITH_DIRECTORIES: Files = &[
    ("/etc/containerd/config.toml", WITH_HOSTS),
    (HUB, THEIR_HOSTS),
    ("/etc/containerd/certs.d/quay.io/README", ""),
];

/// Those of `names` that some runtime does not pull through the mirror.
fn unmirrored(sandbox: &Sandbox, options: &SetupOptions, names: &[&str]) -> Vec<String> {
    let editor = HostEditor::open(sandbox.host(), Path::new(JOURNAL)).unwrap();
    let mut report = SetupReport::default();
    plan_setup(editor.view(), &RuntimeFamily::ALL, options, &mut report).unwrap();
    editor.close().unwrap();
    let is_mirrored = |name: &RegistryName| {
        let mut found = report.runtimes.iter();
        found.all(|found| found.uses_mirror_for(name, options))
    };
    let names = names.iter().map(|name| name.parse().unwrap());
    let unmirrored = names.filter(|name| !is_mirrored(name));
    unmirrored.map(|name| name.as_str().to_owned()).collect()
}

#[tokio::test]
async fn foreign_host_files_are_adopted_beside_the_default_one() {
    let sandbox = Sandbox::new(WITH_DIRECTORIES);
    let before = sandbox.snapshot();
    let plain = options(&[]);
    let names = ["docker.io", "ghcr.io", "quay.io"];
    sandbox.set_up(&plain).await.unwrap();
    assert_eq!(sandbox.read(HUB), THEIR_HOSTS);
    assert_eq!(
        unmirrored(&sandbox, &plain, &names),
        ["docker.io", "quay.io"]
    );

    let adopt = SetupOptions {
        adopt: crate::Adoption::All,
        ..options(&[])
    };
    let report = sandbox.set_up(&adopt).await.unwrap();
    let printed = report.to_string();
    assert!(
        printed.contains("do not use the mirror: quay.io;"),
        "{printed}"
    );
    assert!(sandbox.read(HUB).contains(MIRROR) && sandbox.read(EVERY).contains(MIRROR));
    assert_eq!(unmirrored(&sandbox, &adopt, &names), ["quay.io"]);

    sandbox.set_up(&plain).await.unwrap();
    assert_eq!(sandbox.read(HUB), THEIR_HOSTS);
    let quay = SetupOptions {
        registries: vec!["quay.io".parse().unwrap()],
        ..adopt
    };
    sandbox.set_up(&quay).await.unwrap();
    assert_eq!(unmirrored(&sandbox, &quay, &names), [""; 0]);
    sandbox.tear_down().unwrap();
    assert_eq!(sandbox.snapshot(), before);
}

#[tokio::test]
async fn named_registry_is_added_to_the_defaults() {
    let sandbox = Sandbox::new(EVERYTHING);
    let named = SetupOptions {
        only: false,
        ..options(&["reg.example:5000", "docker.io"])
    };
    sandbox.set_up(&options(&[])).await.unwrap();
    sandbox.set_up(&named).await.unwrap();
    assert!(sandbox.read(EVERY).contains(MIRROR));
    for file in [HUB, "/etc/containerd/certs.d/reg.example:5000/hosts.toml"] {
        assert_eq!(sandbox.read(file).matches(MIRROR).count(), 2);
    }
    assert!(sandbox.read("/etc/docker/daemon.json").contains(MIRROR));
    let added = added_tables(&sandbox);
    let tables = added["registry"].as_array().unwrap();
    let mirrored = tables.iter().filter(|table| table.get("mirror").is_some());
    let names: Vec<_> = mirrored
        .map(|table| table["prefix"].as_str().unwrap())
        .collect();
    // quay.io has a table already.
    assert_eq!(names.len(), 9, "{names:?}");
    assert!(names.contains(&"reg.example:5000") && names.contains(&"ghcr.io"));
    let yaml = sandbox.read("/etc/rancher/k3s/registries.yaml");
    assert!(yaml.contains("\"*\":") && yaml.contains("\"reg.example:5000\":"));
    let names = ["docker.io", "quay.io", "registry.example"];
    assert_eq!(
        unmirrored(&sandbox, &named, &names),
        ["quay.io", "registry.example"]
    );
}

#[tokio::test]
async fn files_with_the_redirect_are_rewritten_and_restored() {
    let sandbox = Sandbox::new(WITH_DIRECTORIES);
    let before = sandbox.snapshot();
    let table = format!("[host.\"{MIRROR}/redirect\"]\n[host.\"{MIRROR}\"]\n");
    let target = |path: &str, edit| TargetFile {
        path: path.into(),
        edit,
    };
    let added = AddedTables {
        before: table.clone(),
        ..AddedTables::default()
    };
    let targets = [
        target(HUB, Edit::Hosts(added)),
        target(EVERY, Edit::Own(format!("{OURS}`\n{table}"))),
    ];
    let mut editor = HostEditor::open(sandbox.host(), Path::new(JOURNAL)).unwrap();
    let plan = editor.view().plan("containerd", &targets, MIRROR).unwrap();
    editor.begin(&plan).unwrap();
    editor.commit(&plan).unwrap();
    editor.close().unwrap();

    let is_reported = || {
        let findings = crate::check_host(&sandbox.host(), &options(&[]), None);
        findings.iter().any(|it| it.found.contains("/redirect"))
    };
    assert!(is_reported());
    let choices = sandbox.session(true).earlier_choices().unwrap();
    let options = SetupOptions::of(choices, None);
    sandbox.set_up(&options).await.unwrap();
    assert!(!is_reported());
    for (file, entries) in [(HUB, 2), (EVERY, 1)] {
        let text = sandbox.read(file);
        assert!(
            text.contains("/first") && text.matches(MIRROR).count() == entries,
            "{text}"
        );
    }
    sandbox.tear_down().unwrap();
    assert_eq!(sandbox.snapshot(), before);
}

#[tokio::test]
async fn a_login_that_is_added_later_is_reported_until_the_next_run() {
    const CONFIG: &str = "/etc/containerd/config.toml";
    let sandbox = Sandbox::new(&[(CONFIG, "version = 2\n")]);
    let is_reported = || {
        let findings = crate::check_host(&sandbox.host(), &options(&[]), None);
        findings
            .iter()
            .any(|it| it.found.contains("nexus.test, but"))
    };
    sandbox.set_up(&options(&[])).await.unwrap();
    let login = "[plugins.'io.containerd.grpc.v1.cri'.registry.configs.'nexus.test'.auth]\nusername = 'u'\n";
    sandbox.write(CONFIG, &(sandbox.read(CONFIG) + login));
    assert!(is_reported());
    sandbox.set_up(&options(&[])).await.unwrap();
    assert!(!is_reported());
}
