//! State that can be made again stops no start.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::clock::Clock;
use darner_e2e::cluster::{manager_settings, mirror_settings};
use darner_e2e::darner::{Darner, TestSettings, command};
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use darner_proto::id::Role;
use darner_service_settings::join_token::JoinToken;

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// The settings of a manager and a mirror that share a standing token, as in the chart.
fn settings(scene: &Scene, upstream: &TestUpstream) -> Result<(TestSettings, TestSettings)> {
    let token = scene.path("token").display().to_string();
    let generated = JoinToken::generate(Role::Mirror).map_err(|_| anyhow::anyhow!("no token"))?;
    std::fs::write(&token, generated.reveal())?;
    let address = darner_e2e::machine::fixed_port()?;
    let manager = manager_settings(scene)?
        .set("manager.listen", address.clone())
        .set("manager.join_tokens_file", token.clone());
    let mirror = mirror_settings(scene, upstream, "mirror")?
        .set("manager.address", format!("https://{address}"))
        .set("identity.token_file", token)
        .set("registry.tls", true);
    Ok((manager, mirror))
}

async fn check_works(mirror: &Darner, upstream: &TestUpstream) -> Result<()> {
    let is_registered = || mirror.output().contains("registered with the manager");
    wait::until_true("the mirror to register", is_registered).await?;
    TestClient::new(mirror, NAME)?
        .pull(&upstream.images.tiny)
        .await?;
    Ok(())
}

/// The mirror's files outside its stores.
fn small_files(scene: &Scene) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for directory in ["data-mirror", "data-mirror/registry-tls"] {
        for entry in std::fs::read_dir(scene.path(directory))? {
            files.extend(Some(entry?.path()).filter(|path| path.is_file()));
        }
    }
    Ok(files)
}

#[test]
fn a_mirror_starts_with_any_small_file_empty_or_garbled() {
    scene::run("self_repair_files", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (manager, mirror) = settings(scene, &upstream)?;
        let _manager = Darner::start(scene, "manager", "manager", &manager).await?;
        let mut mirror = Darner::start(scene, "mirror", "mirror", &mirror).await?;
        check_works(&mirror, &upstream).await?;
        mirror.stop().await?;
        let files = small_files(scene)?;
        ensure!(files.len() >= 7, "{files:?}");
        for file in files {
            for is_empty in [true, false] {
                let mut bytes = std::fs::read(&file)?;
                let half = bytes.len() / 2;
                bytes[half..].fill(0xff);
                std::fs::write(&file, if is_empty { &[][..] } else { &bytes })?;
                mirror.restart().await?;
                check_works(&mirror, &upstream).await?;
                mirror.stop().await?;
            }
        }
        Ok(())
    });
}

#[test]
fn damaged_authorities_are_fetched_again_with_a_used_token() {
    scene::run("self_repair_authorities", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (manager, mirror) = settings(scene, &upstream)?;
        let manager = Darner::start(scene, "manager", "manager", &manager).await?;
        let once = scene.path("once").display().to_string();
        std::fs::write(
            &once,
            manager.manage(&["token", "create", "--role", "mirror"])?,
        )?;
        let mirror = mirror.set("identity.token_file", once);
        let mut mirror = Darner::start(scene, "mirror", "mirror", &mirror).await?;
        mirror.stop().await?;
        std::fs::write(scene.path("data-mirror/authorities-mirror.pem"), "")?;
        mirror.restart().await?;
        check_works(&mirror, &upstream).await
    });
}

#[test]
#[ignore = "./test extended: needs faketime"]
fn a_cluster_that_began_with_a_wrong_clock_starts_with_the_right_one() {
    scene::run("self_repair_clock", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let (manager, mirror) = settings(scene, &upstream)?;
        let clock = Clock::new(scene, "wrong")?;
        clock.set_ahead(YEAR * 12)?;
        let start_ahead = async |role, round, settings| {
            let mut ahead = command()?;
            clock.apply_to(&mut ahead);
            Darner::start_by(scene, &format!("{role}-{round}"), role, settings, ahead).await
        };
        // Each restart finds a certificate that is not valid yet, and the second round one that has
        // expired.
        for round in ["first", "second"] {
            let mut manager = start_ahead("manager", round, &manager).await?;
            let mut mirror = start_ahead("mirror", round, &mirror).await?;
            check_works(&mirror, &upstream).await?;
            mirror.stop().await?;
            manager.stop().await?;
            manager.restart().await?;
            mirror.restart().await?;
            check_works(&mirror, &upstream).await?;
            mirror.stop().await?;
            manager.stop().await?;
        }
        Ok(())
    });
}

#[test]
fn a_damaged_database_of_the_manager_is_left_as_it_is() {
    scene::run("self_repair_database", async |scene| {
        let settings = manager_settings(scene)?;
        let mut manager = Darner::start(scene, "manager", "manager", &settings).await?;
        manager.stop().await?;
        let file = scene.path("data-manager/manager.db");
        let mut bytes = std::fs::read(&file)?;
        bytes[..4096].fill(0xff);
        std::fs::write(&file, &bytes)?;
        ensure!(manager.restart().await.is_err() && std::fs::read(&file)? == bytes);
        Ok(())
    });
}
