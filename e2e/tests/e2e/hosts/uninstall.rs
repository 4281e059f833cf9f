//! What a mirror in a pod leaves on its node when it ends.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering::Relaxed};

use anyhow::ensure;
use axum::Json;
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{join_with, manager_settings, mirror_settings};
use darner_e2e::darner::Darner;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::{scene, wait};
use http::{StatusCode, Uri};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

#[test]
fn a_mirror_removes_only_its_own_files_and_only_after_a_deletion() {
    scene::run("uninstall", async |scene| {
        let (status, is_watched) = (
            Arc::new(AtomicU16::new(200)),
            Arc::new(AtomicBool::new(false)),
        );
        let shared = (status.clone(), is_watched.clone());
        let answer = async move |uri: Uri| {
            if uri.path().ends_with("/daemonsets") {
                shared.1.store(true, Relaxed);
                std::future::pending::<()>().await;
            }
            let code = shared.0.load(Relaxed);
            let failure = |reason| json!({ "kind": "Status", "reason": reason, "details": { "name": "set" }, "code": code });
            let body = match code {
                200 => json!({ "metadata": { "name": "set" } }),
                404 => failure("NotFound"),
                _ => failure("TooManyRequests"),
            };
            (StatusCode::from_u16(code).unwrap_or_default(), Json(body))
        };
        let api = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", api.local_addr()?);
        let mut serving = JoinSet::new();
        serving.spawn(axum::serve(api, axum::Router::new().fallback(answer)).into_future());
        let account = scene.make_directory("account")?;
        std::fs::write(account.join("token"), "token")?;

        let upstream = TestUpstream::start(scene).await?;
        let manager = Darner::start(scene, "manager", "manager", &manager_settings(scene)?).await?;
        let settings = mirror_settings(scene, &upstream, "mirror")?
            .set("mirror.daemon_set", "mirrors/set")
            .set("gossip.kubernetes_api", url)
            .set("gossip.kubernetes_account", account.display().to_string())
            .set("registry.tls", true);
        let data = scene.path("data-mirror");
        std::fs::write(data.join("manager.db"), "of another role")?;
        let mut mirror = join_with(scene, &manager, settings, "mirror", "mirror").await?;
        TestClient::new(&mirror, NAME)?
            .pull(&upstream.images.tiny)
            .await?;
        for code in [429, 404] {
            wait::until_true("the watch", || is_watched.swap(false, Relaxed)).await?;
            status.store(code, Relaxed);
            mirror.stop().await?;
            if code == 429 {
                ensure!(data.join("store").exists() && mirror.output().contains("overloaded"));
                status.store(200, Relaxed);
                mirror.restart().await?;
            }
        }
        let left: Vec<_> = std::fs::read_dir(&data)?
            .flatten()
            .map(|entry| entry.file_name())
            .collect();
        ensure!(left == ["manager.db"], "{left:?}");
        Ok(())
    });
}
