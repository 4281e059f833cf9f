//! A mirror that has no usable certificate serves its own node, with its last rules, and joins
//! again when it can.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, manager_settings, member_settings, mirror_settings, seeds};
use darner_e2e::commands::operator::{self, run_darner};
use darner_e2e::darner::{Darner, command};
use darner_e2e::machine::fixed_port;
use darner_e2e::peers::test_member::{Port, TestMember};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use darner_proto::id::Role;

const REMEDY: &str = "darner token join create --role mirror";

/// Restarts a mirror after `lose`, with a token that is no longer valid. `cause` is what its
/// operator must be told.
async fn check_serves_alone(
    scene: &Scene,
    lifetime: &str,
    lose: impl AsyncFnOnce() -> Result<()>,
    cause: &str,
) -> Result<()> {
    let mut upstream = TestUpstream::start(scene).await?;
    let manager = manager_settings(scene)?.set("manager.certificate_lifetime", lifetime);
    let builder = TestCluster::builder(scene, seeds(0)).upstream(&upstream);
    let cluster = builder.manager(manager).start().await?;
    operator::set_up(scene, &cluster.manager)?;
    let (token, once) = (
        scene.path("once.token"),
        ["token", "create", "--role", "mirror"],
    );
    fs::write(&token, cluster.manager.manage(&once)?)?;
    let settings =
        mirror_settings(scene, &upstream, "alone")?.set("registry.listen", fixed_port()?);
    let settings = member_settings(scene, &cluster.manager, settings, "mirror")?
        .set("identity.token_file", token.display().to_string());
    let mut mirror = Darner::start(scene, "alone", "mirror", &settings).await?;
    let (held, blocked) = (upstream.images.small.clone(), upstream.images.tiny.clone());
    TestClient::new(&mirror, NAME)?.pull(&held).await?;
    let digest = blocked.digest.to_string();
    ensure!(
        run_darner(scene, &["cluster", "block", "default", &digest], "")?
            .status
            .success()
    );
    let stored = scene.path("data-alone/membership-mirror.json");
    let has_block = || fs::read_to_string(&stored).is_ok_and(|it| it.contains(&digest));
    wait::until_true("the mirror to store the block", has_block).await?;
    mirror.stop().await?;

    lose().await?;
    mirror.restart().await?;
    let client = TestClient::new(&mirror, NAME)?;
    let path = format!("{}/manifests/{digest}", blocked.repository);
    ensure!(client.get(&path).await?.status == 403);
    client.pull(&upstream.images.big).await?;
    upstream.off();
    client.pull(&held).await?;
    let member = TestMember::join(scene, &cluster.manager, Role::Mirror, "member").await?;
    let port = Port::of(&mirror, "pieces")?;
    ensure!(!member.is_accepted_by(&port).await);

    let is_refused = || mirror.output().contains("joining the cluster failed");
    wait::until_true("the manager's refusal", is_refused).await?;
    let status = run_darner(scene, &["status", "--via", &mirror.url("registry")?], "")?;
    let mut doctor = command()?;
    doctor.args(["doctor", "mirror", "--offline", "--config"]);
    let doctor = doctor.arg(scene.path("alone.toml")).output()?;
    ensure!(doctor.status.code() == Some(1), "{doctor:?}");
    for output in [status, doctor] {
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(text.contains(cause) && text.contains(REMEDY), "{text}");
    }

    fs::write(&token, cluster.manager.manage(&once)?)?;
    let is_registered = || mirror.output().contains("registered with the manager");
    wait::until_true("the mirror to register", is_registered).await?;
    ensure!(!mirror.admin("/readyz").await?.1.contains("identity"));
    ensure!(member.is_accepted_by(&port).await);
    Ok(())
}

#[test]
fn a_mirror_that_has_lost_its_certificate_serves_its_node() {
    scene::run("without_certificate_lost", async |scene| {
        let lose = async || {
            Ok(fs::remove_file(
                scene.path("data-alone/identity-mirror.pem"),
            )?)
        };
        check_serves_alone(scene, "7d", lose, "has no uses left").await
    });
}

#[test]
#[ignore = "./test extended: slow"]
fn a_mirror_whose_certificate_has_expired_serves_its_node() {
    scene::run("without_certificate_expired", async |scene| {
        let expire = async || {
            tokio::time::sleep(Duration::from_secs(14)).await;
            Ok(())
        };
        check_serves_alone(scene, "12s", expire, "expired on").await
    });
}
