//! An operator's questions about pulls, asked with the command line on clusters in which the true
//! answer is known.

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, in_plain_text, mirror_settings, seeds};
use darner_e2e::commands::file_commands;
use darner_e2e::commands::operator::{self, run_darner, run_json};
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::origins::hub::{MODEL, ModelHub};
use darner_e2e::registry::upstream::{
    InjectedFault, InjectionRule, NAME, TestUpstream, TestUpstreamAuth,
};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{process, wait};
use serde_json::{Value, json};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// What a command prints for people.
fn text(scene: &Scene, line: &str) -> Result<String> {
    let output = run_darner(scene, &words(line), "")?;
    ensure!(output.status.success(), "{line}: {output:?}");
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    println!("$ darner {line}\n{text}");
    Ok(text)
}

/// Checks that the first line of a command's output has all `parts`.
fn check_answer(scene: &Scene, line: &str, parts: &[&str]) -> Result<String> {
    let text = text(scene, line)?;
    let first = text.lines().next().unwrap_or_default();
    ensure!(
        parts.iter().all(|part| first.contains(part)),
        "{parts:?}: {text}"
    );
    Ok(text)
}

/// Repeats a command until its JSON is as expected: nodes report every few seconds.
async fn until(scene: &Scene, line: &str, is_expected: impl Fn(&Value) -> bool) -> Result<Value> {
    let mut last = Ok(Value::Null);
    let found = wait::until(line, async || {
        last = run_json(scene, &words(line));
        last.as_ref().ok().filter(|it| is_expected(it)).cloned()
    });
    found
        .await
        .with_context(|| format!("{:#?}", last.map(|it| it.to_string())))
}

/// Starts a manager, a scheduler and the named nodes, and logs in.
async fn start(
    scene: &Scene,
    upstream: &TestUpstream,
    names: &[&str],
    change: impl Fn(&str, TestSettings) -> TestSettings,
) -> Result<TestCluster> {
    let cluster = TestCluster::builder(scene, seeds(0)).nodes(names);
    let cluster = cluster.upstream(upstream).settings(change).start().await?;
    operator::set_up(scene, &cluster.manager)?;
    Ok(cluster)
}

mod timed {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::*;

    /// Nodes report every two seconds, and the manager stores that a moment later.
    const REPORT_LAG: Duration = Duration::from_secs(5);

    #[test]
    fn the_saving_follows_a_rollout_second_by_second() {
        scene::run("answers_rollout", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let names = ["seed-1", "node-1", "node-2", "node-3"];
            let cluster = start(scene, &upstream, &names, |_, it| it).await?;
            let (image, clients) = (&upstream.images.middle, cluster.clients()?);
            let layer = image.largest()?;
            upstream.throttle(Some(layer.size / 16));
            let received = AtomicU64::new(0);
            let pull = async |client: &TestClient| {
                client.resolve(&image.repository, &image.tag).await?;
                let request = client.request(reqwest::Method::GET, &image.blob_path(layer));
                // As containerd asks.
                let mut response = request.header("range", "bytes=0-").send().await?;
                while let Some(chunk) = response.chunk().await? {
                    received.fetch_add(chunk.len() as u64, Ordering::Relaxed);
                }
                anyhow::Ok(())
            };
            let truth = || {
                let read = upstream.request_log().blob_bytes(image);
                [received.load(Ordering::Relaxed), read]
            };
            let (all, slack) = (3 * layer.size, layer.size / 8);
            let sample = async {
                let (mut truths, mut savings) = (Vec::<(Instant, [u64; 2])>::new(), Vec::new());
                loop {
                    truths.push((Instant::now(), truth()));
                    let old = truths.iter().rfind(|it| it.0.elapsed() > REPORT_LAG);
                    let old = old.map_or([0, 0], |it| it.1);
                    let total = run_json(scene, &["savings"])?["total"].take();
                    let mut counted = 0.0;
                    for mirror in &cluster.mirrors {
                        counted += mirror.metrics().await?.sum("darner_served_bytes_total", "");
                    }
                    let [sent, read] = truth();
                    let shown = ["served_bytes", "upstream_bytes"].map(|it| total[it].as_u64());
                    let [served, fetched] = shown.map(Option::unwrap_or_default);
                    println!("{old:?} <= [{served}, {fetched}] <= [{sent}, {read}]");
                    // Sockets hold bytes that have been sent and not yet received.
                    ensure!((old[0]..=sent + slack).contains(&served), "{total}");
                    ensure!(counted as u64 >= old[0], "the metrics have {counted}");
                    ensure!(fetched + slack >= old[1] && fetched <= read, "{total}");
                    if sent < all {
                        savings.push(total["saved_bytes"].as_i64().context("no saving")?);
                    } else if served >= all {
                        ensure!(served == all && total["pulls"] == 3, "{total}");
                        return Ok(savings);
                    }
                    sleep(Duration::from_secs(1)).await;
                }
            };
            let pulls = futures_util::future::try_join_all(clients.iter().map(pull));
            let (_, savings) = tokio::try_join!(pulls, sample)?;
            let (middle, last) = (savings[savings.len() / 2], savings[savings.len() - 1]);
            // The true saving levels off while clients wait for a piece, so it need not rise in
            // between.
            ensure!(middle.min(last) > i64::try_from(slack)?, "{savings:?}");
            Ok(())
        });
    }

    #[test]
    fn a_slow_pull_names_the_registry_or_the_limit() {
        scene::run("answers_slow", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let image = &upstream.images.middle;
            let rate = image.largest()?.size / 6;
            let limit = |name: &str, settings: TestSettings| match name {
                "node-2" => settings.set("limits.download", format!("{rate} B")),
                _ => settings,
            };
            let cluster = start(scene, &upstream, &["seed-1", "node-1", "node-2"], limit).await?;
            upstream.throttle(Some(rate / 2));
            let causes = [
                ("node-1", "waiting for the registry"),
                ("node-2", "waiting for a limit (the download limit"),
            ];
            for (client, (node, cause)) in cluster.clients()?.iter().zip(causes) {
                client.pull(image).await?;
                let line = format!(
                    "pulls {} --node {} --outcome complete",
                    image.repository,
                    node.to_uppercase()
                );
                let pulls = until(scene, &line, |it| it[0]["total_bytes"] == image.bytes()).await?;
                let show = format!("pulls show {}", pulls[0]["id"].as_str().context("no id")?);
                let shown = check_answer(scene, &show, &["Took ", cause])?;
                let peers = pulls[0]["peers"].as_array().context("no peers")?;
                let main_peer = peers[0]["node"].as_str().context("no node")?;
                ensure!(
                    main_peer != node
                        && shown.contains(&format!("The main peers were {main_peer} (")),
                    "{shown}"
                );
                for blob in &image.blobs {
                    let row = shown
                        .lines()
                        .find(|row| row.starts_with(&blob.digest.hex()[..12]));
                    ensure!(row.is_some_and(|row| row.contains('#')), "{shown}");
                }
            }
            let listed = text(scene, "pulls --sort duration --since 1h")?;
            ensure!(
                listed.matches(&image.reference(NAME)).count() == 2,
                "{listed}"
            );
            Ok(())
        });
    }
}

#[test]
fn bypasses_are_counted_by_registry_with_their_setting() {
    if !darner_mock::is_isolated() {
        return;
    }
    scene::run("answers_bypassed", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = start(scene, &upstream, &["node-1", "node-2"], |_, it| it).await?;
        check_answer(scene, "pulls bypassed", &["No pull"])?;
        cluster.pull_everywhere(&upstream.images.tiny).await?;
        // This runtime does not come back, since the registry is down for it too.
        TestClient::new(&cluster.mirrors[0], "down.example")?
            .head("app/manifests/v1")
            .await?;
        for (node, registry) in [
            (0, "registry.example"),
            (1, "registry.example"),
            (1, "other.example"),
        ] {
            TestClient::new(&cluster.mirrors[node], registry)?
                .pull_past()
                .await?;
        }
        until(scene, "pulls bypassed", |it| it["pulls"] == 3).await?;
        let most = "2 of them to registry.example: the mirror does not serve this registry";
        check_answer(scene, "savings", &["Not counted: 3 pulls", most])?;
        let shown = check_answer(scene, "pulls bypassed", &["3 pulls", most])?;
        ensure!(
            shown.contains("other.example") && !shown.contains(NAME),
            "{shown}"
        );
        until(scene, "pulls other.example --outcome bypassed", |it| {
            it[0]["node"] == "node-2"
        })
        .await?;
        let metrics = cluster.manager.metrics().await?;
        ensure!(metrics.sum("darner_manager_bypassed_pulls_total", "") == 3.0);

        // The nodes are degraded as soon as they have reported that.
        let status = String::from_utf8(run_darner(scene, &["status"], "")?.stdout)?;
        let remedy = status
            .lines()
            .find_map(|line| line.trim().strip_prefix("darner cluster"));
        let remedy = remedy.context(status.clone())?.replace('\'', "");
        text(scene, &format!("cluster{remedy}"))?;
        ensure!(text(scene, "cluster show default")?.contains("registry.example"));
        Ok(())
    });
}

#[test]
fn a_lone_mirror_s_remedy_is_valid_in_its_settings() {
    if !darner_mock::is_isolated() {
        return;
    }
    scene::run("answers_remedy", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let settings = in_plain_text(mirror_settings(scene, &upstream, "node-1")?);
        let node = Darner::start(scene, "node-1", "mirror", &settings).await?;
        TestClient::new(&node, "registry.example")?
            .pull_past()
            .await?;
        let line = format!("pulls bypassed --via {}", node.url("registry")?);
        until(scene, &line, |it| it["pulls"] == 1).await?;
        let shown = text(scene, &line)?;
        let pasted: Vec<_> = shown
            .lines()
            .filter(|line| line.starts_with("    "))
            .collect();
        ensure!(pasted.len() == 3, "{shown}");
        let file = scene.path("pasted.toml");
        std::fs::write(&file, pasted.join("\n"))?;
        ensure!(
            process::run_quietly(
                darner_e2e::darner::command()?
                    .args(["config", "check", "up", "--config"])
                    .arg(file)
            ),
            "{shown}"
        );
        Ok(())
    });
}

#[test]
fn a_rate_limit_is_named_in_the_record_and_in_the_status() {
    scene::run("answers_rate_limit", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = start(scene, &upstream, &["seed-1", "node-1"], |_, it| it).await?;
        let (image, client) = (
            &upstream.images.middle,
            TestClient::new(&cluster.mirrors[0], NAME)?,
        );
        let layer = image.largest()?;
        upstream.rule(InjectionRule::new(layer.digest.hex(), InjectedFault::Limited(5)).times(1));
        // One layer alone, so that the limit is most of the pull.
        client.resolve(&image.repository, &image.tag).await?;
        client.blob(image, layer).await?;
        let named = |it: &Value| {
            it[0]["detail"]
                .as_str()
                .is_some_and(|it| it.contains("registry's rate limit"))
        };
        until(scene, "pulls --outcome complete", named).await?;

        upstream.rule(InjectionRule::new(
            "/manifests/",
            InjectedFault::Status(429),
        ));
        for repository in ["a", "b", "c"] {
            client
                .get(&format!("team/{repository}/manifests/v1"))
                .await?;
        }
        crate::manager::absent_nodes::prints(scene, "status", 3, &["degraded", NAME]).await
    });
}

#[test]
fn savings_match_the_registry_s_own_count_and_survive_a_crash_of_the_manager() {
    scene::run("answers_savings", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let zoned = |name: &str, settings: TestSettings| {
            let zone = toml::Value::from(&name[name.len() - 1..]);
            settings.set(
                "node.labels",
                toml::Table::from_iter([("zone".to_owned(), zone)]),
            )
        };
        let mut cluster = start(scene, &upstream, &["seed-a", "node-a", "node-b"], zoned).await?;
        let (image, unused) = (&upstream.images.middle, &upstream.images.tiny);
        text(
            scene,
            &format!("preheat {} --to seeds --wait", unused.reference(NAME)),
        )?;
        let clients = cluster.clients()?;
        for client in &clients {
            client.pull(image).await?;
        }
        let size = image.bytes();
        until(scene, "savings", |it| {
            it["total"]["served_bytes"] == 2 * size && it["total"]["pulls"] == 2
        })
        .await?;

        cluster.manager.kill()?;
        clients[1].pull(image).await?;
        cluster.manager.restart().await?;
        let read =
            upstream.request_log().blob_bytes(image) + upstream.request_log().blob_bytes(unused);
        let is_complete = |it: &Value| {
            let total = &it["total"];
            total["pulls"] == 3
                && total["served_bytes"] == 3 * size
                && total["upstream_bytes"].as_u64() >= Some(size + unused.bytes())
        };
        let savings = until(scene, "savings", is_complete).await?;
        // The registry has sent more only if a node cancelled a read.
        let counted = savings["total"]["upstream_bytes"].as_u64().unwrap_or(0);
        let saved = 3 * size + unused.bytes() - counted;
        ensure!(
            counted <= read && savings["total"]["saved_bytes"] == saved,
            "{read}: {savings}"
        );
        // A piece that is late may be fetched twice.
        let crossed = savings["total"]["cross_zone_bytes"].as_u64().unwrap_or(0);
        ensure!((size..size * 5 / 4).contains(&crossed), "{savings}");
        let items = &savings["items"];
        ensure!(
            items[0]["name"] == format!("{NAME}/{}", image.repository)
                && items[0]["private"] == false,
            "{items}"
        );
        ensure!(items[1]["saved_bytes"] == 0, "{items}");
        let status = run_darner(scene, &words("status -o json"), "")?;
        let status: Value = serde_json::from_slice(&status.stdout)?;
        ensure!(
            status["upstream_bytes"] == counted && status["saved_bytes"] == saved,
            "{status}"
        );
        check_answer(scene, "savings", &["Saved ", "crossed zones"])?;
        check_answer(scene, "savings --since 30d --until 2d", &["Saved nothing"])?;
        let metrics = cluster.manager.metrics().await?;
        ensure!(metrics.sum("darner_manager_served_bytes_total", "") == size as f64);
        Ok(())
    });
}

#[test]
fn savings_count_the_bytes_that_a_registry_repeats_after_a_broken_connection() {
    scene::run("answers_repeated_bytes", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = start(scene, &upstream, &["node-1"], |_, it| it).await?;
        let image = &upstream.images.middle;
        let layer = image
            .blobs
            .iter()
            .max_by_key(|it| it.size)
            .context("no layer")?;
        let name = layer.digest.to_string();
        upstream.rule(
            InjectionRule::new(&name, InjectedFault::Cut(layer.size / 2))
                .method(reqwest::Method::GET)
                .times(1),
        );
        upstream.rule(InjectionRule::new(&name, InjectedFault::IgnoreRange));
        cluster.pull_everywhere(image).await?;
        // A reset connection may lose its last bytes.
        let least = image.bytes() + layer.size / 4;
        let savings = until(scene, "savings", |it| {
            it["total"]["upstream_bytes"].as_u64() > Some(least)
        })
        .await?;
        let sent = upstream.request_log().blob_bytes(image);
        ensure!(
            savings["total"]["upstream_bytes"].as_u64() <= Some(sent),
            "{sent}: {savings}"
        );
        Ok(())
    });
}

#[test]
fn a_killed_pull_saves_nothing_and_counts_its_unfinished_layer() {
    scene::run("answers_killed", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut cluster = start(scene, &upstream, &["node-1"], |_, it| it).await?;
        let (image, clients) = (&upstream.images.middle, cluster.clients()?);
        let largest = image.blobs.iter().max_by_key(|it| it.size);
        let largest = largest.context("no layer")?;
        let stall = InjectedFault::Stall(largest.size / 8);
        upstream.rule(InjectionRule::new(largest.digest.to_string(), stall));
        let others = image.bytes() - largest.size;
        let sent = others + largest.size / 8;
        let has_sent = |it: &Value| it["total"]["upstream_bytes"].as_u64() >= Some(sent);
        let is_in_largest = |it: &Value| it[0]["total_bytes"].as_u64() > Some(others);
        let kill = async {
            until(scene, "savings", has_sent).await?;
            until(scene, "pulls", is_in_largest).await?;
            cluster.mirrors[0].kill()
        };
        tokio::select! {
            pulled = clients[0].pull(image) => anyhow::bail!("the pull has ended: {:?}", pulled.err()),
            killed = kill => killed?,
        }
        let has_served = |it: &Value| it["total"]["served_bytes"].as_u64() > Some(others);
        let savings = until(scene, "savings", has_served).await?;
        let total = &savings["total"];
        ensure!(
            total["pulls"] == 1 && total["saved_bytes"].as_i64() <= Some(0),
            "{savings}"
        );
        Ok(())
    });
}

#[test]
fn a_disk_lists_its_images_models_and_files_by_size() {
    scene::run("answers_disk", async |scene| {
        const FILE_BYTES: usize = 100_000;
        let (upstream, hub) = (TestUpstream::start(scene).await?, ModelHub::start()?);
        let cluster = start(scene, &upstream, &["node-1"], |_, it| {
            hub.add_as_upstream(it)
        })
        .await?;
        let (node, image) = (&cluster.mirrors[0], &upstream.images.tiny);
        cluster.pull_everywhere(image).await?;
        std::fs::write(scene.path("file"), vec![7; FILE_BYTES])?;
        let put = file_commands::put(node, &scene.path("file"), &[]).await?;
        ensure!(put.status.success(), "{put:?}");
        let model = format!("hf://{MODEL}");
        process::run(file_commands::get(node, &model, &scene.path("model"))?).await?;

        let disk = until(scene, "disk node-1", |it| {
            it["model_bytes"].as_u64() >= Some(hub.size())
        })
        .await?;
        let items = disk["items"].as_array().context("no items")?;
        ensure!(
            items
                .iter()
                .map(|it| &it["kind"])
                .eq(["model", "file", "image"]),
            "{disk}"
        );
        ensure!(disk["file_bytes"] == FILE_BYTES, "{disk}");
        ensure!(
            items[2]["size_bytes"] == image.bytes() + image.own_manifest()?.size,
            "{disk}"
        );
        check_answer(
            scene,
            "disk node-1",
            &["node-1 stores ", "97.7 KiB of files", &model],
        )?;
        let by_use = run_json(scene, &words("disk node-1 --sort last-used"))?;
        let by_use = by_use["items"].as_array().context("no items")?;
        ensure!(
            by_use.is_sorted_by_key(|it| it["last_used_ms"].as_u64()),
            "{by_use:?}"
        );
        until(scene, &format!("pulls {model}"), |it| {
            it[0]["outcome"] == "complete"
        })
        .await?;
        Ok(())
    });
}

#[test]
fn a_lone_node_answers_and_shows_private_names_only_with_its_token() {
    if !darner_mock::is_isolated() {
        return;
    }
    scene::run("answers_alone", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let image = &upstream.images.tiny;
        let tokens = [(image.repository.clone(), "secret".to_owned())];
        upstream.guard(TestUpstreamAuth::Tokens(tokens.into_iter().collect()));
        let settings = in_plain_text(mirror_settings(scene, &upstream, "alone")?);
        let mut node = Darner::start(scene, "alone", "mirror", &settings).await?;
        TestClient::new(&node, NAME)?
            .with_token("secret")
            .pull(image)
            .await?;
        TestClient::new(&node, "other.example")?.pull_past().await?;

        let via = format!("--via {}", node.url("registry")?);
        let owner = format!("{via} --data-dir {}", scene.path("data-alone").display());
        let pulls = until(scene, &format!("pulls --outcome complete {owner}"), |it| {
            *it != json!([])
        })
        .await?;
        let id = pulls[0]["id"].as_str().context("no id")?;
        check_answer(
            scene,
            &format!("pulls show {id} {owner}"),
            &["came from the registry"],
        )?;
        until(scene, &format!("pulls bypassed {via}"), |it| {
            it["pulls"] == 1
        })
        .await?;
        until(scene, &format!("savings {via}"), |it| {
            it["total"]["served_bytes"] == image.bytes()
        })
        .await?;
        until(scene, &format!("disk {owner}"), |it| {
            it["items"][0]["kind"] == "image"
        })
        .await?;
        for command in ["pulls", "savings", "disk"] {
            ensure!(text(scene, &format!("{command} {owner}"))?.contains(&image.repository));
            ensure!(!text(scene, &format!("{command} {via} -o json"))?.contains(&image.repository));
        }
        node.stop().await?;
        for (line, status) in [("pulls", 4), ("pulls --since 7", 2)] {
            let output = run_darner(scene, &words(&format!("{line} {via}")), "")?;
            ensure!(output.status.code() == Some(status), "{line}: {output:?}");
        }
        Ok(())
    });
}

#[test]
fn a_viewer_loses_the_name_of_a_repository_for_as_long_as_it_is_private() {
    scene::run("answers_privacy", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut cluster = start(scene, &upstream, &["node-1", "node-2"], |_, it| it).await?;
        let (image, clients) = (&upstream.images.tiny, cluster.clients()?);
        let token = run_darner(
            scene,
            &words("token create viewing -o json"),
            operator::PASSWORD,
        )?;
        let token: Value = serde_json::from_slice(&token.stdout)?;
        let token = token["token"].as_str().context("no token")?;
        let paths = ["pulls", "savings", "images", "nodes/node-1/disk"];
        let naming = async |manager: &Darner| {
            let mut count = 0;
            for path in paths {
                let url = format!("{}/api/v1/{path}", manager.url("api").ok()?);
                let response = reqwest::Client::new().get(url).bearer_auth(token).send();
                let text = response.await.ok()?.error_for_status().ok()?.text();
                count += usize::from(text.await.ok()?.contains(&image.repository));
            }
            Some(count)
        };
        let wait_for = async |manager: &Darner, count: usize| {
            let what = format!("{count} routes to name the repository");
            wait::until(&what, async || {
                naming(manager).await.filter(|it| *it == count)
            })
            .await
        };
        clients[0].pull(image).await?;
        wait_for(&cluster.manager, paths.len()).await?;

        let tokens = vec![(image.repository.clone(), "secret".to_owned())];
        upstream.guard(TestUpstreamAuth::Tokens(tokens));
        clients[1].with_token("secret").pull(image).await?;
        wait_for(&cluster.manager, 0).await?;
        // Only the node that holds the image as public is left.
        cluster.mirrors[1].stop().await?;
        cluster.manager.stop().await?;
        cluster.manager.restart().await?;
        let first = wait::until("an answer", async || naming(&cluster.manager).await);
        ensure!(
            first.await? == 0,
            "the restarted manager names the repository"
        );

        upstream.guard(TestUpstreamAuth::Open);
        clients[0].pull(image).await?;
        wait_for(&cluster.manager, paths.len()).await.map(drop)
    });
}

#[test]
fn a_pull_that_a_stopping_mirror_finishes_is_complete() {
    scene::run("answers_stopping", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut cluster = start(scene, &upstream, &["node-1"], |_, it| it).await?;
        let (image, clients) = (&upstream.images.middle, cluster.clients()?);
        let layer = image.largest()?;
        upstream.throttle(Some(layer.size / 30));
        let stop = async {
            until(scene, "pulls", |it| it[0]["total_bytes"].as_u64() > Some(0)).await?;
            cluster.mirrors[0].signal(rustix::process::Signal::TERM)?;
            until(scene, "nodes --state away", |it| it[0]["id"] == "node-1").await?;
            upstream.throttle(None);
            anyhow::Ok(())
        };
        tokio::try_join!(clients[0].blob(image, layer), stop)?;
        wait::until_true("the mirror to end", || !cluster.mirrors[0].is_running()).await?;
        let (pulls, savings) = (run_json(scene, &["pulls"])?, run_json(scene, &["savings"])?);
        ensure!(pulls[0]["outcome"] == "complete", "{pulls}");
        ensure!(savings["total"]["served_bytes"] == layer.size, "{savings}");
        Ok(())
    });
}
