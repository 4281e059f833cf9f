//! `[registry] open_in_outage` and `assume_down`: what they open, to which client, and when.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, join_with, seeds, settings_without_upstream};
use darner_e2e::commands::operator::{self, run_darner};
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::data::image::{GeneratedLayer, ImageMaker, TestImage};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use darner_mock::{MockRequest, MockResponse, MockServer, RegistryContent};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::time::sleep;

const HOST: &str = "company.test";
const MEMBER: &str = "token-of-a-member";
const SETTING: &str = "registry.open_in_outage";
const LISTED: &str = "company.test/team/*";
const LAYER_SIZE: usize = 300 << 10;

/// The status for the paths that contain the text.
type Failure = Option<(u16, &'static str)>;

/// Only repositories below `public/` are open to anonymous tokens.
struct Company {
    content: RegistryContent,
    failure: Arc<Mutex<Failure>>,
    server: MockServer,
}

impl Company {
    fn start() -> Self {
        let (content, failure) = (RegistryContent::default(), Arc::<Mutex<Failure>>::default());
        let (served, failing) = (content.clone(), failure.clone());
        let server = MockServer::start(move |request| respond(&served, *failing.lock(), request));
        Self {
            content,
            failure,
            server,
        }
    }

    fn push(&self, repository: &str, layers: &[&str]) -> TestImage {
        let layers = Vec::from_iter(
            layers
                .iter()
                .map(|name| GeneratedLayer::file(name, LAYER_SIZE)),
        );
        ImageMaker::new(&self.content, repository).push("v1", &layers)
    }

    fn fail(&self, failure: Failure) {
        *self.failure.lock() = failure;
    }

    async fn cluster(
        &self,
        scene: &Scene,
        mirrors: usize,
        change: impl Fn(&str, TestSettings) -> TestSettings,
    ) -> Result<TestCluster> {
        let settings = |name: &str, settings: TestSettings| {
            change(name, settings.upstream(HOST, &self.server.url()))
        };
        TestCluster::builder(scene, seeds(0).mirrors(mirrors))
            .settings(settings)
            .start()
            .await
    }
}

fn respond(content: &RegistryContent, failure: Failure, request: &MockRequest) -> MockResponse {
    let challenge = format!(
        r#"Bearer realm="http://{}/token",service="company""#,
        request.header("host")
    );
    let challenge = MockResponse::refusal(401).with("www-authenticate", challenge);
    let token = request.header("authorization").strip_prefix("Bearer ");
    match failure.filter(|(_, part)| request.path.contains(part)) {
        Some((status, _)) => MockResponse::refusal(status),
        None if request.path == "/token" => {
            MockResponse::typed(200, "application/json", r#"{"token":"anonymous"}"#)
        }
        None if token == Some(MEMBER)
            || token.is_some() && request.path.starts_with("/v2/public/") =>
        {
            content.respond(request)
        }
        None => challenge,
    }
}

fn listing(_: &str, settings: TestSettings) -> TestSettings {
    settings.set(SETTING, vec![LISTED])
}

/// Requests each part as containerd does, which pings no `/v2/`.
async fn pull(client: TestClient, image: &TestImage) -> Result<()> {
    let (client, head) = client.resolve(&image.repository, &image.tag).await?;
    ensure!(head.status == 200, "{}", head.describe());
    ensure!(
        head.header("docker-content-digest")? == image.digest.to_string(),
        "another image"
    );
    for (kind, blobs) in [("manifests", &image.manifests), ("blobs", &image.blobs)] {
        for blob in blobs {
            let answer = client
                .get(&format!("{}/{kind}/{}", image.repository, blob.digest))
                .await?;
            ensure!(
                blob.digest.matches(&answer.body),
                "{kind}: {}",
                answer.describe()
            );
        }
    }
    Ok(())
}

async fn pull_as_member(node: &Darner, image: &TestImage) -> Result<()> {
    pull(TestClient::new(node, HOST)?.with_token(MEMBER), image).await
}

/// A holder announces an image a moment after its pull.
async fn pull_without_login(node: &Darner, image: &TestImage) -> Result<()> {
    let pulled = async || pull(TestClient::new(node, HOST)?, image).await;
    match wait::until("the pull", async || pulled().await.ok()).await {
        Ok(()) => Ok(()),
        Err(_) => pulled().await,
    }
}

async fn check_is_closed(client: &TestClient, image: &TestImage) -> Result<()> {
    let (client, _) = client.resolve(&image.repository, &image.tag).await?;
    let manifests = [image.tag.clone(), image.digest.to_string()]
        .map(|it| format!("{}/manifests/{it}", image.repository));
    for path in image
        .blobs
        .iter()
        .map(|blob| image.blob_path(blob))
        .chain(manifests)
    {
        ensure!(client.get(&path).await?.status != 200, "{path} is open");
    }
    Ok(())
}

async fn check_is_closed_at(node: &Darner, image: &TestImage) -> Result<()> {
    check_is_closed(&TestClient::new(node, HOST)?, image)
        .await
        .context(node.name().to_owned())
}

#[test]
fn a_listed_image_opens_only_while_the_registry_is_down_for_everyone() {
    scene::run("open_in_outage", async |scene| {
        let company = Company::start();
        let (listed, other) = (
            company.push("team/app", &["a", "b"]),
            company.push("bank/app", &["c"]),
        );
        let settings = |name: &str, settings| match name {
            "mirror-3" => settings,
            _ => listing(name, settings)
                .set("pods.listen", "127.0.0.1:0")
                .set("pods.networks", vec!["127.0.0.0/8"]),
        };
        let cluster = company.cluster(scene, 3, settings).await?;
        let [holder, receiver, unlisting] = &cluster.mirrors[..] else {
            unreachable!()
        };
        pull_as_member(holder, &listed).await?;
        pull_as_member(holder, &other).await?;
        // This manifest shows a probe that the registry works, while one repository fails.
        pull_as_member(holder, &company.push("public/app", &["d"])).await?;

        company.fail(Some((503, "")));
        pull_without_login(receiver, &listed).await?;
        pull(
            TestClient::new(receiver, HOST)?.with_credentials("stranger", "wrong"),
            &listed,
        )
        .await?;
        check_is_closed_at(receiver, &other).await?;
        check_is_closed_at(unlisting, &listed).await?;
        check_is_closed(&TestClient::at(&receiver.url("pods")?, HOST)?, &listed).await?;
        for (node, receiver) in [(receiver, "client"), (holder, "node")] {
            let opened = node
                .metrics()
                .await?
                .sum("darner_private_opened_in_outage_total", receiver);
            ensure!(opened >= 4.0, "{receiver}: {opened}");
        }
        let is_marked = async || {
            receiver
                .pulls()
                .await
                .ok()
                .filter(|it| format!("{it:?}").contains("opened_in_outage"))
        };
        wait::until("a marked record", is_marked).await?;

        company.fail(None);
        check_is_closed_at(receiver, &listed).await?;
        // Longer than a failed probe stands.
        tokio::time::sleep(std::time::Duration::from_millis(1100)).await;
        for failure in [(500, "/team/app/"), (429, "")] {
            company.fail(Some(failure));
            let (_, head) = TestClient::new(receiver, HOST)?
                .resolve(&listed.repository, &listed.tag)
                .await?;
            ensure!(head.status != 200, "{failure:?} opens the image");
        }
        Ok(())
    });
}

/// A node reuses the verdict "down" for a second, and a refused manifest saves the requests for its
/// layers.
#[test]
fn a_layer_is_closed_as_soon_as_the_registry_refuses_its_manifest_again() {
    scene::run("open_in_outage_end", async |scene| {
        let company = Company::start();
        let image = company.push("team/app", &["a"]);
        let cluster = company.cluster(scene, 2, listing).await?;
        pull_as_member(&cluster.mirrors[0], &image).await?;
        let client = TestClient::new(&cluster.mirrors[1], HOST)?;
        let paths = ["team/app/manifests/v1", &image.blob_path(image.largest()?)];
        company.fail(Some((503, "/")));
        for path in paths {
            let opened = async || (client.get(path).await.ok()?.status == 200).then_some(());
            wait::until(path, opened).await?;
        }
        company.fail(None);
        for path in paths {
            let answer = client.get(path).await?;
            ensure!(answer.status == 401, "{path}: {}", answer.status);
        }
        Ok(())
    });
}

#[test]
fn a_manifest_opens_a_public_layer_and_no_layer_of_an_unlisted_repository() {
    scene::run("open_in_outage_layers", async |scene| {
        let company = Company::start();
        let (public, bank) = (
            company.push("public/base", &["base"]),
            company.push("bank/app", &["secret"]),
        );
        let (app, thief) = (
            company.push("team/app", &["base", "own"]),
            company.push("team/thief", &["secret"]),
        );
        company
            .content
            .delete(&thief.repository, &bank.own_layers()?[0].digest);
        let mut cluster = company.cluster(scene, 3, listing).await?;
        let holder = &cluster.mirrors[0];
        pull(TestClient::new(holder, HOST)?, &public).await?;
        pull_as_member(holder, &bank).await?;
        // A runtime does not request the layers that it has.
        let (member, secret) = (
            TestClient::new(holder, HOST)?.with_token(MEMBER),
            bank.own_layers()?[0],
        );
        for image in [&app, &thief] {
            let has = [&public, &bank].map(|it| Ok::<_, anyhow::Error>(it.own_layers()?[0].digest));
            let mut lacking = image.clone();
            lacking
                .blobs
                .retain(|blob| !has.iter().flatten().any(|it| *it == blob.digest));
            pull(member.clone(), &lacking).await?;
        }

        company.fail(Some((503, "")));
        pull_without_login(&cluster.mirrors[1], &app).await?;
        for node in &cluster.mirrors[..2] {
            let answer = TestClient::new(node, HOST)?
                .get(&thief.blob_path(secret))
                .await?;
            ensure!(
                answer.status != 200,
                "{} serves the bank's layer",
                node.name()
            );
        }
        // What a node has received outlasts its holder.
        cluster.mirrors[0].stop().await?;
        pull_without_login(&cluster.mirrors[2], &app).await
    });
}

#[test]
fn a_tag_resolves_to_the_newest_record_among_many_holders_until_a_client_meets_its_deletion() {
    scene::run("open_in_outage_tags", async |scene| {
        let company = Company::start();
        let old = company.push("team/app", &["old"]);
        let cluster = company.cluster(scene, 12, listing).await?;
        let (receivers, holders) = cluster.mirrors.split_at(2);
        for holder in holders {
            pull_as_member(holder, &old).await?;
        }
        let new = company.push("team/app", &["new"]);
        pull_as_member(&holders[0], &new).await?;
        // The holder announces its record meanwhile.
        sleep(Duration::from_secs(1)).await;
        company.fail(Some((503, "")));
        pull_without_login(&receivers[0], &new).await?;
        // This node's own record is of the old image.
        pull_as_member(&holders[1], &new).await?;

        company.fail(None);
        company.content.untag("team/app", "v1");
        ensure!(pull_as_member(&receivers[1], &new).await.is_err());
        company.fail(Some((503, "")));
        let client = TestClient::new(&receivers[0], HOST)?;
        let is_withheld = async || {
            client
                .resolve("team/app", "v1")
                .await
                .ok()
                .filter(|it| it.1.status != 200)
        };
        wait::until("the deletion to win", is_withheld).await?;
        ensure!(
            client
                .get(&format!("team/app/manifests/{}", new.digest))
                .await?
                .status
                == 200
        );
        Ok(())
    });
}

#[test]
fn the_newest_record_of_a_tag_wins_although_a_holders_probe_is_slow() {
    scene::run("open_in_outage_slow_probe", async |scene| {
        let company = Company::start();
        let (content, failure) = (company.content.clone(), company.failure.clone());
        let slow = MockServer::serve(TcpListener::bind("127.0.0.1:0").await?, move |request| {
            let failure = *failure.lock();
            let response = respond(&content, failure, &request);
            async move {
                if failure.is_some() {
                    sleep(Duration::from_secs(2)).await;
                }
                response
            }
        });
        let settings = |name: &str, settings| match name {
            "mirror-2" => listing(name, settings).of_upstream("url", slow.url()),
            _ => listing(name, settings).set("registry.assume_down", vec![HOST]),
        };
        let cluster = company.cluster(scene, 3, settings).await?;
        let [quick, probing, newest] = &cluster.mirrors[..] else {
            unreachable!()
        };
        let old = company.push("team/app", &["old"]);
        pull_as_member(probing, &old).await?;
        pull_as_member(quick, &old).await?;
        let new = company.push("team/app", &["new"]);
        pull_as_member(newest, &new).await?;
        // The holders announce their records meanwhile.
        sleep(Duration::from_secs(1)).await;
        company.fail(Some((503, "")));
        pull(TestClient::new(newest, HOST)?, &new).await
    });
}

#[test]
fn a_later_public_image_replaces_a_private_one_unless_logins_are_shown_another() {
    scene::run("open_in_outage_turned_public", async |scene| {
        let (mut company, public) = (Company::start(), RegistryContent::default());
        let (content, failure) = (company.content.clone(), company.failure.clone());
        let (for_all, is_open) = (public.clone(), Arc::new(AtomicBool::new(false)));
        let opened = is_open.clone();
        company.server = MockServer::start(move |request| {
            let is_public = request.path.starts_with("/v2/team/virtual/")
                || request.path.starts_with("/v2/team/app/") && opened.load(Ordering::Relaxed);
            match *failure.lock() {
                None if is_public && request.header("authorization") == "Bearer anonymous" => {
                    for_all.respond(request)
                }
                failure => respond(&content, failure, request),
            }
        });
        let publish = |repository: &str| {
            let layer = GeneratedLayer::file(repository, LAYER_SIZE);
            ImageMaker::new(&public, repository).push("v1", &[layer])
        };
        let cluster = company.cluster(scene, 3, listing).await?;
        let [member, anonymous, receiver] = &cluster.mirrors[..] else {
            unreachable!()
        };
        let (old, hidden) = (company.push("team/app", &["old"]), publish("team/virtual"));
        let own = company.push("team/virtual", &["own"]);
        pull_as_member(member, &old).await?;
        pull_as_member(member, &own).await?;
        is_open.store(true, Ordering::Relaxed);
        let new = publish("team/app");
        // Ages order records no more finely than a request travels.
        sleep(Duration::from_secs(1)).await;
        pull_without_login(anonymous, &new).await?;
        pull_without_login(anonymous, &hidden).await?;
        // The holders announce their records meanwhile.
        sleep(Duration::from_secs(1)).await;
        company.fail(Some((503, "")));
        pull(TestClient::new(receiver, HOST)?, &new).await?;
        pull_as_member(receiver, &own).await
    });
}

#[test]
fn the_settings_work_when_they_are_first_set_while_the_registry_refuses() {
    scene::run("assume_down", async |scene| {
        let company = Company::start();
        let (listed, other) = (
            company.push("team/app", &["a"]),
            company.push("bank/app", &["b"]),
        );
        let mut cluster = company.cluster(scene, 2, |_, settings| settings).await?;
        operator::set_up(scene, &cluster.manager)?;
        pull_as_member(&cluster.mirrors[0], &listed).await?;
        pull_as_member(&cluster.mirrors[0], &other).await?;
        until_printed(scene, &["images", "--outage"], 3, "0 of 2 images would still pull\nno       company.test/bank/app:v1: private and not listed\n").await?;

        let mut restart = async |index: usize| {
            let node = &mut cluster.mirrors[index];
            let path = scene.path(format!("{}.toml", node.name()));
            let mut settings: toml::Table = fs::read_to_string(&path)?.parse()?;
            let registry = settings["registry"]
                .as_table_mut()
                .context("no [registry]")?;
            registry.insert("open_in_outage".to_owned(), vec![LISTED].into());
            registry.insert("assume_down".to_owned(), vec![HOST].into());
            fs::write(path, settings.to_string())?;
            node.stop().await?;
            node.restart().await
        };
        restart(1).await?;
        restart(0).await?;
        until_printed(
            scene,
            &["images", "--outage", "team/app:v1"],
            0,
            "1 of 1 image would still pull\nyes      on linux/amd64: company.test/team/app:v1\nwarning  only one node holds",
        )
        .await?;
        pull_without_login(&cluster.mirrors[1], &listed).await?;
        check_is_closed_at(&cluster.mirrors[1], &other).await?;
        until_printed(scene, &["status"], 3, "assume_down").await
    });
}

#[test]
fn a_file_opens_images_without_a_restart_until_it_is_deleted() {
    scene::run("outage_files", async |scene| {
        let company = Company::start();
        let (listed, other) = (
            company.push("team/app", &["a"]),
            company.push("bank/app", &["b"]),
        );
        let directory = scene.path("outage");
        let with_files = |_: &str, settings: TestSettings| {
            settings.set("registry.outage_directory", directory.display().to_string())
        };
        let cluster = company.cluster(scene, 3, with_files).await?;
        operator::set_up(scene, &cluster.manager)?;
        pull_as_member(&cluster.mirrors[0], &listed).await?;
        pull_as_member(&cluster.mirrors[0], &other).await?;
        company.fail(Some((503, "")));
        check_is_closed_at(&cluster.mirrors[1], &listed).await?;

        let file = scene.path("new-file");
        fs::write(&file, format!("* {LISTED}\n{LISTED}\n"))?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644))?;
        fs::create_dir(&directory)?;
        fs::rename(file, directory.join("open_in_outage"))?;
        pull_without_login(&cluster.mirrors[1], &listed).await?;
        check_is_closed_at(&cluster.mirrors[1], &other).await?;
        until_printed(scene, &["status"], 3, "unclear in line 1").await?;

        fs::remove_dir_all(&directory)?;
        // The metric is up to five seconds old, so it may not show the file yet.
        for node in &cluster.mirrors {
            let has_noticed = async || {
                let (_, state) = node.admin("/readyz").await.ok()?;
                (!state.contains("outage_files")).then_some(())
            };
            wait::until("the node's health", has_noticed).await?;
        }
        for node in &cluster.mirrors {
            check_is_closed_at(node, &listed).await?;
        }
        Ok(())
    });
}

#[test]
fn a_holder_gives_nothing_unless_it_finds_the_registry_down_and_shares_private_images() {
    scene::run("open_in_outage_holders", async |scene| {
        let company = Company::start();
        let images = ["probing", "keeping", "giving"]
            .map(|name| company.push(&format!("team/{name}"), &[name]));
        let settings = |name: &str, settings| {
            let settings =
                listing(name, settings).of_upstream("keep_private_on_node", name == "mirror-2");
            match name {
                "mirror-1" => settings,
                _ => settings.set("registry.assume_down", vec![HOST]),
            }
        };
        let cluster = company.cluster(scene, 4, settings).await?;
        for (holder, image) in cluster.mirrors.iter().zip(&images) {
            pull_as_member(holder, image).await?;
        }
        let receiver = &cluster.mirrors[3];
        pull_without_login(receiver, &images[2]).await?;
        check_is_closed_at(receiver, &images[0]).await?;
        check_is_closed_at(receiver, &images[1]).await?;
        pull_without_login(&cluster.mirrors[1], &images[1]).await
    });
}

#[test]
fn a_gateway_without_a_route_is_an_outage_and_a_missing_image_is_none() {
    scene::run("open_in_outage_gateway", async |scene| {
        let company = Company::start();
        let image = company.push("team/app", &["a"]);
        let cluster = company.cluster(scene, 3, listing).await?;
        let [holder, anonymous, member] = &cluster.mirrors[..] else {
            unreachable!()
        };
        pull_as_member(holder, &image).await?;
        company.fail(Some((404, "")));
        pull_without_login(anonymous, &image).await?;
        pull_as_member(member, &image).await?;
        company.fail(Some((404, "/team/app/")));
        check_is_closed_at(anonymous, &image).await
    });
}

#[test]
fn a_pull_in_an_outage_repeats_no_request_for_its_layers() {
    scene::run("open_in_outage_requests", async |scene| {
        let company = Company::start();
        let (first, image) = (
            company.push("team/first", &["first"]),
            company.push("team/app", &["a", "b", "c", "d", "e"]),
        );
        let cluster = company.cluster(scene, 2, listing).await?;
        for image in [&image, &first] {
            pull_as_member(&cluster.mirrors[0], image).await?;
        }
        company.fail(Some((503, "")));
        pull_without_login(&cluster.mirrors[1], &first).await?;
        let before = company.server.seen().len();
        pull_as_member(&cluster.mirrors[1], &image).await?;
        let requests = company.server.seen().split_off(before);
        for blob in &image.blobs {
            let path = image.blob_path(blob);
            let count = requests
                .iter()
                .filter(|it| it.path.ends_with(&path))
                .count();
            // The owner and the node each send a `HEAD` and the `GET` that replaces it, and the
            // client's login one request.
            ensure!((1..=5).contains(&count), "{count} requests for {path}");
        }
        Ok(())
    });
}

async fn until_printed(scene: &Scene, arguments: &[&str], status: i32, text: &str) -> Result<()> {
    let check = || {
        let output = run_darner(scene, arguments, "")?;
        ensure!(
            output.status.code() == Some(status)
                && String::from_utf8_lossy(&output.stdout).contains(text),
            "{arguments:?}: {output:?}"
        );
        Ok(())
    };
    wait::until_true(text, || check().is_ok())
        .await
        .or_else(|_| check())
}

#[test]
fn the_forecast_agrees_with_the_pulls_of_a_new_node() {
    for (seed_count, mirrors) in [(0, 1), (0, 3), (1, 1)] {
        scene::run(&format!("forecast_{seed_count}_{mirrors}"), async |scene| {
            let company = Company::start();
            let images = ["public/app", "team/app", "bank/app"].map(|it| company.push(it, &[it]));
            let settings = |name: &str, it: TestSettings| {
                listing(name, it.upstream(HOST, &company.server.url()))
            };
            let shape = seeds(seed_count).mirrors(mirrors);
            let mut cluster = TestCluster::builder(scene, shape)
                .settings(settings)
                .start()
                .await?;
            operator::set_up(scene, &cluster.manager)?;
            let ([public, listed, unlisted], holder) = (&images, &cluster.mirrors[0]);
            pull_without_login(holder, public).await?;
            pull_as_member(holder, listed).await?;
            pull_as_member(holder, unlisted).await?;

            let is_vouched = seed_count + mirrors > 1;
            let forecast = async |image: &TestImage, status, text: &str| {
                let name = image.reference(HOST);
                until_printed(scene, &["images", "--outage", &name], status, text).await
            };
            if is_vouched {
                forecast(public, 0, "yes      on linux/amd64: ").await?;
            } else {
                forecast(public, 3, "only one mirror knows the tag").await?;
            }
            forecast(listed, 0, "yes      on linux/amd64: ").await?;
            forecast(unlisted, 3, "private and not listed").await?;

            company.fail(Some((503, "")));
            let own = settings("new", settings_without_upstream(scene, "new")?);
            let new = join_with(scene, &cluster.manager, own, "mirror", "new").await?;
            pull_without_login(&new, listed).await?;
            check_is_closed_at(&new, unlisted).await?;
            if is_vouched {
                pull_without_login(&new, public).await?;
            } else {
                let pulled = pull(TestClient::new(&new, HOST)?, public).await;
                ensure!(pulled.is_err(), "one mirror has chosen the tag's image");
                cluster.mirrors[0].stop().await?;
                forecast(public, 3, "it depends on a node that is down").await?;
            }
            Ok(())
        });
    }
}

#[test]
fn a_node_is_degraded_while_it_serves_held_images() {
    scene::run("held_images_degrade", async |scene| {
        let company = Company::start();
        let image = company.push("public/app", &["a"]);
        let cluster = company.cluster(scene, 1, |_, settings| settings).await?;
        let node = &cluster.mirrors[0];
        for (failure, degraded) in [(None, 0.0), (Some((502, "")), 1.0), (None, 0.0)] {
            company.fail(failure);
            pull(TestClient::new(node, HOST)?, &image).await?;
            let is_reported = async || {
                let metrics = node.metrics().await.ok()?;
                (metrics.sum("darner_degraded", r#"part="registry""#) == degraded).then_some(())
            };
            wait::until("the node's health", is_reported).await?;
        }
        Ok(())
    });
}
