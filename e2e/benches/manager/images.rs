//! What the nodes' reports on their images cost the manager. All nodes hold the same images.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::commands::operator::{run_darner, run_json, set_up};
use darner_e2e::darner::Darner;
use darner_e2e::scene::Scene;
use darner_proto::digest::Digest;
use darner_proto::oci::ImageName;
use darner_proto_reports::holdings::{
    HeldBlobMask, HeldImage, HeldImageBlob, HeldImageName, ImageFacts, ImageKey, MAX_IMAGES,
    TagName,
};
use darner_proto_reports::outage::report::{
    ImageStanding, MAX_REPORT_BYTES, OutageReport, PlatformStanding, RepositoryStanding,
    StandingKind, TagStanding,
};
use darner_service_directory::holdings::HoldingsSnapshot;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::fleet::Fleet;
use crate::{peak_memory, print_figure, processor_seconds};

const TAGS_PER_REPOSITORY: usize = 20;
const BLOBS: usize = 6;
/// The kernel counts CPU time in hundredths of a second.
const REPEATS: u32 = 10;
/// Long enough for a keep-alive of each node.
const IDLE_TIME: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) async fn measure(
    scene: &Scene,
    manager: &Darner,
    fleet: &Fleet,
    count: usize,
) -> Result<()> {
    set_up(scene, manager)?;
    print_figure(
        "memory before the reports, MiB",
        peak_memory(manager)? / f64::from(1 << 20),
    );
    for (what, count) in [
        ("the first reports", count),
        ("one more image on every node", count + 1),
    ] {
        let before = processor_seconds(manager)?;
        fleet.hold(&snapshot(count)?);
        let holders = || {
            let newest = ["images", &image_name(count - 1)];
            let listed = tokio::task::block_in_place(|| run_json(scene, &newest)).ok()?;
            listed[0]["complete_nodes"].as_u64()
        };
        while holders() < Some(fleet.mirrors() as u64) {
            sleep(POLL_INTERVAL).await;
        }
        print_figure(
            &format!("{what}, CPU seconds"),
            processor_seconds(manager)? - before,
        );
    }
    print_figure(
        "memory at its peak, MiB",
        peak_memory(manager)? / f64::from(1 << 20),
    );
    let name = image_name(count);
    for (what, arguments) in [
        (
            "the forecast for one image",
            &["images", "--outage", &name][..],
        ),
        ("the forecast for all images", &["images", "--outage"]),
        ("the list of images", &["images"]),
    ] {
        let command = async || {
            let output = tokio::task::block_in_place(|| run_darner(scene, arguments, ""))?;
            Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
        };
        measure_query(manager, what, command).await?;
    }
    let login: Value = serde_json::from_slice(&std::fs::read(scene.path("login.json"))?)?;
    let token = login["token"].as_str().context("no token")?;
    let client = reqwest::Client::builder().no_proxy().build()?;
    let url = manager.url("api")? + "/images";
    let page = async || {
        Ok(client
            .get(&url)
            .bearer_auth(token)
            .send()
            .await?
            .text()
            .await?)
    };
    measure_query(manager, "the console's page of images", page).await
}

/// Prints the cost of a query, less that of the keep-alives in the same time.
async fn measure_query(
    manager: &Darner,
    what: &str,
    query: impl AsyncFn() -> Result<String>,
) -> Result<()> {
    let (began, before) = (Instant::now(), processor_seconds(manager)?);
    for _ in 0..REPEATS {
        let answer = query().await?;
        ensure!(answer.contains("registry.test/team/app-"), "{answer}");
    }
    let (took, after) = (began.elapsed(), processor_seconds(manager)?);
    sleep(IDLE_TIME).await;
    let idle = (processor_seconds(manager)? - after) * took.div_duration_f64(IDLE_TIME);
    let repeats = f64::from(REPEATS);
    print_figure(&format!("{what}, seconds"), took.as_secs_f64() / repeats);
    print_figure(
        "and cost the manager, CPU seconds",
        (after - before - idle) / repeats,
    );
    Ok(())
}

fn image_name(number: usize) -> String {
    format!(
        "registry.test/team/app-{}:{number:040x}",
        number / TAGS_PER_REPOSITORY
    )
}

/// As a mirror's scan of its store, which lists the newest images in full.
fn snapshot(count: usize) -> Result<HoldingsSnapshot> {
    let (mut snapshot, mut outage) = (HoldingsSnapshot::default(), OutageReport::default());
    (outage.takes_tags_from_mirrors, outage.answers_claims) = (true, true);
    for number in 0..count {
        let name: ImageName = image_name(number).parse()?;
        let (tag, digest) = (
            name.reference.to_string(),
            Digest::sha256(&number.to_be_bytes()),
        );
        let mut standing = outage
            .repositories
            .pop_if(|it| it.repository == name.repository)
            .unwrap_or_else(|| {
                RepositoryStanding::new(name.repository.clone(), StandingKind::Public)
            });
        standing.public_ms = 1;
        standing.tags.push(TagStanding {
            tag: tag.parse()?,
            digest,
            confirmed_ms: 1,
            renewed_ms: 0,
            until_ms: u64::MAX,
            vouches: true,
            is_blocked: false,
            hides_public: false,
        });
        standing.images.push(ImageStanding {
            digest,
            is_open: true,
            is_blocked: false,
            is_in_use: true,
            is_preloaded: false,
            platforms: vec![PlatformStanding {
                digest,
                name: "linux/amd64".to_owned(),
                blobs: BLOBS,
                held: HeldBlobMask::default(),
                open: HeldBlobMask::default(),
            }],
        });
        outage.repositories.push(standing);
        if number + MAX_IMAGES < count {
            snapshot.left_off += 1;
            continue;
        }
        let key = ImageKey {
            digest,
            private: false,
        };
        let names = vec![HeldImageName {
            repository: name.repository,
            tags: vec![TagName {
                tag: tag.parse()?,
                named: digest,
                checked_ms: 1,
            }],
            indexes: Vec::new(),
        }];
        let blobs = HeldBlobMask::default();
        snapshot
            .images
            .insert(key, Arc::new(HeldImage { key, names, blobs }));
        let blob = |at| HeldImageBlob {
            digest: Digest::sha256(format!("{number} {at}").as_bytes()),
            size: 1 << 20,
            config: at == 0,
        };
        let facts = ImageFacts {
            digest,
            platform: "linux/amd64".to_owned(),
            blobs: (0..BLOBS).map(blob).collect(),
        };
        snapshot.facts.insert(digest, Arc::new(facts));
    }
    outage.fit(MAX_REPORT_BYTES);
    snapshot.outage = Arc::new(outage);
    Ok(snapshot)
}
