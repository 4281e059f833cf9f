//! Cloud object storage: `darner get` with the user's own credentials.

use std::path::Path;

use anyhow::{Result, ensure};
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::darner::Darner;
use darner_e2e::getting::{digest_of, files_below, get, printed};
use darner_e2e::objects::{ObjectStorage, StorageUser};
use darner_e2e::process::{self, run};
use darner_e2e::scene::{self, Scene};
use darner_e2e::upstream::TestUpstream;
use darner_proto::digest::Digest;

const MIB: u64 = 1 << 20;
const MODEL: &str = "a/model.bin";
/// A name that a URL spells otherwise.
const OTHER: &str = "deep/other file é";

#[test]
fn s3_objects_are_read_once_and_credentials_stay_with_the_client() {
    scene::run("objects_s3", async |scene| {
        leave_once(scene, ObjectStorage::s3().await?).await
    });
}

#[test]
fn google_objects_are_read_once_and_credentials_stay_with_the_client() {
    scene::run("objects_google", async |scene| {
        leave_once(scene, ObjectStorage::google(scene).await?).await
    });
}

#[test]
fn azure_objects_are_read_once_and_credentials_stay_with_the_client() {
    scene::run("objects_azure", async |scene| {
        leave_once(scene, ObjectStorage::azure().await?).await
    });
}

async fn leave_once(scene: &Scene, storage: ObjectStorage) -> Result<()> {
    let bytes: Vec<u8> = (0..12 * MIB + 5).map(|byte| (byte % 249) as u8).collect();
    let digest = Digest::sha256(&bytes);
    let least = bytes.len() as u64;
    storage.put(MODEL, bytes);
    storage.put(&format!("a/{OTHER}"), vec![1; 1000]);
    storage.put("b", vec![2; 1000]);
    let upstream = TestUpstream::start(scene).await?;
    let shape = seeds(1).mirrors(2);
    let host = storage.host();
    let cluster = TestCluster::start_beside_host(scene, &upstream, shape, host).await?;
    for node in &cluster.mirrors {
        let output = scene.path(format!("got-{}", node.name()));
        let mut command = get(node, &storage.url(MODEL), &output)?;
        command.arg("--only-mirror");
        command.envs(storage.environment(StorageUser::Reader));
        ensure!(printed(&run(command).await?) == digest.to_string());
        ensure!(digest_of(&output)? == digest);
    }
    // And the one byte that each asks for to know the version.
    let sent = storage.sent(MODEL);
    ensure!((least..=least + 16).contains(&sent), "{sent} of {least}");
    all_below(scene, &storage, &cluster.mirrors[0], digest).await?;
    ensure!(storage.sent(MODEL) <= least + 16);
    refused(scene, &storage, &cluster.mirrors[0]).await?;
    for node in cluster.mirrors.iter().chain(&cluster.seeds) {
        for secret in storage.secrets() {
            ensure!(!node.output().contains(&secret), "{} tells", node.name());
        }
    }
    Ok(())
}

/// All below a name, but for what cannot be called here as it is there, and once more with nothing that has to come again.
async fn all_below(
    scene: &Scene,
    storage: &ObjectStorage,
    node: &Darner,
    model: Digest,
) -> Result<()> {
    let output = scene.path("below");
    // Storages take such a key, and programs that join paths make it.
    storage.put("a//odd", vec![3; 10]);
    let all = || -> Result<_> {
        let mut command = get(node, &storage.url("a/"), &output)?;
        command.args(["--recursive", "--only-mirror"]);
        command.envs(storage.environment(StorageUser::Reader));
        Ok(command)
    };
    let most = process::finish(all()?).await?;
    let said = String::from_utf8_lossy(&most.stderr);
    ensure!(!most.status.success() && said.contains("/odd"), "{said}");
    let found = files_below(&output)?;
    let found = |name| found.get(Path::new(name)).filter(|_| found.len() == 2);
    ensure!(found("model.bin") == Some(&model));
    ensure!(found(OTHER) == Some(&Digest::sha256(&[1; 1000])));
    let sent = storage.sent(&format!("a/{OTHER}"));
    std::fs::remove_file(output.join("model.bin"))?;
    process::finish(all()?).await?;
    ensure!(digest_of(&output.join("model.bin"))? == model);
    // For its version alone it is asked again.
    let again = storage.sent(&format!("a/{OTHER}")) - sent;
    ensure!(again <= 1, "{again} bytes came again");
    Ok(())
}

/// Missing objects and wrong credentials are refused, whether or not the object is cached.
async fn refused(scene: &Scene, storage: &ObjectStorage, node: &Darner) -> Result<()> {
    let output = scene.path("none");
    for (key, flags, whose, status, says) in [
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
        for way in [&["--only-mirror"][..], &[]] {
            let mut command = get(node, &storage.url(key), &output)?;
            command.args(flags).args(way);
            command.envs(storage.environment(whose));
            let refused = process::finish(command).await?;
            let why = String::from_utf8_lossy(&refused.stderr);
            ensure!(refused.status.code() == Some(status), "{key}: {refused:?}");
            ensure!(why.contains(says), "{key}: {why}");
            ensure!(!output.exists(), "{key} leaves something");
            for secret in storage.secrets() {
                ensure!(!why.contains(&secret), "{key}: {why}");
            }
        }
    }
    Ok(())
}
