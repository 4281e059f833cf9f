//! Each kind of block against each way to ask a node for content.

use darner_e2e::cluster::{join_with, mirror_settings};
use darner_e2e::darner::Darner;
use darner_e2e::data::damage::flip_bit;
use darner_e2e::data::image::TestImage;
use darner_e2e::origins::hub::{self, GATED};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{ResolveMode, ResolveRequest, ResolveTarget};
use darner_proto::wire;
use prost::Message as _;
use reqwest::{Method, Proxy, Url, redirect};

use super::*;

/// The methods, ranges and conditions with which clients read.
const READS: [(Method, &[(&str, &str)]); 8] = [
    (Method::GET, &[]),
    (Method::HEAD, &[]),
    (Method::GET, &[("range", "bytes=0-0")]),
    (Method::GET, &[("range", "bytes=0-0,2-3")]),
    (Method::HEAD, &[("range", "bytes=1-")]),
    (Method::GET, &[("range", "bytes=1-"), ("if-range", "\"x\"")]),
    (Method::GET, &[("if-none-match", "*")]),
    (Method::HEAD, &[("if-none-match", "*")]),
];

#[derive(Debug, Clone)]
enum Door {
    /// A path at the listener for clients, read in all ways.
    Client(String),
    /// The same with the hub's token.
    WithToken(String),
    /// The same for a path that takes only `GET`.
    List(String),
    /// `/file` with this URL, and perhaps a digest.
    File(String, Option<Digest>),
    Proxy(String),
    Put(Bytes),
    /// Another node's request.
    Peer(Method, String, Bytes),
}

struct Doors {
    node: Darner,
    member: TestMember,
    direct: reqwest::Client,
    proxied: reqwest::Client,
}

impl Doors {
    /// The status of each request that the door takes.
    async fn statuses(&self, door: &Door) -> Result<Vec<u16>> {
        let base = self.node.url("registry")?;
        let at = |method, path: &str| self.direct.request(method, format!("{base}{path}"));
        let mut requests = Vec::new();
        for (method, headers) in READS {
            let request = match door {
                Door::Client(path) => at(method, path),
                Door::WithToken(path) => at(method, path).bearer_auth(hub::TOKEN),
                Door::List(path) if requests.is_empty() => at(method, path),
                Door::List(_) => break,
                Door::File(url, None) => at(method, "/file").header("darner-url", url),
                Door::File(url, Some(digest)) => at(method, "/file")
                    .header("darner-url", url)
                    .header("darner-digest", digest.to_string()),
                Door::Proxy(url) => self.proxied.request(method, url),
                Door::Put(bytes) => {
                    let put = at(Method::PUT, &format!("/file/{}", Digest::sha256(bytes)));
                    return Ok(vec![put.body(bytes.clone()).send().await?.status().into()]);
                }
                Door::Peer(method, path, body) => {
                    let request = Request::builder().method(method).uri(format!("/v1/{path}"));
                    let request = request.header("host", "node").body(body.clone())?;
                    let port = Port::of(&self.node, "pieces")?;
                    return Ok(vec![self.member.send_request(&port, request).await?.0]);
                }
            };
            let request = request.header("accept", darner_e2e::clients::http::ACCEPT);
            let with =
                |request: reqwest::RequestBuilder, &(name, value)| request.header(name, value);
            requests.push(headers.iter().fold(request, with));
        }
        let mut statuses = Vec::new();
        for request in requests {
            let response = request.send().await?;
            statuses.push(response.status().into());
            response.bytes().await?;
        }
        Ok(statuses)
    }

    /// Checks that the doors are open, and that each answers its status while `what` is blocked.
    async fn check(&self, scene: &Scene, what: &str, doors: &[(Door, u16)]) -> Result<()> {
        let until_first = async |is_open: bool| {
            wait::until(&format!("the rule for {what}"), async || {
                let statuses = self.statuses(&doors[0].0).await.ok()?;
                ((statuses[0] < 400) == is_open).then_some(())
            })
            .await
        };
        for (door, _) in doors {
            let statuses = self.statuses(door).await?;
            let is_open = statuses.iter().all(|status| *status < 400);
            ensure!(is_open, "before {what}: {door:?} answers {statuses:?}");
        }
        block(scene, what)?;
        until_first(false).await?;
        let mut passed = Vec::new();
        for (door, refusal) in doors {
            let statuses = self.statuses(door).await?;
            if statuses.iter().any(|status| status != refusal) {
                passed.push(format!("{door:?} answers {statuses:?}"));
            }
        }
        ensure!(passed.is_empty(), "{what}:\n{}", passed.join("\n"));
        unblock(scene, what)?;
        until_first(true).await
    }
}

/// A cluster whose only node is a seed of both upstreams.
async fn start(
    scene: &Scene,
    upstream: &TestUpstream,
    hub: &ModelHub,
) -> Result<(TestCluster, Doors)> {
    let mut cluster = TestCluster::start(scene, upstream, seeds(0)).await?;
    let client = || reqwest::Client::builder().redirect(redirect::Policy::none());
    let weights = format!("{}/{MODEL}/resolve/main/{WEIGHTS}", hub.url());
    let redirect = client().no_proxy().build()?.head(weights).send().await?;
    let storage = Url::parse(redirect.headers()["location"].to_str()?)?;
    let settings = hub.add_as_upstream(mirror_settings(scene, upstream, "node")?);
    let settings = settings.route(storage.authority());
    let settings = settings.set("proxy.listen", "127.0.0.1:0");
    let settings = settings.set("store.scrub_every", "1s");
    let node = join_with(scene, &cluster.manager, settings, "seed", "node").await?;
    cluster.seeds.push(node);
    let mut cluster = log_in_and_wait_for_nodes(scene, cluster).await?;
    let node = cluster.seeds.remove(0);
    let doors = Doors {
        member: TestMember::join(scene, &cluster.manager, Role::Mirror, "member").await?,
        direct: client().no_proxy().build()?,
        proxied: client().proxy(Proxy::http(node.url("proxy")?)?).build()?,
        node,
    };
    Ok((cluster, doors))
}

fn look_up(image: &TestImage, target: ResolveTarget) -> Result<(Door, u16)> {
    let request = ResolveRequest {
        repository: Repository {
            registry: NAME.parse()?,
            name: image.repository.parse()?,
        },
        target,
        mode: ResolveMode::Owner,
        backoff: Default::default(),
        attempts: None,
    };
    let body = wire::ResolveRequest::from(&request).encode_to_vec();
    Ok((
        Door::Peer(Method::POST, "resolve".to_owned(), body.into()),
        404,
    ))
}

#[test]
fn blocks_of_images_and_files_hold_at_every_door() {
    scene::run("blocks_doors_images", async |scene| {
        let (upstream, hub) = (TestUpstream::start(scene).await?, ModelHub::start()?);
        let (_cluster, doors) = start(scene, &upstream, &hub).await?;
        let (image, client) = (&upstream.images.tiny, TestClient::new(&doors.node, NAME)?);
        client.pull(image).await?;
        let layer = image.largest()?;
        let layer_bytes = client.get(&image.blob_path(layer)).await?.body;
        let by_name = |rest: String, refusal: u16| {
            let path = format!("/v2/{}/{rest}", image.repository);
            let url = format!("{}{path}", upstream.url());
            vec![
                (Door::Client(path), refusal),
                (Door::Proxy(url.clone()), refusal),
                (Door::File(url, None), 403),
            ]
        };
        let by_digest = |digest: Digest, size: u64| {
            let peer = |method, rest: &str| {
                (
                    Door::Peer(method, format!("tasks/{digest}/{rest}"), Bytes::new()),
                    404,
                )
            };
            vec![
                (Door::Client(format!("/file/{digest}")), 403),
                (
                    Door::File(format!("{}/v2/", upstream.url()), Some(digest)),
                    403,
                ),
                (Door::List(format!("/holders/{digest}")), 403),
                peer(Method::GET, "pieces?want=0-0"),
                peer(Method::GET, "availability"),
                peer(Method::POST, &format!("hold?size={size}")),
            ]
        };
        let tag = by_name(format!("manifests/{}", image.tag), 403);
        let mut manifest = by_name(format!("manifests/{}", image.digest), 403);
        let reference = Reference::Digest(image.digest);
        manifest.push(look_up(image, ResolveTarget::Manifest(reference))?);
        let mut blob = by_name(format!("blobs/{}", layer.digest), 404);
        blob.push(look_up(image, ResolveTarget::Blob(layer.digest))?);
        let tags = Door::Client(format!("/v2/{}/tags/list", image.repository));
        let file = Bytes::from_static(b"a file that is no part of an image");
        let put = |bytes: &Bytes| vec![(Door::Put(bytes.clone()), 403)];
        let manifest_size = image.own_manifest()?.size;
        for (what, closed) in [
            (
                layer.digest.to_string(),
                [
                    blob.clone(),
                    by_digest(layer.digest, layer.size),
                    put(&layer_bytes),
                ]
                .concat(),
            ),
            (
                image.digest.to_string(),
                [
                    tag.clone(),
                    manifest.clone(),
                    by_digest(image.digest, manifest_size),
                ]
                .concat(),
            ),
            (image.reference(NAME), tag.clone()),
            (
                format!("{NAME}/{}", image.repository),
                [tag, manifest, blob, vec![(tags, 403)]].concat(),
            ),
            (
                Digest::sha256(&file).to_string(),
                [
                    put(&file),
                    by_digest(Digest::sha256(&file), file.len() as u64),
                ]
                .concat(),
            ),
        ] {
            doors.check(scene, &what, &closed).await?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: slow"]
fn blocks_of_models_hold_at_every_door() {
    scene::run("blocks_doors_models", async |scene| {
        let (upstream, hub) = (TestUpstream::start(scene).await?, ModelHub::start()?);
        let (_cluster, doors) = start(scene, &upstream, &hub).await?;
        let by_name = |path: String| {
            let url = format!("{}/{path}", hub.url());
            vec![
                (Door::Client(format!("{PATH}/{path}")), 403),
                (Door::Proxy(url.clone()), 403),
                (Door::File(url, None), 403),
            ]
        };
        let name = "onnx/model.onnx";
        let file = [
            by_name(format!("{MODEL}/resolve/main/{name}")),
            by_name(format!("{MODEL}/resolve/{COMMIT}/{name}")),
            by_name(format!("api/resolve-cache/models/{MODEL}/{COMMIT}/{name}")),
        ];
        let file = file.concat();
        let gated = Door::WithToken(format!("{PATH}/{GATED}/resolve/main/{name}"));
        let empty = Door::Client(format!("{PATH}/{MODEL}/resolve/main/empty.txt"));
        let list = |call: &str| (Door::List(format!("{PATH}/api/models/{MODEL}/{call}")), 403);
        let lists = ["revision/main", "tree/main", "refs", "xet-read-token/main"].map(list);
        for (what, others) in [
            (hub.key(name)?.to_string(), vec![(gated, 403)]),
            (
                format!("hf://{MODEL}@{COMMIT}"),
                vec![(empty.clone(), 403), list("tree/main")],
            ),
            (
                format!("hf://{MODEL}"),
                [&lists[..], &[(empty, 403)]].concat(),
            ),
        ] {
            doors
                .check(scene, &what, &[file.clone(), others].concat())
                .await?;
        }
        Ok(())
    });
}

#[test]
fn blocked_content_is_neither_put_nor_preheated_nor_repaired() {
    scene::run("blocks_doors_stores", async |scene| {
        let (upstream, hub) = (TestUpstream::start(scene).await?, ModelHub::start()?);
        let (_cluster, Doors { node, .. }) = start(scene, &upstream, &hub).await?;
        let (image, client) = (&upstream.images.tiny, TestClient::new(&node, NAME)?);
        let stored = |digest: &Digest| {
            scene
                .path("data-node/store/blobs/sha256")
                .join(digest.hex())
        };
        let layer = image.largest()?;
        let blocks = [
            layer.digest.to_string(),
            format!("{NAME}/{}", image.repository),
        ];
        for (what, count) in blocks.iter().zip(1..) {
            client.pull(image).await?;
            wait::until_true("the layer to be stored", || stored(&layer.digest).exists()).await?;
            block(scene, what)?;
            until_status(&client, &image.blob_path(layer), 404).await?;
            flip_bit(&stored(&layer.digest))?;
            let skipped = || node.output().matches("again: the rules block it").count() == count;
            wait::until_true("the repair to be skipped", skipped).await?;
            until_preheat_is_refused(scene, &image.reference(NAME)).await?;
            ensure!(!stored(&layer.digest).exists(), "{what}");
            unblock(scene, what)?;
            until_status(&client, &image.blob_path(layer), 200).await?;
        }

        let (weights, file) = (hub.key(WEIGHTS)?, scene.path("weights"));
        std::fs::write(&file, hub.content(WEIGHTS)?)?;
        block(scene, &weights.to_string())?;
        until_preheat_is_refused(scene, &format!("hf://{MODEL}")).await?;
        let put = file_commands::put(&node, &file, &[]).await?;
        let said = String::from_utf8_lossy(&put.stderr);
        ensure!(
            put.status.code() == Some(5) && said.contains("block this content"),
            "{put:?}"
        );
        ensure!(!stored(&weights).exists() && hub.sent(WEIGHTS) == 0);
        Ok(())
    });
}
