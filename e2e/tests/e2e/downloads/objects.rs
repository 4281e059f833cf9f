//! Cloud object storage: `darner get` with the user's own credentials.

use std::path::Path;

use anyhow::{Result, ensure};
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::commands::file_commands::{digest_of, files_below, get, printed};
use darner_e2e::darner::Darner;
use darner_e2e::origins::objects::{ObjectStorage, StorageUser};
use darner_e2e::process::{self, run};
use darner_e2e::scene::{self, Scene};
use darner_proto::digest::Digest;

const MIB: u64 = 1 << 20;
const MODEL: &str = "a/model.bin";
/// A name that needs percent-encoding in a URL.
const OTHER: &str = "deep/other file é";

#[test]
#[ignore = "./test extended: slow"]
fn s3_objects_are_read_once_and_credentials_stay_with_the_client() {
    scene::run("objects_s3", async |scene| {
        check_read_once(scene, ObjectStorage::s3().await?).await
    });
}

#[test]
#[ignore = "./test extended: slow"]
fn google_objects_are_read_once_and_credentials_stay_with_the_client() {
    scene::run("objects_google", async |scene| {
        check_read_once(scene, ObjectStorage::google(scene).await?).await
    });
}

#[test]
#[ignore = "./test extended: slow"]
fn azure_objects_are_read_once_and_credentials_stay_with_the_client() {
    scene::run("objects_azure", async |scene| {
        check_read_once(scene, ObjectStorage::azure().await?).await
    });
}

async fn check_read_once(scene: &Scene, storage: ObjectStorage) -> Result<()> {
    let bytes: Vec<u8> = (0..12 * MIB + 5).map(|byte| (byte % 249) as u8).collect();
    let digest = Digest::sha256(&bytes);
    let size = bytes.len() as u64;
    storage.put(MODEL, bytes);
    storage.put(&format!("a/{OTHER}"), vec![1; 1000]);
    storage.put("b", vec![2; 1000]);
    let shape = seeds(1).mirrors(2);
    let host = storage.host();
    let cluster = TestCluster::builder(scene, shape)
        .route(host)
        .start()
        .await?;
    for node in &cluster.mirrors {
        let output = scene.path(format!("got-{}", node.name()));
        let mut command = get(node, &storage.url(MODEL), &output)?;
        command.arg("--only-mirror");
        command.envs(storage.environment(StorageUser::Reader));
        ensure!(printed(&run(command).await?) == digest.to_string());
        ensure!(digest_of(&output)? == digest);
    }
    // Each node also requests one byte to learn the version.
    let sent = storage.sent(MODEL);
    ensure!((size..=size + 16).contains(&sent), "{sent} of {size}");
    check_recursive_get(scene, &storage, &cluster.mirrors[0], digest).await?;
    ensure!(storage.sent(MODEL) <= size + 16);
    check_refusals(scene, &storage, &cluster.mirrors[0]).await?;
    check_identities(scene, &storage, &cluster.mirrors[0]).await?;
    check_odd_keys(scene, &storage, &cluster.mirrors[0]).await?;
    check_versions(scene, &storage, &cluster.mirrors).await?;
    for node in cluster.mirrors.iter().chain(&cluster.seeds) {
        for secret in storage.secrets() {
            ensure!(
                !node.output().contains(&secret),
                "{} logged a secret",
                node.name()
            );
        }
    }
    Ok(())
}

/// Downloads a prefix recursively, except for a key that is not a valid local path. A second run
/// downloads no unchanged object.
async fn check_recursive_get(
    scene: &Scene,
    storage: &ObjectStorage,
    node: &Darner,
    model: Digest,
) -> Result<()> {
    let output = scene.path("below");
    // Object stores accept such keys, and programs that join paths produce them.
    storage.put("a//odd", vec![3; 10]);
    let recursive_get = || -> Result<_> {
        let mut command = get(node, &storage.url("a/"), &output)?;
        command.args(["--recursive", "--only-mirror"]);
        command.envs(storage.environment(StorageUser::Reader));
        Ok(command)
    };
    let partial = process::finish(recursive_get()?).await?;
    let stderr = String::from_utf8_lossy(&partial.stderr);
    ensure!(
        !partial.status.success() && stderr.contains("/odd"),
        "{stderr}"
    );
    let found = files_below(&output)?;
    let found = |name| found.get(Path::new(name)).filter(|_| found.len() == 2);
    ensure!(found("model.bin") == Some(&model));
    ensure!(found(OTHER) == Some(&Digest::sha256(&[1; 1000])));
    let sent = storage.sent(&format!("a/{OTHER}"));
    std::fs::remove_file(output.join("model.bin"))?;
    process::finish(recursive_get()?).await?;
    ensure!(digest_of(&output.join("model.bin"))? == model);
    // The unchanged object is requested again only to check its version.
    let reread_bytes = storage.sent(&format!("a/{OTHER}")) - sent;
    ensure!(reread_bytes <= 1, "{reread_bytes} bytes came again");
    Ok(())
}

/// Each key names its own object, alone and in a folder, though as a URL it would name another.
async fn check_odd_keys(scene: &Scene, storage: &ObjectStorage, node: &Darner) -> Result<()> {
    let folder = "odd%20#?/";
    let names = [
        "a", "a#b", "a?b=c", "a b", "a%20b", "a+b", "100%", "%2e%2e/a", " a", "a ", "a&<b",
    ];
    for name in names {
        storage.put(&format!("{folder}{name}"), format!("content of {name}"));
    }
    let expected = |name| Digest::sha256(format!("content of {name}").as_bytes());
    // The second user reads from the storage itself, except at Amazon.
    for (user, flags) in [
        (StorageUser::Reader, &["--only-mirror"][..]),
        (StorageUser::WithoutSigning, &[]),
    ] {
        let output = scene.path(format!("odd-{user:?}"));
        let mut command = get(node, &storage.url(folder), &output)?;
        command
            .arg("-r")
            .args(flags)
            .envs(storage.environment(user));
        run(command).await?;
        let found = files_below(&output)?;
        for name in names {
            ensure!(
                found.get(Path::new(name)) == Some(&expected(name)),
                "{name:?} in {found:?}"
            );
        }
    }
    for name in names {
        let mut command = get(
            node,
            &storage.url(&format!("{folder}{name}")),
            &scene.path("odd"),
        )?;
        command
            .arg("--only-mirror")
            .envs(storage.environment(StorageUser::Reader));
        ensure!(
            printed(&run(command).await?) == expected(name).to_string(),
            "{name:?}"
        );
    }
    Ok(())
}

/// A named version arrives, or the command fails. It is shared like any object.
async fn check_versions(scene: &Scene, storage: &ObjectStorage, nodes: &[Darner]) -> Result<()> {
    let (key, size) = ("versioned", 2 * MIB);
    let version = |number: u8| vec![number; size as usize];
    (0..3).for_each(|number| storage.put(key, version(number)));
    let output = scene.path("version");
    let got = async |node, url: &str, user| -> Result<_> {
        let mut command = get(node, url, &output)?;
        command.envs(storage.environment(user));
        if user != StorageUser::WithoutSigning {
            command.arg("--only-mirror");
        }
        let is_success = process::finish(command).await?.status.success();
        ensure!(is_success == output.exists(), "{url}");
        let digest = is_success.then(|| digest_of(&output)).transpose()?;
        let _ = std::fs::remove_file(&output);
        Ok(digest)
    };
    let digest = |number| Some(Digest::sha256(&version(number)));
    let (first, reader) = (storage.url_of_version(key, 0), StorageUser::Reader);
    ensure!(got(&nodes[0], &storage.url(key), reader).await? == digest(2));
    for node in nodes {
        ensure!(got(node, &first, reader).await? == digest(0));
    }
    ensure!(storage.sent(key) <= 2 * size + 16, "{}", storage.sent(key));
    for user in [StorageUser::Workload, StorageUser::WithoutSigning] {
        ensure!(got(&nodes[0], &first, user).await? == digest(0), "{user:?}");
    }
    if first.starts_with("az:") {
        let snapshot = first.replace("versionid", "snapshot");
        ensure!(got(&nodes[0], &snapshot, reader).await? == digest(0));
    }
    ensure!(
        got(&nodes[0], &storage.url_of_version(key, 3), reader)
            .await?
            .is_none()
    );
    storage.ignore_versions();
    for user in [reader, StorageUser::WithoutSigning] {
        ensure!(
            got(&nodes[0], &storage.url_of_version(key, 1), user)
                .await?
                .is_none()
        );
    }
    Ok(())
}

/// Missing objects and wrong credentials are refused, whether or not the object is cached.
async fn check_refusals(scene: &Scene, storage: &ObjectStorage, node: &Darner) -> Result<()> {
    let output = scene.path("none");
    for (key, flags, user, status, expected_error) in [
        ("a/none", &[][..], StorageUser::Reader, 1, "404 Not Found"),
        (MODEL, &[], StorageUser::Stranger, 5, "403 Forbidden"),
        (
            "a/",
            &["--recursive"],
            StorageUser::Stranger,
            5,
            "403 Forbidden",
        ),
    ] {
        for mode in [&["--only-mirror"][..], &[]] {
            let mut command = get(node, &storage.url(key), &output)?;
            command.args(flags).args(mode);
            command.envs(storage.environment(user));
            let failed = process::finish(command).await?;
            let stderr = String::from_utf8_lossy(&failed.stderr);
            ensure!(failed.status.code() == Some(status), "{key}: {failed:?}");
            ensure!(stderr.contains(expected_error), "{key}: {stderr}");
            ensure!(!output.exists(), "{key} left an output file");
            for secret in storage.secrets() {
                ensure!(!stderr.contains(&secret), "{key}: {stderr}");
            }
        }
    }
    Ok(())
}

/// A workload asks for its credentials once, and finds a bucket in another region. Credentials that
/// cannot sign read from the storage itself.
async fn check_identities(scene: &Scene, storage: &ObjectStorage, node: &Darner) -> Result<()> {
    for number in 0..8 {
        storage.put(&format!("many/{number} é"), vec![number; 1000]);
    }
    let get_as = async |user, key: &str, output: &str, flags: &[&str]| {
        let mut command = get(node, &storage.url(key), &scene.path(output))?;
        command
            .args(flags)
            .env_clear()
            .env("HOME", scene.path("no-home"));
        command.envs(
            std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"SSL_")),
        );
        command.envs(storage.environment(user));
        let ended = process::finish(command).await?;
        let stderr = String::from_utf8_lossy(&ended.stderr).into_owned();
        ensure!(
            !storage
                .secrets()
                .iter()
                .any(|secret| stderr.contains(secret)),
            "{stderr}"
        );
        Ok((ended.status.success(), stderr))
    };
    let all = get_as(
        StorageUser::Workload,
        "many/",
        "all",
        &["-r", "--only-mirror"],
    )
    .await?;
    ensure!(
        all.0 && files_below(&scene.path("all"))?.len() == 8,
        "{all:?}"
    );
    let mut issued = storage.take_issued();
    issued.retain(|path| !path.ends_with(":signBlob"));
    ensure!((1..=2).contains(&issued.len()), "{issued:?}");
    let one = get_as(StorageUser::Workload, "many/0 é", "one", &["--only-mirror"]).await?;
    ensure!(one.0 && storage.sent("many/0 é") < 2000, "{one:?}");
    if storage.url("").starts_with("s3:") {
        return Ok(());
    }
    let user = StorageUser::WithoutSigning;
    let refused = get_as(user, "b", "refused", &["--only-mirror"]).await?;
    ensure!(
        !refused.0 && refused.1.contains("cannot sign"),
        "{refused:?}"
    );
    storage.take_issued();
    let direct = get_as(user, "many/", "direct", &["-r"]).await?;
    ensure!(direct.0 && storage.take_issued().len() <= 3, "{direct:?}");
    ensure!(files_below(&scene.path("direct"))? == files_below(&scene.path("all"))?);
    Ok(())
}
