//! A hostile member that knows the names, digests and tasks of a private image, but has no access
//! at the registry.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::peers::blob_key::{BlobKey, SAMPLE};
use darner_e2e::peers::test_member::{Port, TestMember};
use darner_e2e::registry::upstream::{NAME, TestUpstream, TestUpstreamAuth};
use darner_e2e::scene::{self, Scene};
use darner_e2e::{machine, wait};
use darner_proto::geometry::Geometry;
use darner_proto::id::Role;
use darner_proto::peer::{Availability, KEY_PROOF, PATH_PREFIX, PRIVATE_PREFIX};
use darner_proto::piece_map::PieceSigner;
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::{Join, NodeMessage, SchedulerMessage};
use darner_proto::wire;
use http::{HeaderMap, Request, Response};
use parking_lot::Mutex;
use prost::Message as _;

const TOKEN: &str = "token-of-alice";

struct PrivateLayerScene {
    upstream: TestUpstream,
    cluster: TestCluster,
    hostile: TestMember,
    /// The key of the largest layer of `middle`.
    key: BlobKey,
    /// The same, from a guessed sample.
    guessed: BlobKey,
}

impl PrivateLayerScene {
    async fn start(scene: &Scene) -> Result<Self> {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(1)).await?;
        let image = &upstream.images.small;
        let layer = image.largest()?;
        let (path, offset) = (image.blob_path(layer), layer.size - SAMPLE);
        let registry = TestClient::at(&upstream.url(), NAME)?;
        let sample = registry.range(&path, &format!("{offset}-")).await?.body;
        let derive = |sample| BlobKey::derive(&layer.digest, layer.size, sample);
        let (key, guessed) = (derive(&sample), derive(&[0; SAMPLE as usize]));
        upstream.guard(TestUpstreamAuth::Tokens(vec![(
            image.repository.clone(),
            TOKEN.to_owned(),
        )]));
        Ok(Self {
            hostile: TestMember::join(scene, &cluster.manager, Role::Mirror, "hostile").await?,
            upstream,
            cluster,
            key,
            guessed,
        })
    }

    async fn pull(&self) -> Result<()> {
        let image = &self.upstream.images.small;
        let client = self.cluster.clients()?[0].with_token(TOKEN);
        let pulled = client.blob(image, image.largest()?).await?;
        ensure!(pulled.cuts == 0, "{pulled:?}");
        Ok(())
    }
}

#[test]
fn a_member_gets_no_piece_without_proving_the_key_in_its_own_session() {
    scene::run("private_member_child", async |scene| {
        let rig = PrivateLayerScene::start(scene).await?;
        rig.pull().await?;
        let image = &rig.upstream.images.small;
        let (layer, task) = (image.largest()?, rig.key.task());
        let ask = async |port: &Port, path: &str, key: Option<&BlobKey>, mut headers: HeaderMap| {
            let response = rig.hostile.send_in_session(port, |session| {
                if let Some(key) = key {
                    headers.insert(KEY_PROOF, key.child_proof(session).try_into()?);
                }
                let mut request = Request::get(path)
                    .header("host", "node")
                    .body(Bytes::new())?;
                request.headers_mut().extend(headers.clone());
                Ok(request)
            });
            response.await.map(|response| (response, headers))
        };
        let holder = Port::of(&rig.cluster.mirrors[0], "pieces")?;
        let first_piece = format!("{PRIVATE_PREFIX}/tasks/{task}/pieces?want=0-0");
        let (sent, recorded) = ask(&holder, &first_piece, Some(&rig.key), HeaderMap::new()).await?;
        ensure!(
            sent.status() == 200 && !sent.body().is_empty(),
            "{}",
            sent.status()
        );
        ensure!(sent.headers().contains_key(KEY_PROOF));

        let (digest, size, name) = (layer.digest, layer.size, &image.repository);
        let named =
            format!("availability?size={size}&registry={NAME}&repository={name}&digest={digest}");
        for port in [holder, Port::of(&rig.cluster.seeds[0], "pieces")?] {
            for prefix in [PATH_PREFIX, PRIVATE_PREFIX] {
                for id in [digest, task, rig.guessed.task()] {
                    for what in ["pieces?want=0-0", &named] {
                        let path = format!("{prefix}/tasks/{id}/{what}");
                        let none = HeaderMap::new;
                        for (key, headers) in [
                            (None, none()),
                            (Some(&rig.guessed), none()),
                            (None, recorded.clone()),
                        ] {
                            let (refused, _) = ask(&port, &path, key, headers).await?;
                            let says_nothing = refused.body().is_empty()
                                && !refused.headers().contains_key(KEY_PROOF);
                            ensure!(
                                refused.status() == 404 && says_nothing,
                                "{path}: {refused:?}"
                            );
                        }
                    }
                }
            }
        }
        Ok(())
    });
}

#[test]
fn a_member_that_takes_the_lease_learns_no_name_and_its_hashes_do_not_count() {
    scene::run("private_member_parent", async |scene| {
        let rig = PrivateLayerScene::start(scene).await?;
        let image = &rig.upstream.images.small;
        let (layer, task) = (image.largest()?, rig.key.task());
        let pieces = Geometry::of(layer.size).pieces();
        let signer = PieceSigner::from_pkcs8("hostile".parse()?, &PieceSigner::generate()?)?;
        let frame = wire::Availability::from(&Availability {
            size: layer.size,
            available: vec![0..pieces],
            runs: vec![signer.sign(&layer.digest, layer.size, 0, vec![[7; 32]; pieces as usize])],
            states: Vec::new(),
            complete: true,
            received_bytes: layer.size,
            reader: Default::default(),
            position: None,
        });
        let length = u32::try_from(frame.encoded_len())?.to_be_bytes();
        let frame = Bytes::from([&length[..], &frame.encode_to_vec()].concat());
        let listener = machine::listener().await?;
        let address = listener.local_addr()?;
        let seen = Arc::new(Mutex::new(Vec::new()));
        let requests = seen.clone();
        rig.hostile.serve(listener, move |request| {
            requests
                .lock()
                .push(format!("{} {:?}", request.uri, request.headers));
            // It sends the child's own proof back.
            let mut response = Response::new(frame.clone());
            if let Some(proof) = request.headers.get(KEY_PROOF) {
                response.headers_mut().insert(KEY_PROOF, proof.clone());
            }
            response
        });
        let scheduler = Port::of(&rig.cluster.scheduler, "scheduler")?;
        let mut session = rig.hostile.open_session_at(&scheduler, address).await?;
        let (keys, listed) = (Vec::new(), true);
        session
            .send(NodeMessage::Inventory { keys, listed })
            .await?;
        let join = Join {
            task,
            size: layer.size,
            repositories: Vec::new(),
            held: PieceSet::empty(pieces),
            lease: None,
            window: None,
        };
        session.send(NodeMessage::Join(join)).await?;
        while !matches!(session.receive().await?, SchedulerMessage::Lease(_)) {}

        rig.pull().await?;
        let seen = seen.lock().join("\n");
        ensure!(seen.contains(KEY_PROOF), "it was no parent: {seen}");
        for secret in ["/pieces", &layer.digest.hex(), &image.repository, TOKEN] {
            ensure!(!seen.contains(secret), "{secret} is in {seen}");
        }
        // The scheduler knows the holder by the task, and not by the digest.
        let mut holders = async |key| {
            session
                .send(NodeMessage::Find {
                    request: 1,
                    key,
                    wanted: darner_proto::scheduler::WantedNodes::Holders,
                })
                .await
                .ok()?;
            loop {
                if let SchedulerMessage::Found { holders, .. } = session.receive().await.ok()? {
                    return Some(holders.len());
                }
            }
        };
        wait::until("the holder", async || {
            holders(task).await.filter(|count| *count == 1)
        })
        .await?;
        ensure!(holders(layer.digest).await.context("no answer")? == 0);
        Ok(())
    });
}
