//! An upstream that refuses requests, fails, truncates bodies or sends wrong bytes.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::{HttpAnswer, TestClient, WRONG_BYTES};
use darner_e2e::cluster::start_up;
use darner_e2e::darner::Darner;
use darner_e2e::data::image::TestImage;
use darner_e2e::registry::upstream::{InjectedFault, InjectionRule, NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use http::Method;

/// A client has headers or an error within this time, whatever upstream does.
const RESPONSE_LIMIT: Duration = Duration::from_secs(11);

async fn start(scene: &Scene) -> Result<(TestUpstream, Darner, TestClient)> {
    let upstream = TestUpstream::start(scene).await?;
    let up = start_up(scene, &upstream).await?;
    let client = TestClient::new(&up, NAME)?;
    Ok((upstream, up, client))
}

async fn with_timeout(response: impl Future<Output = Result<HttpAnswer>>) -> Result<HttpAnswer> {
    let response = tokio::time::timeout(RESPONSE_LIMIT, response).await;
    response.context("the response timed out")?
}

fn tag_path(image: &TestImage) -> String {
    format!("{}/manifests/{}", image.repository, image.tag)
}

#[test]
fn refusals_of_manifests_are_passed_on() {
    scene::run("upstream_refuses", async |scene| {
        let (upstream, _up, client) = start(scene).await?;
        for (image, status) in [
            (&upstream.images.tiny, 404),
            (&upstream.images.multi, 403),
            (&upstream.images.middle, 401),
        ] {
            upstream.rule(InjectionRule::new(
                &image.repository,
                InjectedFault::Status(status),
            ));
            let response = with_timeout(client.get(&tag_path(image))).await?;
            ensure!(
                response.status == status,
                "{status}: {}",
                response.describe()
            );
            response.error_code()?;
            ensure!(response.headers.get("x-darner-source").is_none());
        }
        Ok(())
    });
}

#[test]
fn an_upstream_that_is_busy_or_broken_is_never_429_to_a_client() {
    scene::run("upstream_fails", async |scene| {
        let (upstream, _up, client) = start(scene).await?;
        let images = &upstream.images;
        for (image, status) in [(&images.tiny, 429), (&images.multi, 500)] {
            upstream.rule(InjectionRule::new(
                &image.repository,
                InjectedFault::Status(status),
            ));
            let response = with_timeout(client.get(&tag_path(image))).await?;
            ensure!(response.status == 503, "{status}: {}", response.describe());
            response.error_code()?;
        }
        Ok(())
    });
}

#[test]
fn a_transient_failure_is_hidden_from_clients() {
    scene::run("upstream_fails_once", async |scene| {
        let (upstream, _up, client) = start(scene).await?;
        let image = &upstream.images.middle;
        upstream.rule(InjectionRule::new("/manifests/", InjectedFault::Status(500)).times(1));
        upstream.rule(InjectionRule::new("/blobs/", InjectedFault::Status(502)).times(2));
        let pulled = client.pull(image).await?;
        ensure!(pulled.cuts == 0, "{pulled:?}");
        Ok(())
    });
}

#[test]
fn an_unavailable_blob_is_404_before_its_first_byte() {
    scene::run("upstream_blob_fails", async |scene| {
        let (upstream, _up, client) = start(scene).await?;
        let image = &upstream.images.tiny;
        // A short rate limit is waited out instead.
        for status in [404, 401, 403, 500] {
            upstream.clear_rules();
            client.get(&tag_path(image)).await?;
            // After a refusal the mirror asks about the blob before it downloads it.
            let path = image.blob_path(image.largest()?);
            ensure!(client.head(&path).await?.status == 200, "{status}");
            upstream.rule(InjectionRule::new("/blobs/", InjectedFault::Status(status)));
            let response = with_timeout(client.get(&path)).await?;
            ensure!(response.status == 404, "{status}: {}", response.describe());
            ensure!(
                response.error_code()? == "BLOB_UNKNOWN",
                "{}",
                response.describe()
            );
        }
        upstream.clear_rules();
        // A retry succeeds soon.
        wait::until("the blob is served again", async || {
            client.blob(image, image.largest().ok()?).await.ok()
        })
        .await?;
        Ok(())
    });
}

#[test]
fn truncated_bodies_are_resumed() {
    scene::run("upstream_cuts", async |scene| {
        let (upstream, _up, client) = start(scene).await?;
        let image = &upstream.images.middle;
        upstream.rule(
            InjectionRule::new("/blobs/", InjectedFault::Cut(1_500_000))
                .method(Method::GET)
                .times(6),
        );
        let pulled = client.pull(image).await?;
        ensure!(pulled.cuts == 0, "{pulled:?}");
        let request_log = upstream.request_log();
        let reread_bytes = request_log.blob_bytes(image).saturating_sub(image.bytes());
        // Bytes that hyper had buffered but not delivered may be read twice.
        ensure!(
            reread_bytes <= 1 << 20,
            "{reread_bytes} bytes came twice:\n{}",
            request_log.describe()
        );
        Ok(())
    });
}

#[test]
fn wrong_bytes_of_the_right_length_never_reach_a_client_whole() {
    scene::run("upstream_lies_once", async |scene| {
        let (upstream, _up, client) = start(scene).await?;
        let image = &upstream.images.middle;
        let blob = image.largest()?;
        client.get(&tag_path(image)).await?;
        upstream.rule(
            InjectionRule::new(blob.digest.to_string(), InjectedFault::Corrupt)
                .method(Method::GET)
                .times(1),
        );
        // One pull of the blob may fail, by a broken connection.
        if let Err(error) = client.blob(image, blob).await {
            ensure!(!format!("{error:?}").contains(WRONG_BYTES), "{error:?}");
        }
        client.pull(image).await.map(drop)
    });
}

#[test]
fn an_upstream_that_always_lies_leaves_nothing_in_the_store() {
    scene::run("upstream_lies", async |scene| {
        let (mut upstream, mut up, client) = start(scene).await?;
        let image = upstream.images.tiny.clone();
        client.get(&tag_path(&image)).await?;
        upstream.rule(InjectionRule::new("/blobs/", InjectedFault::Corrupt).method(Method::GET));
        let blob = image.largest()?;
        for _ in 0..2 {
            let result = client.blob(&image, blob).await;
            let error = result
                .err()
                .context("a corrupt blob was served as complete")?;
            ensure!(!format!("{error:?}").contains(WRONG_BYTES), "{error:?}");
        }
        upstream.off();
        ensure!(
            client.blob(&image, blob).await.is_err(),
            "the store has the blob"
        );
        up.stop().await?;
        up.restart().await?;
        let client = TestClient::new(&up, NAME)?;
        ensure!(
            client.blob(&image, blob).await.is_err(),
            "the store has the blob"
        );
        Ok(())
    });
}

#[test]
fn a_wrong_manifest_is_not_passed_on() {
    scene::run("upstream_lies_about_manifests", async |scene| {
        let (upstream, _up, client) = start(scene).await?;
        let image = &upstream.images.tiny;
        upstream
            .rule(InjectionRule::new("/manifests/", InjectedFault::Corrupt).method(Method::GET));
        let path = format!("{}/manifests/{}", image.repository, image.digest);
        let response = with_timeout(client.get(&path)).await?;
        ensure!(response.status >= 400, "{}", response.describe());
        ensure!(response.status != 429, "{}", response.describe());
        Ok(())
    });
}

#[test]
fn an_upstream_without_ranges_is_read_in_one_stream() {
    scene::run("upstream_ignores_ranges", async |scene| {
        let (upstream, _up, client) = start(scene).await?;
        let image = &upstream.images.middle;
        upstream.rule(InjectionRule::new("/blobs/", InjectedFault::IgnoreRange));
        let pulled = client.pull(image).await?;
        ensure!(pulled.cuts == 0, "{pulled:?}");
        let blob = image.largest()?;
        let whole: Vec<_> = upstream
            .request_log()
            .of_blob(&blob.digest)
            .into_iter()
            .filter(|request| request.bytes == blob.size)
            .collect();
        ensure!(whole.len() == 1, "{}", upstream.request_log().describe());
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: slow"]
fn a_stalled_body_is_retried() {
    scene::run("upstream_stalls", async |scene| {
        let (upstream, _up, client) = start(scene).await?;
        let image = &upstream.images.middle;
        upstream.rule(
            InjectionRule::new("/blobs/", InjectedFault::Stall(1 << 20))
                .method(Method::GET)
                .times(1),
        );
        client.pull(image).await.map(drop)
    });
}

#[test]
fn redirects_to_another_host_are_followed() {
    scene::run("upstream_redirects", async |scene| {
        let (upstream, _up, client) = start(scene).await?;
        let image = &upstream.images.middle;
        upstream.rule(InjectionRule::new("/blobs/", InjectedFault::Redirect));
        let pulled = client.pull(image).await?;
        ensure!(pulled.cuts == 0, "{pulled:?}");
        let requests = upstream.request_log().requests();
        let redirected: u64 = requests
            .iter()
            .filter(|request| request.redirected)
            .map(|request| request.bytes)
            .sum();
        ensure!(
            redirected == image.bytes(),
            "{}",
            upstream.request_log().describe()
        );
        Ok(())
    });
}

#[test]
fn a_resumed_request_gets_bytes_or_an_error() {
    scene::run("upstream_lies_to_resumers", async |scene| {
        let (upstream, _up, client) = start(scene).await?;
        let image = &upstream.images.middle;
        let blob = image.largest()?;
        client.get(&tag_path(image)).await?;
        upstream.rule(
            InjectionRule::new(blob.digest.to_string(), InjectedFault::Corrupt).method(Method::GET),
        );
        let mut length = 0;
        // Runtimes give up, without falling back, after three empty responses in a row.
        let mut empty_responses = 0;
        for _ in 0..6 {
            let request = client.request(Method::GET, &image.blob_path(blob));
            let request = request.header("range", format!("bytes={length}-"));
            let mut response = request.send().await?;
            let status = response.status().as_u16();
            if status == 404 {
                break;
            }
            ensure!(status == 206, "{status}");
            let before = length;
            while let Ok(Some(chunk)) = response.chunk().await {
                length += chunk.len() as u64;
            }
            ensure!(length < blob.size, "{WRONG_BYTES}");
            empty_responses = if length > before {
                0
            } else {
                empty_responses + 1
            };
            ensure!(
                empty_responses < 3,
                "three empty responses at offset {length}"
            );
        }
        let sent = upstream.request_log().blob_bytes(image);
        ensure!(
            sent >= blob.size,
            "upstream sent only {sent} bytes, so none may be wrong"
        );
        Ok(())
    });
}
