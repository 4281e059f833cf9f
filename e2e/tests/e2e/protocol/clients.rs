//! Real clients in several versions: public and private content, by tag and digest, with no, right
//! and wrong credentials, with upstream down, and with the mirror down, hanging or killed during
//! the pull. No client may ever get a wrong image.
//!
//! docs/reference/tested.md lists the versions. `./test all` adds the newer releases, and also
//! kills the mirror under clients that take over a minute to recover.
//!
//! What clients can rely on, by the end of that page, is checked here and by these tests:
//!
//! | rule | tests |
//! |---|---|
//! | ping; TLS on the plain port | `responses::the_ping_needs_no_network_and_tls_on_the_plain_port_is_rejected_at_once` |
//! | which registry is meant | `registry::request::tests` of the mirror |
//! | manifests byte for byte | `semantics::whatever_is_stored_comes_back_byte_for_byte`, `responses::manifests_and_blobs_have_the_headers_that_clients_need` |
//! | ranges | `responses::ranges_of_a_blob_that_is_not_cached_yet_are_served_and_right`, `semantics::ranges_as_the_conformance_suite_asks_for_them`, the mirror's `several_ranges_come_in_one_answer` |
//! | no wrong or short body | `hostile_upstream::wrong_bytes_of_the_right_length_never_reach_a_client_whole`, `hostile_upstream::truncated_bodies_are_resumed` |
//! | 404 before the first byte, never 429 | `hostile_upstream::an_unavailable_blob_is_404_before_its_first_byte`, `hostile_upstream::an_upstream_that_is_busy_or_broken_is_never_429_to_a_client` |
//! | the rest after a cut | `hostile_upstream::a_resumed_request_gets_bytes_or_an_error` |
//! | every blob of a served manifest | `process_failures::with_everything_else_dead_a_mirror_pulls_from_upstream`, `hostile_upstream::a_transient_failure_is_hidden_from_clients` |
//! | headers within ten seconds | `hostile_upstream` (every answer is timed), `hostile_upstream::a_stalled_body_is_retried` |
//! | one download for all clients | `responses::concurrent_clients_of_one_node_cause_one_upstream_read`, `responses::a_client_that_hangs_up_does_not_stop_the_download` |
//! | no redirect to another host | `hostile_upstream::redirects_to_another_host_are_followed` |
//! | the registry's own challenge | `private`, `tenants`, `private_nodes` |
//! | a stopped mirror refuses at once | the mirror's `a_stopping_front_end_finishes_and_takes_nothing_new` |

mod cases;
mod fixture;
mod table;
mod unpacking;
mod versions;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::clients::runtime::{ImagePull, PASSWORD, PullUser};
use darner_e2e::clients::system::Release;
use darner_e2e::cluster::interrupted_pull;
use darner_e2e::data::image::TestImages;
use darner_e2e::machine;
use darner_e2e::scene;
use rustix::process::Signal;
use tokio::time::Instant;

use cases::{ALL_UP, HANGING, MIRROR_DOWN, TOKEN, UPSTREAM_DOWN};
use fixture::ClientsFixture;
use table::{Report, Table};
use versions::{Client, ClientGroup, Recovers, clients_of};

/// In bytes per second; slow enough to interrupt a pull.
const SLOW_RATE: u64 = 4 << 20;
const HANG_TIME: Duration = Duration::from_secs(2);

/// One client of every group.
fn first_of_each(groups: &[ClientGroup]) -> impl Iterator<Item = &Client> {
    groups.iter().filter_map(|group| group.first())
}

/// The mirror hangs while all clients pull, and then resumes.
async fn hang(fixture: &ClientsFixture, table: &Table<'_>, groups: &[ClientGroup]) -> Result<()> {
    let started = Instant::now();
    fixture.mirror.signal(Signal::STOP)?;
    let pulls = first_of_each(groups).map(async |client| {
        let result = table.try_case(client, &HANGING).await;
        (client, result)
    });
    let pulls = futures_util::future::join_all(pulls);
    let resume = async {
        tokio::time::sleep(HANG_TIME).await;
        fixture.mirror.signal(Signal::CONT)
    };
    let (pulls, resumed) = tokio::join!(pulls, resume);
    resumed?;
    let mut report = Report::default();
    for (client, result) in pulls {
        report.add(client, HANGING.name, started.elapsed(), result);
    }
    report.close("mirror hanging", started)
}

/// The mirror is killed while all clients pull.
async fn kill(
    fixture: &mut ClientsFixture,
    table: &Table<'_>,
    groups: &[ClientGroup],
) -> Result<()> {
    let started = Instant::now();
    let image = &table.images.middle;
    let wanted = ImagePull {
        image,
        registry: TOKEN,
        by_digest: false,
        user: PullUser::Anonymous,
    };
    let all_clients = machine::is_full_run();
    let clients = first_of_each(groups)
        .filter(|client| all_clients || client.recovers != Recovers::Late)
        .map(async |client| {
            let result = pull_and_recover(client, table, &wanted).await;
            (client, result, started.elapsed())
        });
    let ClientsFixture { token, mirror, .. } = fixture;
    token.throttle(Some(SLOW_RATE));
    let killed = async {
        interrupted_pull::wait_for_partial_pull(token, image).await?;
        mirror.kill()?;
        token.throttle(None);
        Ok::<_, anyhow::Error>(())
    };
    let (pulls, killed) = tokio::join!(futures_util::future::join_all(clients), killed);
    killed?;
    let mut report = Report::default();
    for (client, result, took) in pulls {
        let name = format!("mirror killed in the middle: {:?}", client.recovers);
        report.add(client, &name, took, result);
    }
    report.close("mirror killed", started)
}

async fn pull_and_recover(
    client: &Client,
    table: &Table<'_>,
    wanted: &ImagePull<'_>,
) -> Result<()> {
    if let Err(error) = table.pull(client, wanted).await {
        if client.recovers != Recovers::AtTheNextPull {
            return Err(error);
        }
        ensure!(
            !client.runtime.has(wanted).await?,
            "the failed pull left a partial image"
        );
        table.pull(client, wanted).await.context("the next pull")?;
    }
    client.runtime.check(wanted).await?;
    client.runtime.remove(wanted).await
}

/// Content pulled through the mirror was read from upstream once for all clients.
fn check_read_once(
    fixture: &ClientsFixture,
    images: &TestImages,
    bypassing_clients: usize,
) -> Result<()> {
    fixture.open.check_read_once(&images.multi)?;
    fixture.token.check_read_once(&images.multi)?;
    // These clients bypass the mirror for private content.
    let ratio = fixture.basic.request_log().ratio(&images.tiny);
    let max_ratio = 1.01 + bypassing_clients as f64;
    ensure!(
        ratio <= max_ratio,
        "{ratio}:\n{}",
        fixture.basic.request_log().describe()
    );
    let requests = fixture.elsewhere.storage_requests()?;
    ensure!(!requests.is_empty(), "the storage host got no request");
    for request in requests {
        let authorization = &request.authorization;
        ensure!(
            authorization == "-",
            "credentials reached the storage host: {request:?}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "./test extended: needs docker-registry"]
fn every_client_pulls_only_what_it_is_authorised_for_in_every_scenario() {
    scene::run("clients", async |scene| {
        let mut fixture = ClientsFixture::new(scene).await?;
        let images = scene.images().clone();
        let started = Instant::now();
        let mut groups = Vec::new();
        for release in Release::tested() {
            groups.extend(clients_of(release, scene, &fixture).await?);
        }
        println!("all started in {:.0} s", started.elapsed().as_secs_f64());
        let logins = fixture.logins(scene)?;
        let table = Table {
            images: &images,
            logins: &logins,
        };
        // The public registries have the same image, so the storage host is asked only for a blob
        // that comes first.
        let layer = images.multi.blob_path(images.multi.largest()?);
        let client = TestClient::new(&fixture.mirror, cases::ELSEWHERE)?;
        let response = client.with_token("canary").get(&layer).await?;
        ensure!(response.status == 200, "{}", response.describe());
        table.run(&groups, &ALL_UP, "all up").await?;
        let all = groups.iter().flatten();
        let bypassing_clients = all.filter(|client| !client.sends_credentials).count();
        check_read_once(&fixture, &images, bypassing_clients)?;
        fixture.off();
        table.run(&groups, &UPSTREAM_DOWN, "upstream down").await?;
        fixture.on().await?;
        hang(&fixture, &table, &groups).await?;
        let log = fixture.mirror.output();
        ensure!(!log.contains("canary"), "a password is in the log");
        kill(&mut fixture, &table, &groups).await?;
        table.run(&groups, &MIRROR_DOWN, "mirror down").await?;
        scene.check_no_secrets_in("data-up", &[PASSWORD])
    });
}
