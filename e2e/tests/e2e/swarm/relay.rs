//! Edge sites behind slow links read through a relay: each layer leaves the registry once, and only
//! its changes cross a link.

use std::fs;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darner_e2e::clients::containerd::Containerd;
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{self, TestCluster, up_settings};
use darner_e2e::commands::file_commands;
use darner_e2e::commands::operator::{self, run_json};
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::data::damage;
use darner_e2e::data::image::{self, TestImage};
use darner_e2e::network::thin_link::ThinLink;
use darner_e2e::peers::blob_key::{BlobKey, SAMPLE};
use darner_e2e::registry::upstream::{NAME, TestUpstream, TestUpstreamAuth};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use darner_service::shutdown::ProcessShutdown;
use darner_service_identity::relay::RelayKeys;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const KEY: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
/// A layer takes five seconds.
const LINK_SPEED: u64 = 400_000;

struct RelayScene<'a> {
    scene: &'a Scene,
    upstream: TestUpstream,
    relay: Darner,
    old: TestImage,
    new: TestImage,
    unrelated: TestImage,
}

struct Site {
    node: Darner,
    link: ThinLink,
}

impl<'a> RelayScene<'a> {
    async fn start(scene: &'a Scene) -> Result<Self> {
        Self::with_layers(scene, 5).await
    }

    async fn with_layers(scene: &'a Scene, mib: u64) -> Result<Self> {
        let (registry, [old, new, unrelated]) = image::releases(mib)?;
        let upstream = TestUpstream::serving(scene, &registry).await?;
        fs::write(scene.path("password"), "secret")?;
        let settings = settings(scene, &upstream, "relay", KEY)?
            .set("relay.listen", "127.0.0.1:0")
            .of_upstream("username", "robot")
            .of_upstream(
                "password_file",
                scene.path("password").display().to_string(),
            );
        let relay = Darner::start(scene, "relay", "up", &settings).await?;
        Ok(Self {
            scene,
            upstream,
            relay,
            old,
            new,
            unrelated,
        })
    }

    fn require_login(&self) {
        let login = format!("Basic {}", STANDARD.encode("robot:secret"));
        self.upstream.guard(TestUpstreamAuth::Basic(login));
    }

    async fn site(&self, name: &str, key: &str) -> Result<Site> {
        self.site_with(name, settings(self.scene, &self.upstream, name, key)?)
            .await
    }

    async fn site_with(&self, name: &str, settings: TestSettings) -> Result<Site> {
        let link = ThinLink::to(self.relay.address("relay")?, LINK_SPEED).await?;
        let settings = settings.set("relay.address", link.address().to_string());
        let node = Darner::start(self.scene, name, "up", &settings).await?;
        Ok(Site { node, link })
    }

    fn patches_made(&self) -> usize {
        self.relay.output().matches("made a patch").count()
    }

    async fn stored_layer(&self, node: &Darner, image: &TestImage) -> Result<PathBuf> {
        let blobs = self.scene.path(format!("data-{}/store/blobs", node.name()));
        let digest = image.largest()?.digest;
        wait::until("the layer to be stored", async || {
            let mut files = file_commands::files_below(&blobs).ok()?.into_iter();
            Some(blobs.join(files.find(|(_, found)| *found == digest)?.0))
        })
        .await
    }

    /// The response to a request for the new layer by a node that has the relay's key, and proves
    /// these keys of blobs.
    async fn ask(&self, kind: &Value, keys: &[&BlobKey]) -> Result<String> {
        let own = RelayKeys::follow(
            &self.scene.path("relay.key"),
            "x".parse()?,
            &ProcessShutdown::default(),
        );
        let tcp = TcpStream::connect(self.relay.address("relay")?).await?;
        let (mut stream, session) = own.connect(tcp).await?;
        let body = json!({
            "repository": format!("{NAME}/{}", self.new.repository),
            "digest": self.new.largest()?.digest,
            "proofs": keys.iter().map(|key| key.site_proof(&session)).collect::<Vec<_>>(),
            "kind": kind,
        });
        let (head, body) = (
            "POST /relay/v1 HTTP/1.1\r\nhost: x\r\nconnection: close",
            body.to_string(),
        );
        let request = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).await?;
        stream.flush().await?;
        let mut response = Vec::new();
        // The relay may close the connection without TLS's last word.
        let _ = stream.read_to_end(&mut response).await;
        Ok(String::from_utf8_lossy(&response).into_owned())
    }
}

fn settings(scene: &Scene, upstream: &TestUpstream, name: &str, key: &str) -> Result<TestSettings> {
    let (data, file) = (
        scene.make_directory(format!("data-{name}"))?,
        scene.path(format!("{name}.key")),
    );
    fs::write(&file, key)?;
    Ok(up_settings(scene, upstream)?
        .set("data_dir", data.display().to_string())
        .set("node.id", name)
        .set("relay.key_file", file.display().to_string()))
}

impl Site {
    /// The bytes that a pull puts on the link, over those of the image.
    async fn share_of(&self, image: &TestImage) -> Result<f64> {
        let before = self.link.carried();
        let client = TestClient::new(&self.node, NAME)?.with_credentials("robot", "secret");
        client.pull(image).await?;
        Ok((self.link.carried() - before) as f64 / image.bytes() as f64)
    }
}

#[test]
fn a_node_without_room_reads_through_the_relay() {
    for is_private in [false, true] {
        scene::run(&format!("relay_no_room_{is_private}"), async |scene| {
            let rig = RelayScene::start(scene).await?;
            if is_private {
                rig.require_login();
            }
            let small = settings(scene, &rig.upstream, "site", KEY)?.set("store.capacity", "1 MiB");
            let site = rig.site_with("site", small).await?;
            let share = site.share_of(&rig.old).await?;
            ensure!(share > 0.95 && share < 1.3, "{share}");
            ensure!(site.node.output().contains("passing content through"));
            // Checks of access read samples.
            let sent = rig.upstream.request_log().blob_bytes(&rig.old);
            ensure!(sent < rig.old.bytes() + (64 << 10), "{sent}");
            Ok(())
        });
    }
}

#[test]
#[ignore = "./test extended: needs root and a container runtime"]
fn containerd_gets_a_new_release_by_a_patch_and_the_records_say_so() {
    scene::run("relay_patch", async |scene| {
        let rig = RelayScene::start(scene).await?;
        let site = rig.site("site", KEY).await?;
        let containerd =
            Containerd::start(scene, "containerd", &site.node.url("registry")?).await?;
        containerd.pull(&rig.old.reference(NAME)).await?;
        rig.stored_layer(&site.node, &rig.old).await?;
        let before = site.link.carried();
        containerd.pull(&rig.new.reference(NAME)).await?;
        containerd.check_blobs(&rig.new.blobs)?;
        let (carried, size) = (site.link.carried() - before, rig.new.bytes());
        ensure!(carried < size / 10, "{carried} of {size}");

        operator::set_up(scene, &site.node)?;
        let is_saved = |bytes: &Value| bytes.as_u64() > Some(size * 9 / 10);
        wait::until("the saving", async || {
            let (savings, pulls) = (
                run_json(scene, &["savings"]).ok()?,
                run_json(scene, &["pulls"]).ok()?,
            );
            let pull = pulls.get("items").unwrap_or(&pulls).get(0)?;
            let is_named = savings["summary"].as_str()?.contains("patches saved");
            (is_named
                && is_saved(&savings["total"]["patched_bytes"])
                && is_saved(&pull["bytes"]["patch"]))
            .then_some(())
        })
        .await?;

        let share = site.share_of(&rig.unrelated).await?;
        ensure!(share > 1.0 && share < 1.3, "{share}");
        [&rig.old, &rig.new, &rig.unrelated]
            .into_iter()
            .try_for_each(|it| rig.upstream.check_read_once(it))
    });
}

#[test]
fn a_private_layer_leaves_the_registry_once_and_only_for_sites_that_prove_access() {
    scene::run("relay_private", async |scene| {
        let rig = RelayScene::start(scene).await?;
        rig.require_login();
        let sites = [
            rig.site("one", KEY).await?,
            rig.site("two", KEY).await?,
            rig.site("three", KEY).await?,
        ];
        futures_util::future::try_join_all(sites.iter().map(|it| it.share_of(&rig.old))).await?;
        for site in &sites {
            let share = site.share_of(&rig.new).await?;
            ensure!(share < 0.1, "{share}");
        }
        ensure!(rig.patches_made() == 1);
        // The samples of four nodes are a fiftieth of so small a layer.
        let copies = [&rig.old, &rig.new].map(|it| rig.upstream.request_log().ratio(it));
        ensure!(copies.iter().all(|it| *it < 1.05), "{copies:?}");
        let path = rig.new.blob_path(rig.new.largest()?);
        let stranger = TestClient::new(&sites[0].node, NAME)?.get(&path).await?;
        ensure!(stranger.status == 401, "{}", stranger.describe());

        let registry =
            TestClient::at(&rig.upstream.url(), NAME)?.with_credentials("robot", "secret");
        let key_of = async |image: &TestImage| {
            let layer = image.largest()?;
            let sample = registry
                .range(
                    &image.blob_path(layer),
                    &format!("{}-", layer.size - SAMPLE),
                )
                .await?;
            anyhow::Ok(BlobKey::derive(&layer.digest, layer.size, &sample.body))
        };
        let (old, new) = (&key_of(&rig.old).await?, &key_of(&rig.new).await?);
        let (base, range) = (rig.old.largest()?.digest, json!({"start": 0, "end": 100}));
        let blob = json!({"blob": {"range": range}});
        let segments = json!({"segments": {"bases": [base], "format": 1, "range": range}});
        for (kind, keys, expected) in [
            (&blob, &[][..], "404 Not Found"),
            (&blob, &[old], "404 Not Found"),
            (&blob, &[new], "200 OK"),
            (&segments, &[old], "404 Not Found"),
            (&segments, &[new], "never"),
            (&segments, &[old, new], "darner-bases: [0]"),
        ] {
            let response = rig.ask(kind, keys).await?;
            ensure!(response.contains(expected), "{kind}, {keys:?}: {response}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: slow"]
fn a_transfer_goes_on_after_a_cut_and_a_restart() {
    scene::run("relay_resumes", async |scene| {
        // A restart keeps no part of a layer below 4 MiB.
        let rig = RelayScene::with_layers(scene, 11).await?;
        let mut site = rig.site("site", KEY).await?;
        let (client, size) = (TestClient::new(&site.node, NAME)?, rig.old.bytes());
        let interrupt = async {
            wait::until_true("half of the layer", || site.link.carried() > size / 2).await?;
            site.node.kill()
        };
        let (pulled, killed) = tokio::join!(client.pull(&rig.old), interrupt);
        ensure!(pulled.is_err() && killed.is_ok());
        site.node.restart().await?;
        let share = site.share_of(&rig.old).await?;
        ensure!(share < 0.9, "{share}");

        let before = site.link.carried();
        let cut = async {
            wait::until_true("half of the layer", || {
                site.link.carried() > before + size / 2
            })
            .await?;
            site.link.cut();
            Ok(())
        };
        let (share, ()) = tokio::try_join!(site.share_of(&rig.unrelated), cut)?;
        let from_registry = site
            .node
            .metrics()
            .await?
            .sum("darner_upstream_bytes_total", "");
        // The manifests.
        let from_registry = from_registry / size as f64;
        ensure!(
            from_registry < 0.01 && share < 1.3,
            "{share}, {from_registry}"
        );
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: slow"]
fn a_site_gets_the_right_layer_whatever_is_wrong_with_its_relay_or_its_base() {
    scene::run("relay_faults", async |scene| {
        let mut rig = RelayScene::start(scene).await?;
        let (mut site, mut stranger) = (
            rig.site("site", KEY).await?,
            rig.site("stranger", &KEY.replace('0', "1")).await?,
        );
        ensure!(stranger.share_of(&rig.old).await? < 0.01);
        let (status, page) = stranger.node.admin("/readyz").await?;
        ensure!(status == 200 && page.contains("[relay] key_file"), "{page}");
        stranger.node.stop().await?;

        site.share_of(&rig.old).await?;
        damage::flip_bit(&rig.stored_layer(&site.node, &rig.old).await?)?;
        site.share_of(&rig.new).await?;
        ensure!(site.node.output().contains("a patch cannot be used"));

        TestClient::new(&rig.relay, NAME)?
            .pull(&rig.unrelated)
            .await?;
        let layer = rig.stored_layer(&rig.relay, &rig.unrelated).await?;
        rig.relay.stop().await?;
        damage::flip_bit(&layer)?;
        rig.relay.restart().await?;
        site.link.lead_to(rig.relay.address("relay")?);
        // Runtimes try again after a cut response.
        if let Err(error) = site.share_of(&rig.unrelated).await {
            ensure!(!format!("{error:#}").contains(darner_e2e::clients::http::WRONG_BYTES));
            site.share_of(&rig.unrelated).await?;
        }

        rig.relay.kill()?;
        site.node.stop().await?;
        fs::remove_dir_all(scene.path("data-site/store"))?;
        site.node.restart().await?;
        ensure!(site.share_of(&rig.new).await? == 0.0);
        let failures = async || {
            anyhow::Ok(
                site.node
                    .metrics()
                    .await?
                    .sum("darner_relay_failures_total", ""),
            )
        };
        let before = failures().await?;
        site.share_of(&rig.old).await?;
        ensure!(
            before > 0.0 && failures().await? == before,
            "a later pull has tried the relay again"
        );
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: slow"]
fn the_nodes_of_a_site_share_old_layers_and_the_wait_for_a_failed_relay() {
    for is_private in [false, true] {
        scene::run(&format!("relay_peers_{is_private}"), async |scene| {
            let mut rig = RelayScene::start(scene).await?;
            if is_private {
                rig.require_login();
            }
            let servers = TestCluster::start(scene, &rig.upstream, cluster::seeds(0)).await?;
            let mut nodes = Vec::new();
            for name in ["one", "two"] {
                let link = ThinLink::to(rig.relay.address("relay")?, 100 * LINK_SPEED).await?;
                let settings = cluster::mirror_settings(scene, &rig.upstream, name)?
                    .set(
                        "relay.key_file",
                        scene.path("relay.key").display().to_string(),
                    )
                    .set("relay.address", link.address().to_string());
                let node =
                    cluster::join_with(scene, &servers.manager, settings, "mirror", name).await?;
                nodes.push(Site { node, link });
                cluster::wait_for_nodes(&servers.scheduler, nodes.len()).await?;
                nodes[0].share_of(&rig.old).await?;
            }
            let before = nodes[0].link.carried();
            let share = nodes[1].share_of(&rig.new).await?;
            ensure!(
                share > 0.0 && share < 0.1 && nodes[0].link.carried() - before < 10_000,
                "{share}"
            );
            // Nothing but samples came from the registry, or twice.
            let copies = [&rig.old, &rig.new].map(|it| rig.upstream.request_log().ratio(it));
            ensure!(copies.iter().all(|it| *it < 1.05), "{copies:?}");
            if is_private {
                return Ok(());
            }

            // Only the first node waits for a relay that is down.
            rig.relay.kill()?;
            for (site, blob) in nodes.iter().zip(&rig.unrelated.blobs) {
                let got = TestClient::new(&site.node, NAME)?
                    .get(&rig.unrelated.blob_path(blob))
                    .await?;
                ensure!(got.status == 200, "{}", got.describe());
            }
            let failures = nodes[1]
                .node
                .metrics()
                .await?
                .sum("darner_relay_failures_total", "");
            ensure!((1.0..3.0).contains(&failures), "{failures}");
            Ok(())
        });
    }
}

#[test]
fn the_relay_lists_a_site_under_the_name_of_its_key_and_shuts_it_out_without_a_restart() {
    scene::run("relay_keys", async |scene| {
        let rig = RelayScene::start(scene).await?;
        let own = KEY.replace('0', "1");
        let changes = || rig.relay.output().matches("keys have changed").count();
        let write_keys = async |text: String| {
            let before = changes();
            fs::write(scene.path("new.key"), text)?;
            fs::rename(scene.path("new.key"), scene.path("relay.key"))?;
            wait::until_true("the new keys", || changes() > before).await
        };
        write_keys(format!("{KEY}\n{own} ship\n")).await?;
        let site = rig.site("site", &own).await?;
        site.share_of(&rig.old).await?;
        site.share_of(&rig.new).await?;
        operator::set_up(scene, &rig.relay)?;
        wait::until("the site's saving", async || {
            let sites = run_json(scene, &["nodes", "--sites"]).ok()?;
            let listed = sites.get("items").unwrap_or(&sites).get(0)?;
            (listed["name"] == "ship" && listed["saved_bytes"].as_u64()? > rig.new.bytes() * 9 / 10)
                .then_some(())
        })
        .await?;

        write_keys(KEY.to_owned()).await?;
        ensure!(site.share_of(&rig.unrelated).await? < 0.05);
        ensure!(
            site.node
                .admin("/readyz")
                .await?
                .1
                .contains("lacks this site's key")
        );
        Ok(())
    });
}
