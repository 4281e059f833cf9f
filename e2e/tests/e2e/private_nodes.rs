//! Private content between nodes: it is read from upstream once, and a seed serves it to a node only after checking the
//! credentials of that node's client.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use darner_e2e::client::{SOURCE, TestClient};
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::image::TestImage;
use darner_e2e::scene::{self, Scene};
use darner_e2e::test_member::{Port, TestMember};
use darner_e2e::upstream::{NAME, TestUpstream, TestUpstreamAuth};
use darner_e2e::wait;
use darner_proto::digest::Digest;
use darner_proto::id::Role;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{
    PRIVATE_PREFIX, PrivateReply, PrivateRequest, ResolveMode, ResolveReply, ResolveRequest,
    ResolveTarget, TICKET,
};
use darner_proto::wire;
use futures_util::future::try_join_all;
use http::{Method, Request};
use prost::Message as _;

const ALICE: &str = "canary-of-alice-5ecre7";
const BOB: &str = "canary-of-bob-5ecre7";

fn tokens(image: &TestImage, other_image: &TestImage) -> TestUpstreamAuth {
    let entry = |image: &TestImage, token: &str| (image.repository.clone(), token.to_owned());
    TestUpstreamAuth::Tokens(vec![entry(image, ALICE), entry(other_image, BOB)])
}

/// Neither a log nor a file of any process holds a credential.
fn check_secrecy(scene: &Scene, cluster: &TestCluster) -> Result<()> {
    for process in cluster.seeds.iter().chain(&cluster.mirrors) {
        for secret in [ALICE, BOB] {
            ensure!(!process.output().contains(secret), "{}", process.name());
        }
    }
    scene.check_no_secrets_in("", &[ALICE, BOB])
}

#[test]
fn a_private_image_is_read_from_upstream_once_for_all_authorised_clients() {
    scene::run_healthy("private_once", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(2).mirrors(3)).await?;
        let (image, other_image) = (&upstream.images.middle, &upstream.images.tiny);
        upstream.guard(tokens(image, other_image));
        let clients: Vec<_> = cluster
            .clients()?
            .iter()
            .map(|client| client.with_token(ALICE))
            .collect();
        try_join_all(clients.iter().map(|client| client.pull(image))).await?;
        upstream.check_read_once(image)?;
        for client in &clients {
            let blob = image.blob_path(&image.blobs[0]);
            wait::until("the node to cache the blob", async || {
                let cached = client.get(&blob).await.ok()?;
                (cached.header(SOURCE).ok()? == "store").then_some(())
            })
            .await?;
            // Neither another tenant's token nor an invalid one gives access.
            let path = format!("{}/manifests/{}", image.repository, image.tag);
            for stranger in [client.with_token(BOB), client.with_token("none")] {
                for path in [&path, &blob] {
                    let refused = stranger.get(path).await?;
                    ensure!(refused.status == 401, "{}", refused.describe());
                }
            }
        }
        let tickets = cluster.seeds.iter().map(async |seed| {
            let metrics = seed.metrics().await?;
            Ok::<_, anyhow::Error>(metrics.sum("darner_private_tickets_total", ""))
        });
        let tickets: f64 = try_join_all(tickets).await?.iter().sum();
        ensure!(tickets >= 3.0, "{tickets} tickets");
        check_secrecy(scene, &cluster)
    });
}

#[test]
fn with_no_seed_left_each_node_reads_for_itself() {
    scene::run("private_seedless", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(1)).await?;
        let (image, other_image) = (&upstream.images.middle, &upstream.images.tiny);
        upstream.guard(tokens(image, other_image));
        cluster.seeds[0].kill()?;
        let client = TestClient::new(&cluster.mirrors[0], NAME)?.with_token(ALICE);
        client.pull(image).await.map(drop)
    });
}

struct SeedClient<'a> {
    guest: &'a TestMember,
    port: &'a Port,
}

impl SeedClient<'_> {
    /// Sends credentials to the seed, and returns its reply.
    async fn prove(
        &self,
        image: &TestImage,
        target: ResolveTarget,
        credentials: &str,
    ) -> Result<PrivateReply> {
        let request = PrivateRequest {
            request: ResolveRequest {
                repository: Repository {
                    registry: NAME.parse()?,
                    name: image.repository.parse()?,
                },
                target,
                mode: ResolveMode::Owner,
                backoff: Duration::ZERO,
            },
            authorization: credentials.to_owned(),
        };
        let body = wire::PrivateRequest::from(&request).encode_to_vec();
        let request = Request::builder()
            .method(Method::POST)
            .uri(format!("{PRIVATE_PREFIX}/resolve"))
            .header("host", "seed")
            .body(Bytes::from(body))?;
        let (status, body) = self.guest.send_request(self.port, request).await?;
        ensure!(status == 200, "{status}");
        Ok(wire::PrivateReply::decode(body)?.try_into()?)
    }

    async fn piece(&self, digest: &Digest, ticket: Option<&str>) -> Result<(u16, Bytes)> {
        self.get(digest, "pieces?want=0-0", ticket).await
    }

    async fn get(&self, digest: &Digest, what: &str, ticket: Option<&str>) -> Result<(u16, Bytes)> {
        let mut request = Request::builder()
            .uri(format!("{PRIVATE_PREFIX}/tasks/{digest}/{what}"))
            .header("host", "seed");
        if let Some(ticket) = ticket {
            request = request.header(TICKET, ticket);
        }
        self.guest
            .send_request(self.port, request.body(Bytes::new())?)
            .await
    }
}

fn refused(reply: &PrivateReply) -> bool {
    reply.reply == ResolveReply::NotPublic && reply.ticket.is_none()
}

#[test]
fn a_member_gets_nothing_private_without_a_proof_of_its_own() {
    scene::run("private_nodes_member", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(1)).await?;
        let (image, other_image) = (&upstream.images.middle, &upstream.images.tiny);
        upstream.guard(tokens(image, other_image));
        let (blob, seed) = (image.blobs[0].digest, &cluster.seeds[0]);
        let port = Port::of(seed, "pieces")?;
        let one = TestMember::join(scene, &cluster.manager, Role::Mirror, "one").await?;
        let two = TestMember::join(scene, &cluster.manager, Role::Mirror, "two").await?;
        let one = SeedClient {
            guest: &one,
            port: &port,
        };
        let two = SeedClient {
            guest: &two,
            port: &port,
        };
        let bearer = |token: &str| format!("Bearer {token}");
        // The responses are the same whether or not the content is cached.
        for round in ["cold", "held"] {
            for what in [
                "pieces?want=0-0",
                "availability?size=5&registry=a&repository=b",
            ] {
                for ticket in [None, Some("guessed")] {
                    let response = one.get(&blob, what, ticket).await?;
                    ensure!(
                        response == (403, Bytes::new()),
                        "{round} {what}: {response:?}"
                    );
                }
            }
            let manifest = ResolveTarget::Manifest(Reference::Digest(image.digest));
            for target in [ResolveTarget::Blob(blob), manifest] {
                for credentials in [
                    bearer(BOB),
                    bearer("wrong"),
                    String::new(),
                    "Basic YTpi".to_owned(),
                ] {
                    let reply = one.prove(image, target.clone(), &credentials).await?;
                    let passwordless = !credentials.starts_with("Basic");
                    ensure!(reply.ticket.is_none(), "{round} {credentials}: {reply:?}");
                    ensure!(
                        refused(&reply) == passwordless,
                        "{round} {credentials}: {reply:?}"
                    );
                }
                // The same digest, through a repository that the token can read.
                let reply = one.prove(other_image, target, &bearer(BOB)).await?;
                ensure!(refused(&reply), "{round}: {reply:?}");
            }
            let client = TestClient::new(&cluster.mirrors[0], NAME)?;
            client.with_token(ALICE).pull(image).await?;
        }
        // The public piece endpoint does not serve it either.
        let open = Request::builder()
            .uri(format!("/v1/tasks/{blob}/pieces?want=0-0"))
            .header("host", "seed")
            .body(Bytes::new())?;
        let (status, _) = one.guest.send_request(&port, open).await?;
        ensure!(status == 404, "{status}");
        // A ticket opens the piece only for its holder and its content.
        let reply = one
            .prove(image, ResolveTarget::Blob(blob), &bearer(ALICE))
            .await?;
        let (ticket, _) = reply.ticket.context("no ticket")?;
        let (status, bytes) = one.piece(&blob, Some(&ticket)).await?;
        ensure!(status == 200 && !bytes.is_empty(), "{status}");
        let replayed = two.piece(&blob, Some(&ticket)).await?.0;
        let elsewhere = one.piece(&image.blobs[1].digest, Some(&ticket)).await?.0;
        ensure!(
            (replayed, elsewhere) == (403, 403),
            "{replayed} {elsewhere}"
        );
        check_secrecy(scene, &cluster)
    });
}

#[test]
fn revoked_access_ends_between_nodes_when_the_grant_expires() {
    scene::run("private_revoked", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(0)).await?;
        let image = &upstream.images.middle;
        // A token's expiry shortens the grant.
        let lifetime = Duration::from_secs(6);
        let expiry = SystemTime::now().duration_since(UNIX_EPOCH)? + lifetime;
        let token = format!(
            "e30.{}.x",
            base64url(&format!(r#"{{"exp":{}}}"#, expiry.as_secs()))
        );
        upstream.guard(TestUpstreamAuth::Tokens(vec![(
            image.repository.clone(),
            token.clone(),
        )]));
        let port = Port::of(&cluster.seeds[0], "pieces")?;
        let guest = TestMember::join(scene, &cluster.manager, Role::Mirror, "one").await?;
        let one = SeedClient {
            guest: &guest,
            port: &port,
        };
        let blob = image.blobs[0].digest;
        let credentials = format!("Bearer {token}");
        let reply = one
            .prove(image, ResolveTarget::Blob(blob), &credentials)
            .await?;
        let (ticket, good_for) = reply.ticket.context("no ticket")?;
        ensure!(good_for <= lifetime, "{good_for:?}");
        one.get(&blob, "availability", Some(&ticket)).await?;
        ensure!(one.piece(&blob, Some(&ticket)).await?.0 == 200);
        upstream.guard(TestUpstreamAuth::Tokens(Vec::new()));
        let started = SystemTime::now();
        while one.piece(&blob, Some(&ticket)).await?.0 == 200 {
            ensure!(
                started.elapsed()? < 2 * lifetime,
                "the ticket does not expire"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        ensure!(one.piece(&blob, Some(&ticket)).await?.0 == 403);
        let reply = one
            .prove(image, ResolveTarget::Blob(blob), &credentials)
            .await?;
        ensure!(refused(&reply), "{reply:?}");
        Ok(())
    });
}

/// Unpadded base64url, as used in JWTs.
fn base64url(text: &str) -> String {
    const DIGITS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let mut written = String::new();
    for part in text.as_bytes().chunks(3) {
        let bits = part
            .iter()
            .fold(0u32, |bits, byte| bits << 8 | u32::from(*byte));
        let bits = bits << (8 * (3 - part.len()));
        for index in 0..=part.len() {
            let digit = (bits >> (18 - 6 * index)) & 63;
            written.push(char::from(DIGITS[digit as usize]));
        }
    }
    written
}
