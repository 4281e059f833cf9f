//! SHA-256 states between nodes: right ones replace piece hashes, and false ones never complete a
//! wrong layer.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::peers::test_member::{Port, TestMember};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::{machine, scene, wait};
use darner_proto::geometry::{Geometry, MIN_PIECE_LENGTH};
use darner_proto::hash_states::DigestChain;
use darner_proto::id::Role;
use darner_proto::peer::{CONTENT_SIZE, FIRST_PIECE, PATH_PREFIX, PIECE_COUNT};
use darner_proto::piece_map::{self, PieceSigner};
use darner_proto::scheduler::{NodeMessage, SchedulerMessage, WantedNodes};
use darner_proto::wire;
use http::{Request, Response};
use prost::Message as _;

const PIECE: usize = MIN_PIECE_LENGTH as usize;
/// The byte in which the false layer differs.
const FLIPPED: usize = PIECE + 5;

/// What the only holder of a layer takes from the false layer. Without seeds, its own key is
/// trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FalsePart {
    Hashes,
    States,
    BytesAndTrustedStates,
    BytesAndForgedStates,
}

/// The first piece that the query names.
fn piece_response(layer: &Bytes, query: &str) -> Option<Response<Bytes>> {
    let index: u32 = query
        .strip_prefix("want=")?
        .split('-')
        .next()?
        .parse()
        .ok()?;
    let piece = layer.slice_ref(layer.chunks(PIECE).nth(index as usize)?);
    let response = Response::builder()
        .header(FIRST_PIECE, index)
        .header(PIECE_COUNT, 1);
    response.header(CONTENT_SIZE, layer.len()).body(piece).ok()
}

fn pull_from_holder(false_part: FalsePart, capacity: &str, is_range: bool) {
    let name = format!("states_{false_part:?}_{capacity}_{is_range}");
    scene::run(&name, async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::builder(scene, seeds(0).mirrors(1)).upstream(&upstream);
        let cluster = cluster
            .settings(|_, settings| settings.set("store.capacity", capacity))
            .start()
            .await?;
        let (image, layer) = (&upstream.images.small, upstream.images.small.largest()?);
        let (path, digest, size) = (image.blob_path(layer), layer.digest, layer.size);
        ensure!(size > 1 << 20, "the layer fits into the small store");
        let right = TestClient::at(&upstream.url(), NAME)?
            .get(&path)
            .await?
            .body;
        let mut wrong = right.to_vec();
        wrong[FLIPPED] ^= 1;
        let wrong = Bytes::from(wrong);
        let (of_hashes, of_states, sent) = match false_part {
            FalsePart::Hashes => (&wrong, &right, right.clone()),
            FalsePart::States => (&right, &wrong, right.clone()),
            _ => (&right, &wrong, wrong.clone()),
        };

        let holder = TestMember::join(scene, &cluster.manager, Role::Mirror, "holder").await?;
        let listener = machine::listener().await?;
        let scheduler = Port::of(&cluster.scheduler, "scheduler")?;
        let mut session = holder
            .open_session_at(&scheduler, listener.local_addr()?)
            .await?;
        let forger = PieceSigner::from_pkcs8("holder".parse()?, &PieceSigner::generate()?)?;
        let signer = match false_part {
            FalsePart::BytesAndForgedStates => &forger,
            _ => &session.signer,
        };
        let mut chain = DigestChain::new(&digest, size);
        chain.update(of_states);
        let mut states = chain.into_states();
        states
            .iter_mut()
            .for_each(|run| run.sign(signer, &digest, size));
        let hashes = of_hashes.chunks(PIECE).map(piece_map::hash).collect();
        let frame = wire::Availability {
            size,
            piece_length: MIN_PIECE_LENGTH,
            available: vec![wire::PieceRange {
                first: 0,
                count: Geometry::of(size).pieces(),
            }],
            runs: vec![(&session.signer.sign(&digest, size, 0, hashes)).into()],
            states: states.iter().map(Into::into).collect(),
            complete: true,
            ..Default::default()
        };
        let length = u32::try_from(frame.encoded_len())?.to_be_bytes();
        let frame = Bytes::from([&length[..], &frame.encode_to_vec()].concat());
        let pieces = Arc::new(AtomicU32::new(0));
        let counted = pieces.clone();
        holder.serve(listener, move |request| {
            let piece = piece_response(&sent, request.uri.query().unwrap_or_default());
            counted.fetch_add(piece.is_some().into(), Ordering::Relaxed);
            piece.unwrap_or_else(|| Response::new(frame.clone()))
        });
        let (keys, listed) = (vec![digest], true);
        session
            .send(NodeMessage::Inventory { keys, listed })
            .await?;
        // The answer shows that the scheduler has the inventory.
        session
            .send(NodeMessage::Find {
                request: 1,
                key: digest,
                wanted: WantedNodes::Holders,
            })
            .await?;
        while !matches!(session.receive().await?, SchedulerMessage::Found { .. }) {}

        let node = &cluster.mirrors[0];
        let client = TestClient::new(node, NAME)?;
        let (answer, expected) = if is_range {
            (
                client
                    .range(&path, &format!("{FLIPPED}-{}", 2 * PIECE))
                    .await,
                right.slice(FLIPPED..=2 * PIECE),
            )
        } else {
            (client.get(&path).await, right)
        };
        ensure!(
            pieces.load(Ordering::Relaxed) > 0,
            "the holder was not asked"
        );
        match answer {
            Ok(answer) if answer.status < 300 => ensure!(answer.body == expected, "wrong bytes"),
            _ => ensure!(
                false_part == FalsePart::BytesAndTrustedStates,
                "the pull failed"
            ),
        }
        let refused = node
            .metrics()
            .await?
            .sum("darner_piece_failures_total", "kind=\"wrong_bytes\"");
        ensure!(
            (refused > 0.0) == (false_part == FalsePart::BytesAndForgedStates),
            "{refused} pieces were refused"
        );
        Ok(())
    });
}

/// With and without room in the store.
const CAPACITIES: [&str; 2] = ["1GiB", "1MiB"];

#[test]
fn trusted_states_replace_piece_hashes() {
    for capacity in CAPACITIES {
        pull_from_holder(FalsePart::Hashes, capacity, false);
    }
}

#[test]
fn wrong_states_for_right_bytes_fail_no_pull() {
    for capacity in CAPACITIES {
        pull_from_holder(FalsePart::States, capacity, false);
    }
}

#[test]
fn false_bytes_with_trusted_states_never_arrive_whole() {
    for capacity in CAPACITIES {
        pull_from_holder(FalsePart::BytesAndTrustedStates, capacity, false);
    }
}

#[test]
fn false_bytes_with_forged_states_reach_no_range() {
    for capacity in CAPACITIES {
        pull_from_holder(FalsePart::BytesAndForgedStates, capacity, true);
    }
}

#[test]
fn a_mirror_passes_on_the_states_that_the_seed_has_signed() {
    scene::run("states_forwarded", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(1)).await?;
        let (image, layer) = (&upstream.images.small, upstream.images.small.largest()?);
        let child = TestMember::join(scene, &cluster.manager, Role::Mirror, "child").await?;
        for node in [&cluster.seeds[0], &cluster.mirrors[0]] {
            TestClient::new(node, NAME)?.blob(image, layer).await?;
            let file = scene.path(format!(
                "data-{}/store/blobs/sha256/{}",
                node.name(),
                layer.digest.hex()
            ));
            wait::until_true("the layer to be stored", || file.exists()).await?;
            let path = format!("{PATH_PREFIX}/tasks/{}/availability", layer.digest);
            let request = Request::get(path)
                .header("host", "node")
                .body(Bytes::new())?;
            let (_, frames) = child
                .send_request(&Port::of(node, "pieces")?, request)
                .await?;
            let states = first_frame(&frames)?.states;
            ensure!(!states.is_empty(), "{} has no states", node.name());
            ensure!(
                states
                    .iter()
                    .all(|run| run.signer == cluster.seeds[0].name())
            );
        }
        Ok(())
    });
}

fn first_frame(frames: &[u8]) -> Result<wire::Availability> {
    let (length, rest) = frames.split_first_chunk().context("no frame")?;
    Ok(wire::Availability::decode(
        &rest[..u32::from_be_bytes(*length) as usize],
    )?)
}
