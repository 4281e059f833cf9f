//! A private layer leaves the registry once whenever a public one does.

use std::time::Duration;

use anyhow::{Result, ensure};
use darner_e2e::darner::Darner;
use darner_e2e::registry::comparison::image::SimulatedImage;
use darner_e2e::registry::comparison::nodes::{ComparedNodes, NodesShape};
use darner_e2e::registry::comparison::registry::{BlobDelivery, SimulatedRegistry};
use darner_e2e::registry::comparison::state::{AuthScheme, HeadVerdict};
use darner_e2e::scene;
use futures_util::future::try_join_all;

use super::{
    ALICE, PRIVATE, QUIET, TAG, VIRTUAL, all_requests, fill_virtual, image, pull_image, registry,
};

/// One copy and the samples.
const ONCE: f64 = 1.05;
/// A registry that ignores ranges goes on sending until a node that has its sample hangs up.
const ONCE_WITH_CUT_SAMPLES: f64 = 1.5;
/// In bytes per second, so that those bytes are few.
const RATE: u64 = 4_096_000;

/// All mirrors pull at once. Then the registry must have sent at most `limit` copies.
async fn check_rollout(
    mirrors: &[Darner],
    registry: &SimulatedRegistry,
    repository: &str,
    image: &SimulatedImage,
    limit: f64,
) -> Result<()> {
    let pulls = mirrors
        .iter()
        .map(|one| pull_image(one, registry, ALICE, repository, image));
    try_join_all(pulls).await?;
    registry.quiet(QUIET).await;
    let copies = registry.copies(image);
    ensure!(
        copies <= limit,
        "{} sent {copies:.2} copies; {}",
        registry.name,
        all_requests(registry)
    );
    Ok(())
}

#[test]
fn the_check_of_a_held_private_layer_costs_no_byte() {
    scene::run("decides_held", async |scene| {
        let image = image(1, 256);
        let registry =
            registry(|state| state.push_private(PRIVATE, TAG, &image, &["alice", "bob"])).await?;
        let nodes = ComparedNodes::start(scene, NodesShape::Lone, &[&registry]).await?;
        check_rollout(nodes.mirrors(), &registry, PRIVATE, &image, ONCE).await?;
        let before = registry.copies(&image);
        pull_image(&nodes.mirrors()[0], &registry, Some("bob"), PRIVATE, &image).await?;
        ensure!(
            registry.copies(&image) <= before,
            "{}",
            all_requests(&registry)
        );
        Ok(())
    });
}

fn check_delivery(name: &str, head: HeadVerdict, delivery: BlobDelivery) {
    scene::run(&format!("decides_shared_{name}"), async |scene| {
        let (kib, limit) = if delivery.ignores_range {
            (8 << 10, ONCE_WITH_CUT_SAMPLES)
        } else {
            (1 << 10, ONCE)
        };
        let image = image(1, kib);
        let registry = registry(|state| {
            state.head = head;
            state.push_private(PRIVATE, TAG, &image, &["alice"]);
        })
        .await?;
        registry.deliver(delivery);
        let nodes = ComparedNodes::start(scene, NodesShape::WithoutSeed(3), &[&registry]).await?;
        check_rollout(nodes.mirrors(), &registry, PRIVATE, &image, limit).await
    });
}

#[test]
fn a_layer_is_read_once_although_each_sample_is_throttled() {
    let delivery = BlobDelivery {
        throttles_once: true,
        ..BlobDelivery::default()
    };
    check_delivery("throttled", HeadVerdict::AsGet, delivery);
}

#[test]
fn a_layer_is_read_once_from_a_slow_registry() {
    let delivery = BlobDelivery {
        latency: Duration::from_millis(3500),
        ..BlobDelivery::default()
    };
    check_delivery("slow", HeadVerdict::AsGet, delivery);
}

#[test]
fn a_layer_is_read_once_from_a_registry_that_ignores_ranges() {
    let delivery = BlobDelivery {
        ignores_range: true,
        bytes_per_second: Some(RATE),
        ..BlobDelivery::default()
    };
    check_delivery("no_ranges", HeadVerdict::AsGet, delivery);
}

#[test]
#[ignore = "./test extended: slow"]
fn a_registry_that_reads_up_to_each_offset_reads_the_samples_and_one_copy() {
    scene::run("decides_skipping", async |scene| {
        let image = image(1, 24 << 10);
        let registry =
            registry(|state| state.push_private(PRIVATE, TAG, &image, &["alice"])).await?;
        // The layer takes long enough for a probe, and for a trial of the second node.
        registry.deliver(BlobDelivery {
            bytes_per_second: Some(RATE / 2),
            skips_per_second: Some(2 * RATE),
            ..BlobDelivery::default()
        });
        let nodes = ComparedNodes::start(scene, NodesShape::WithoutSeed(2), &[&registry]).await?;
        check_rollout(nodes.mirrors(), &registry, PRIVATE, &image, 2.0 + ONCE).await
    });
}

#[test]
fn a_layer_is_read_once_from_a_proxy_project_that_states_no_length() {
    let delivery = BlobDelivery {
        ignores_range: true,
        omits_length: true,
        bytes_per_second: Some(RATE),
        ..BlobDelivery::default()
    };
    check_delivery("proxy_project", HeadVerdict::MissesBlobs, delivery);
}

#[test]
fn a_layer_that_a_virtual_repository_hides_from_anonymous_clients_is_read_once() {
    scene::run("decides_shared_virtual", async |scene| {
        let image = image(1, 1 << 10);
        let registry = registry(|state| fill_virtual(state, &image, None)).await?;
        let nodes = ComparedNodes::start(scene, NodesShape::WithSeed(3), &[&registry]).await?;
        check_rollout(nodes.mirrors(), &registry, VIRTUAL, &image, ONCE).await
    });
}

#[test]
fn a_layer_is_shared_after_a_restart_of_its_holder() {
    scene::run("decides_shared_restart", async |scene| {
        let image = image(1, 1 << 10);
        let registry =
            registry(|state| state.push_private(PRIVATE, TAG, &image, &["alice"])).await?;
        let mut nodes =
            ComparedNodes::start(scene, NodesShape::WithoutSeed(2), &[&registry]).await?;
        check_rollout(&nodes.mirrors()[..1], &registry, PRIVATE, &image, ONCE).await?;
        nodes.restart(0).await?;
        // The holder announces its content after it has connected.
        registry.quiet(3 * QUIET).await;
        check_rollout(&nodes.mirrors()[1..], &registry, PRIVATE, &image, ONCE).await?;
        check_rollout(nodes.mirrors(), &registry, PRIVATE, &image, ONCE).await
    });
}

#[test]
fn a_second_registry_with_the_same_layer_sends_it_once() {
    scene::run("decides_shared_two_registries", async |scene| {
        let image = image(1, 1 << 10);
        let with_image = || {
            registry(|state| {
                state.scheme = AuthScheme::Passwords;
                state.push_private(PRIVATE, TAG, &image, &["alice"]);
            })
        };
        let (first, mut second) = (with_image().await?, with_image().await?);
        second.name = "second.test".to_owned();
        let nodes =
            ComparedNodes::start(scene, NodesShape::WithSeed(3), &[&first, &second]).await?;
        check_rollout(nodes.mirrors(), &first, PRIVATE, &image, ONCE).await?;
        check_rollout(nodes.mirrors(), &second, PRIVATE, &image, ONCE).await
    });
}
