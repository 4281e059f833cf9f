//! Disk full: the store gives way to other programs, and pulls go on without caching.

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{
    TestCluster, in_plain_text, join_mirror, join_with, mirror_settings, seeds, up_settings,
    wait_for_nodes,
};
use darner_e2e::commands::file_commands::{digest_of, files_below, get, put};
use darner_e2e::commands::{operator, preheating};
use darner_e2e::darner::{self, Darner};
use darner_e2e::origins::hub::{self, MODEL, ModelHub, WEIGHTS};
use darner_e2e::origins::web::Web;
use darner_e2e::registry::upstream::{NAME, TestUpstream, TestUpstreamAuth};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{process, wait};
use darner_proto::digest::Digest;
use rustix::fs::{FallocateFlags, fallocate, statvfs};

const MIB: u64 = 1 << 20;

/// A small tmpfs for a data directory, unmounted on drop.
struct SmallDisk {
    path: PathBuf,
}

impl SmallDisk {
    async fn mount(path: &Path, mebibytes: u32) -> Result<Self> {
        let mut command = Command::new("mount");
        command.args([
            "-t",
            "tmpfs",
            "-o",
            &format!("size={mebibytes}m,mode=700"),
            "tmpfs",
        ]);
        command.arg(path);
        let mounted = process::run(command).await;
        mounted.context("a small file system can only be mounted by root")?;
        Ok(Self {
            path: path.to_owned(),
        })
    }

    fn percent_free(&self) -> u64 {
        statvfs(&self.path).map_or(0, |space| space.f_bavail * 100 / space.f_blocks)
    }

    /// Another program writes until this much is free.
    fn fill_to(&self, percent_free: u64) -> Result<()> {
        let mut options = File::options();
        let file = options.create(true).append(true).open(self.filler())?;
        let space = statvfs(&self.path)?;
        let length = (space.f_bavail - space.f_blocks * percent_free / 100) * space.f_frsize;
        let end = file.metadata()?.len();
        Ok(fallocate(&file, FallocateFlags::empty(), end, length)?)
    }

    fn filler(&self) -> PathBuf {
        self.path.join("filler")
    }

    /// The files of content in both stores: complete, partial and quarantined.
    fn content_files(&self) -> usize {
        let folders = ["blobs/sha256", "blobs/file", "partial", "quarantine"];
        let count = |store: &str, folder| {
            let entries = std::fs::read_dir(self.path.join(store).join(folder));
            entries.map_or(0, Iterator::count)
        };
        let of_both = |folder| count("store", folder) + count("private", folder);
        folders.into_iter().map(of_both).sum()
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount")
            .args(["--lazy"])
            .arg(&self.path)
            .status();
    }
}

/// `allow_cuts` allows broken connections that the client resumes, as when the disk fills up in the
/// middle of a blob.
async fn pull_on_a_small_disk(
    scene: &Scene,
    capacity: Option<&str>,
    allow_cuts: bool,
) -> Result<()> {
    let upstream = TestUpstream::start(scene).await?;
    let mut settings = up_settings(scene, &upstream)?.with_default_reserve();
    if let Some(capacity) = capacity {
        settings = settings.set("store.capacity", capacity);
    }
    let disk = SmallDisk::mount(&scene.path("data-up"), 8).await?;
    let mut up = Darner::start(scene, "up", "up", &settings).await?;
    let client = TestClient::new(&up, NAME)?;
    let image = &upstream.images.middle;
    ensure!(
        image.largest()?.size > 8 << 20,
        "the image is too small for this test"
    );
    for round in ["first", "second"] {
        let pulled = client.pull(image).await;
        let pulled = pulled.with_context(|| format!("{round} pull on a full disk"))?;
        ensure!(allow_cuts || pulled.cuts == 0, "{round}: {pulled:?}");
    }
    // Content that fits is still cached.
    client.pull(&upstream.images.tiny).await?;
    let sent = upstream.request_log().blob_bytes(&upstream.images.tiny);
    client.pull(&upstream.images.tiny).await?;
    ensure!(
        upstream.request_log().blob_bytes(&upstream.images.tiny) == sent,
        "the small image was not cached"
    );
    ensure!(up.is_running());
    up.stop().await?;
    drop(disk);
    Ok(())
}

#[test]
#[ignore = "./test extended: needs root"]
fn a_blob_larger_than_the_capacity_is_passed_through() {
    scene::run("disk_small_capacity", async |scene| {
        pull_on_a_small_disk(scene, None, false).await
    });
}

#[test]
#[ignore = "./test extended: needs root"]
fn a_disk_that_is_full_before_the_capacity_is_reached_stops_no_pull() {
    scene::run("disk_full", async |scene| {
        pull_on_a_small_disk(scene, Some("1GiB"), true).await
    });
}

#[test]
#[ignore = "./test extended: needs root"]
fn a_mirror_starts_on_a_full_disk_and_pulls_go_on() {
    scene::run("disk_full_start", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let settings = in_plain_text(up_settings(scene, &upstream)?.with_default_reserve());
        let path = scene.path("data-up");
        let disk = SmallDisk::mount(&path, 8).await?;
        let mut mirror = Darner::start(scene, "mirror", "mirror", &settings).await?;
        let image = &upstream.images.tiny;
        TestClient::new(&mirror, NAME)?.pull(image).await?;
        mirror.stop().await?;
        fill(&path.join("of-somebody-else"))?;
        mirror.restart().await?;
        until_degraded(&mirror, "disk", Some("MiB free")).await?;
        // The store may have evicted content to make room, as it shares the disk.
        for image in [image, &upstream.images.middle] {
            TestClient::new(&mirror, NAME)?.pull(image).await?;
        }
        mirror.stop().await?;
        drop(disk);
        Ok(())
    });
}

/// Writes until nothing more fits.
fn fill(path: &Path) -> Result<()> {
    let mut file = File::create(path)?;
    for size in [1 << 20, 4 << 10, 1] {
        while file.write_all(&vec![0; size]).is_ok() {}
    }
    let error = file.write_all(b"x").err().context("there is room left")?;
    ensure!(error.kind() == ErrorKind::StorageFull, "{error}");
    Ok(())
}

/// Waits until `/readyz` reports `part` as degraded with this text, or no longer reports it.
async fn until_degraded(node: &Darner, part: &str, text: Option<&str>) -> Result<()> {
    wait::until(&format!("{part} to report {text:?}"), async || {
        let (status, body) = node.admin("/readyz").await.ok()?;
        let body: serde_json::Value = serde_json::from_str(&body).ok()?;
        let is_expected = match (body["degraded"][part].as_str(), text) {
            (Some(reason), Some(text)) => reason.contains(text),
            (reason, text) => reason == text,
        };
        (status == 200 && is_expected).then_some(())
    })
    .await
}

async fn until_logged(node: &Darner, text: &str) -> Result<()> {
    wait::until_true(text, || node.output().contains(text)).await
}

/// The warnings of `config check`, which must succeed.
async fn warnings(data_dir: &Path, runtime_content: &Path) -> Result<String> {
    let mut check = darner::command()?;
    check.args(["config", "check", "up", "--data-dir"]);
    check.arg(data_dir).arg("--set");
    check.arg(format!(
        "store.runtime_content={}",
        runtime_content.display()
    ));
    Ok(String::from_utf8(process::run(check).await?.stderr)?)
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn every_front_door_leaves_a_fifth_of_the_runtimes_disk_free() {
    scene::run("disk_keep_free", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (hub, web) = (ModelHub::start()?, Web::start(scene, "0").await?);
        let cluster = TestCluster::start(scene, &upstream, seeds(0)).await?;
        let settings =
            hub.add_as_upstream(mirror_settings(scene, &upstream, "tight")?.with_default_reserve());
        let disk = SmallDisk::mount(&scene.path("data-tight"), 128).await?;
        let folder = scene.make_directory("data-tight/io.containerd.content.v1.content")?;
        let settings = (settings.route(&web.host()))
            .set("proxy.listen", "127.0.0.1:0")
            .set("store.runtime_content", folder.display().to_string());
        let node = join_with(scene, &cluster.manager, settings, "seed", "tight").await?;
        let peer = join_mirror(scene, &upstream, &cluster.manager, "peer").await?;
        wait_for_nodes(&cluster.scheduler, 2).await?;
        let (client, images) = (TestClient::new(&node, NAME)?, &upstream.images);
        let pull_private = async || {
            let token = vec![(images.tiny.repository.clone(), "alice".to_owned())];
            upstream.guard(TestUpstreamAuth::Tokens(token));
            let pulled = client.with_token("alice").pull(&images.tiny).await;
            upstream.guard(TestUpstreamAuth::Open);
            pulled
        };

        // The stores get a pin, public and private content, a corrupt file, and a running download.
        let pinned = web.put("pinned", 2 * MIB, 1, 100)?;
        let pinning = put(&node, &web.file("pinned"), &["--ttl", "1h"]).await?;
        ensure!(pinning.status.success(), "{pinning:?}");
        let pinned = disk.path.join("store/blobs/sha256").join(pinned.hex());
        let layers = images.middle.own_layers()?;
        client.blob(&images.middle, layers[0]).await?;
        client.blob(&images.middle, layers[2]).await?;
        pull_private().await?;
        std::fs::write(disk.path.join("private/quarantine/corrupt"), b"corrupt")?;
        upstream.throttle(Some(MIB / 8));
        let slow_layer = images.big.own_layers()?[3];
        let partial = format!("store/partial/sha256-{}", slow_layer.digest.hex());
        let partial = disk.path.join(partial);
        let squeeze = async {
            let journal = partial.with_extension("pieces");
            wait::until_true("a running download", || journal.exists()).await?;
            disk.fill_to(17)?;
            wait::until_true("a fifth to be free", || disk.percent_free() >= 20).await?;
            ensure!(pinned.exists() && partial.exists(), "the cache goes first");
            until_degraded(&node, "disk", None).await?;
            disk.fill_to(1)?;
            wait::until_true("empty stores", || disk.content_files() == 0).await?;
            upstream.throttle(None);
            Ok(())
        };
        tokio::try_join!(client.blob(&images.big, slow_layer), squeeze)?;
        // A download of 4 %, and a pin and a layer of more than 1 % each.
        wait::until_true("all blocks to be free", || disk.percent_free() >= 7).await?;
        until_degraded(&node, "disk", Some("keep_free")).await?;
        until_logged(&node, "the disk is full").await?;
        ensure!(warnings(&disk.path, &folder).await?.contains("MiB free"));

        let evictions = async || {
            node.metrics()
                .await?
                .require("darner_store_evictions_total")
        };
        let evicted = evictions().await?;
        let stored_nothing = async |door: &str| {
            let is_empty = disk.content_files() == 0 && evictions().await? == evicted;
            ensure!(is_empty, "{door}: content was stored");
            Ok(())
        };
        client.blob(&images.middle, layers[2]).await?;
        client.pull(&images.multi).await?;
        stored_nothing("registry").await?;
        let url = node.url("registry")?;
        let url = format!("{url}{}/{MODEL}/resolve/main/{WEIGHTS}", hub::PATH);
        let weights = reqwest::get(url).await?.error_for_status()?.bytes().await?;
        ensure!(weights == hub.content(WEIGHTS)?);
        stored_nothing("models").await?;
        let (file, copy) = (web.put("open/file", MIB, 2, 100)?, scene.path("copy"));
        process::run(get(&node, &web.url("open/file"), &copy)?).await?;
        ensure!(digest_of(&copy)? == file);
        stored_nothing("files").await?;
        let proxy = reqwest::Proxy::all(node.url("proxy")?)?;
        let proxied = reqwest::Client::builder().proxy(proxy).build()?;
        let body = proxied
            .get(web.url("open/file"))
            .send()
            .await?
            .bytes()
            .await?;
        ensure!(Digest::sha256(&body) == file);
        stored_nothing("proxy").await?;
        for (via, flags) in [(&node, &[][..]), (&peer, &["--replicas", "1"])] {
            let refused = put(via, &copy, flags).await?;
            ensure!(!refused.status.success(), "{refused:?}");
        }
        stored_nothing("put").await?;
        let through_peer = TestClient::new(&peer, NAME)?;
        through_peer.blob(&images.middle, layers[2]).await?;
        stored_nothing("peers").await?;
        operator::set_up(scene, &cluster.manager)?;
        let job = preheating::begin(scene, &preheating::name(&images.multi))?;
        let has_no_room = |job: &serde_json::Value| job.to_string().contains("no room");
        preheating::until(scene, &job, "the preheat to fail", has_no_room).await?;
        stored_nothing("preheat").await?;
        pull_private().await?;
        stored_nothing("private").await?;

        std::fs::remove_file(disk.filler())?;
        until_degraded(&node, "disk", None).await?;
        until_logged(&node, "the disk has room again").await?;
        ensure!(warnings(&disk.path, &folder).await?.is_empty());
        client.blob(&images.middle, layers[2]).await?;
        ensure!(disk.content_files() > 0);
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs root"]
fn a_disk_without_a_runtimes_folder_keeps_the_smaller_reserve() {
    scene::run("disk_own_volume", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let folder = scene.make_directory("io.containerd.content.v1.content")?;
        let settings = up_settings(scene, &upstream)?.with_default_reserve();
        let settings = settings.set("store.runtime_content", folder.display().to_string());
        let disk = SmallDisk::mount(&scene.path("data-up"), 64).await?;
        disk.fill_to(15)?;
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let client = TestClient::new(&up, NAME)?;
        client.pull(&upstream.images.tiny).await?;
        ensure!(disk.content_files() > 0);
        until_degraded(&up, "disk", None).await
    });
}

#[test]
#[ignore = "./test extended: needs root"]
fn a_mistyped_or_replaced_runtime_folder_is_reported_until_it_is_mended() {
    scene::run("runtime_folder", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (real, moved) = (scene.make_directory("real")?, scene.path("moved"));
        let mounted = scene.make_directory("mounted")?;
        let mut mount = Command::new("mount");
        mount.arg("--bind").arg(&real).arg(&mounted);
        process::run(mount).await?;
        let _unmount = SmallDisk {
            path: mounted.clone(),
        };
        let settings = up_settings(scene, &upstream)?.with_default_reserve();
        let settings = settings.set("store.runtime_content", mounted.display().to_string());
        let up = Darner::start(scene, "up", "up", &settings).await?;
        let (part, data_dir) = ("runtime_content", scene.path("unused"));
        until_degraded(&up, part, Some("has no blobs")).await?;
        until_logged(&up, "has no blobs").await?;
        for folder in [&mounted, &scene.path("mistyped")] {
            ensure!(warnings(&data_dir, folder).await?.contains("has no blobs"));
        }
        scene.make_directory("real/blobs/sha256")?;
        until_degraded(&up, part, None).await?;
        until_logged(&up, "is shared again").await?;
        ensure!(!warnings(&data_dir, &mounted).await?.contains("blobs"));

        std::fs::rename(&real, &moved)?;
        until_degraded(&up, part, Some("removed or replaced")).await?;
        until_logged(&up, "removed or replaced").await?;
        std::fs::remove_dir_all(&moved)?;
        ensure!(
            warnings(&data_dir, &mounted)
                .await?
                .contains("removed or replaced")
        );
        Ok(())
    });
}

#[test]
fn a_mirror_starts_with_every_small_file_damaged() {
    scene::run("disk_damaged_files", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let folder = scene.make_directory("io.containerd.content.v1.content")?;
        let settings = in_plain_text(mirror_settings(scene, &upstream, "mirror")?)
            .set("store.runtime_content", folder.display().to_string());
        let mut mirror = Darner::start(scene, "mirror", "mirror", &settings).await?;
        let data_dir = scene.path("data-mirror");
        type Damage = fn(&[u8]) -> Vec<u8>;
        let damages: [Damage; 3] = [
            |_| Vec::new(),
            |bytes| bytes[..bytes.len() / 2].to_vec(),
            |bytes| vec![0xff; bytes.len()],
        ];
        for damage in damages {
            let client = TestClient::new(&mirror, NAME)?;
            client.pull(&upstream.images.tiny).await?;
            wait::until("the image to be stored", async || {
                let blobs = mirror.metrics().await.ok()?.sum("darner_store_blobs", "");
                (blobs >= 3.0).then_some(())
            })
            .await?;
            mirror.kill()?;
            for name in ["runtime-images", "runtime-public"] {
                std::fs::write(data_dir.join(name), Digest::sha256(b"").to_string())?;
            }
            for name in files_below(&data_dir)?.into_keys() {
                // Blobs are checked when they are read.
                if !name.iter().any(|part| part == "blobs") {
                    let path = data_dir.join(name);
                    std::fs::write(&path, damage(&std::fs::read(&path)?))?;
                }
            }
            mirror.restart().await?;
            // The blobs outlast the index.
            let (client, image) = (TestClient::new(&mirror, NAME)?, &upstream.images.tiny);
            for blob in &image.blobs {
                let response = client.get(&image.blob_path(blob)).await?;
                ensure!(
                    response.header("x-darner-source")? == "store",
                    "{}",
                    response.describe()
                );
            }
        }
        let client = TestClient::new(&mirror, NAME)?;
        client.pull(&upstream.images.tiny).await?;
        Ok(())
    });
}
