//! `kill -9` during a download: no unverified content is visible afterwards, and the download
//! resumes from disk.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::start_up;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::{scene, wait};
use darner_proto::digest::Digest;

const UPSTREAM_RATE: u64 = 16 << 20;
/// Allowance for bytes in transit or in incomplete pieces when the process died.
const IN_FLIGHT: u64 = 12 << 20;

/// Checks that every blob in the store matches its digest.
fn check_store(data: &Path) -> Result<()> {
    let blobs = data.join("store/blobs/sha256");
    for entry in fs::read_dir(&blobs).with_context(|| blobs.display().to_string())? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let digest: Digest = format!("sha256:{name}").parse()?;
        ensure!(
            digest.matches(&fs::read(&path)?),
            "{} does not match its digest",
            path.display()
        );
    }
    Ok(())
}

#[test]
fn a_download_resumes_from_disk_after_a_kill() {
    scene::run("crash_in_a_download", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let mut up = start_up(scene, &upstream).await?;
        let client = TestClient::new(&up, NAME)?;
        let image = upstream.images.big.clone();
        let blob = image.largest()?;
        let tag = format!("{}/manifests/{}", image.repository, image.tag);
        client.get(&tag).await?;
        upstream.throttle(Some(UPSTREAM_RATE));
        let sent = || upstream.request_log().blob_bytes(&image);
        let (interrupted, killed) = tokio::join!(client.blob(&image, blob), async {
            wait::until_true("half of the blob", || sent() > blob.size / 2).await?;
            up.kill()
        });
        killed?;
        ensure!(
            interrupted.is_err(),
            "the client got the whole blob of a dead process"
        );
        let before = sent();
        ensure!(before < blob.size, "the download was over too soon");
        check_store(&scene.path("data-up"))?;

        upstream.off();
        up.restart().await?;
        let client = TestClient::new(&up, NAME)?;
        let early = client.blob(&image, blob).await;
        ensure!(early.is_err(), "a partial download was served as complete");
        upstream.on().await?;
        upstream.throttle(None);
        // The scheduler caches a failed read for a second.
        let pulled = async || client.blob(&image, blob).await.ok();
        wait::until("the blob after the restart", pulled).await?;
        let sent = upstream.request_log().blob_bytes(&image);
        ensure!(
            sent <= blob.size + IN_FLIGHT,
            "{sent} bytes for a blob of {}, {before} of them before the crash:\n{}",
            blob.size,
            upstream.request_log().describe()
        );
        Ok(())
    });
}

#[test]
fn a_repeatedly_killed_mirror_holds_only_verified_content() {
    scene::run("crash_again_and_again", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut up = start_up(scene, &upstream).await?;
        let image = &upstream.images.middle;
        for part in 1..=6 {
            let client = TestClient::new(&up, NAME)?;
            let start = upstream.request_log().blob_bytes(image);
            let target = start + part * (256 << 10);
            upstream.throttle(Some(UPSTREAM_RATE));
            let (_, killed) = tokio::join!(client.pull(image), async {
                wait::until_true("some of the image", || {
                    upstream.request_log().blob_bytes(image) >= target.min(image.bytes())
                })
                .await?;
                up.kill()
            });
            killed?;
            check_store(&scene.path("data-up"))?;
            up.restart().await?;
        }
        upstream.throttle(None);
        TestClient::new(&up, NAME)?.pull(image).await?;
        // The client gets its last byte once the digest is verified, which may be before the blob
        // is on disk.
        let blobs = scene.path("data-up/store/blobs/sha256");
        wait::until_true("all blobs to be stored", || {
            let mut files = image.blobs.iter().map(|blob| blobs.join(blob.digest.hex()));
            files.all(|file| file.exists())
        })
        .await?;
        check_store(&scene.path("data-up"))?;
        Ok(())
    });
}
