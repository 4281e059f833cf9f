//! Certificates in a cluster of separate processes: admission, rejection, and rotation of
//! authorities and certificates.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::clients::skopeo::Skopeo;
use darner_e2e::cluster::interrupted_pull;
use darner_e2e::cluster::{
    ClusterShape, TestCluster, join_mirror, join_with, manager_settings, mirror_settings, seeds,
};
use darner_e2e::darner::{Darner, command, field, messages};
use darner_e2e::machine;
use darner_e2e::peers::test_member::{
    Port, TestMember, call_without_certificate, is_open_in_plain_text, is_open_without_certificate,
    register_without_certificate,
};
use darner_e2e::process::run_quietly;
use darner_e2e::registry::upstream::{NAME, TestUpstream};
use darner_e2e::scene;
use darner_e2e::wait;
use darner_e2e::wait::check_time;
use darner_proto::id::Role;
use darner_service::clock::now_seconds;
use rustix::process::Signal;
use tokio::time::Instant;
use tonic::Code;

const SHAPE: ClusterShape = seeds(1).mirrors(2);

fn ports(cluster: &TestCluster) -> Result<Vec<Port>> {
    let nodes = cluster.seeds.iter().chain(&cluster.mirrors);
    let mut ports: Vec<_> = nodes
        .map(|node| Port::of(node, "pieces"))
        .collect::<Result<_>>()?;
    ports.push(Port::of(&cluster.scheduler, "scheduler")?);
    ports.push(Port::of(&cluster.manager, "manager")?);
    Ok(ports)
}

fn processes(cluster: &TestCluster) -> impl Iterator<Item = &Darner> {
    let nodes = cluster.seeds.iter().chain(&cluster.mirrors);
    nodes.chain([&cluster.scheduler, &cluster.manager])
}

/// As after a virtual machine was copied with its disk.
#[test]
fn two_machines_with_one_id_take_turns_and_report_each_other() {
    scene::run("identity_twins", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut cluster = TestCluster::start(scene, &upstream, seeds(0).mirrors(1)).await?;
        let first = &mut cluster.mirrors[0];
        first.stop().await?;
        let settings = mirror_settings(scene, &upstream, "twin")?.set("node.id", "mirror-1");
        let mut copy = std::process::Command::new("cp");
        copy.arg("-aT").arg(scene.path("data-mirror-1"));
        ensure!(run_quietly(copy.arg(scene.path("data-twin"))));
        first.restart().await?;
        let manager = &cluster.manager;
        let twin = join_with(scene, manager, settings, "mirror", "twin").await?;
        let first = &cluster.mirrors[0];
        wait::until("one node to report its twin", async || {
            let reports = async |node: &Darner, other: &Darner| {
                let (_, text) = node.admin("/readyz").await.ok()?;
                let other = other.address("pieces").ok()?.to_string();
                text.contains(&format!("a process at {other}"))
                    .then_some(())
            };
            reports(first, &twin).await.or(reports(&twin, first).await)
        })
        .await?;
        for node in [first, &twin] {
            TestClient::new(node, NAME)?
                .pull(&upstream.images.tiny)
                .await?;
        }
        Ok(())
    });
}

#[test]
fn every_port_requires_a_certificate_and_roles_are_enforced() {
    scene::run("identity_strangers", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, SHAPE).await?;
        let manager = Port::of(&cluster.manager, "manager")?;
        for port in ports(&cluster)? {
            let open = is_open_without_certificate(&port).await?;
            // Only the manager's port accepts a connection without a certificate, and only for
            // joining.
            ensure!(open == (port.address == manager.address), "{}", port.name);
            ensure!(!is_open_in_plain_text(&port).await?, "{}", port.name);
        }
        let refused = register_without_certificate(&manager).await.err();
        let code = refused.map(|status| status.code());
        ensure!(code == Some(Code::Unauthenticated), "{code:?}");

        let mirror = TestMember::join(scene, &cluster.manager, Role::Mirror, "guest").await?;
        let scheduler = TestMember::join(scene, &cluster.manager, Role::Scheduler, "other").await?;
        for port in ports(&cluster)? {
            ensure!(mirror.is_accepted_by(&port).await, "{}", port.name);
            let admitted = scheduler.is_accepted_by(&port).await;
            ensure!(
                admitted == (port.address == manager.address),
                "a scheduler at {}",
                port.name
            );
        }
        for (role, id) in [
            (Role::Mirror, "mirror-1"),
            (Role::Seed, "guest"),
            (Role::Scheduler, "guest"),
        ] {
            let refused = mirror.register(&manager, role, id).await.err();
            let code = refused.map(|status| status.code());
            ensure!(
                code == Some(Code::PermissionDenied),
                "{role} {id}: {code:?}"
            );
        }
        mirror.register(&manager, Role::Mirror, "guest").await?;
        Ok(())
    });
}

/// Every gRPC method defined in `proto/wire`.
fn calls() -> Result<Vec<String>> {
    let files = [
        "manager.proto",
        "identity.proto",
        "scheduler.proto",
        "peer.proto",
        "catalog.proto",
        "swarms.proto",
    ];
    let descriptors = protox::compile(files, [machine::workspace().join("proto/wire")])?;
    let services = descriptors.file.iter().flat_map(|file| {
        let package = file.package();
        file.service.iter().map(move |service| (package, service))
    });
    let calls = services.flat_map(|(package, service)| {
        let methods = service.method.iter();
        methods.map(move |method| format!("/{package}.{}/{}", service.name(), method.name()))
    });
    Ok(calls.collect())
}

/// Only the two methods for joining are open.
#[test]
fn calls_without_a_certificate_are_refused() {
    const OPEN: [&str; 2] = ["/darner.v1.Authority/Prove", "/darner.v1.Authority/Join"];
    scene::run("identity_calls", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, SHAPE).await?;
        let manager = Port::of(&cluster.manager, "manager")?;
        let calls = calls()?;
        ensure!(
            OPEN.iter()
                .all(|open| calls.iter().any(|call| call == open)),
            "{calls:?}"
        );
        for call in &calls {
            let refused = call_without_certificate(&manager, call).await.err();
            let code = refused.map(|status| status.code());
            let manager_services = [".Manager/", ".Authority/", ".Catalog/"];
            let is_manager_call = manager_services
                .iter()
                .any(|service_name| call.contains(service_name));
            let is_expected = match code {
                Some(Code::Unauthenticated) => is_manager_call && !OPEN.contains(&&**call),
                // The call is admitted, and its empty request is rejected.
                Some(Code::InvalidArgument | Code::FailedPrecondition) => OPEN.contains(&&**call),
                Some(Code::Unimplemented) => !is_manager_call,
                _ => false,
            };
            ensure!(is_expected, "{call} at the manager: {code:?}");
        }
        for port in ports(&cluster)?
            .iter()
            .filter(|port| port.address != manager.address)
        {
            for call in &calls {
                let refused = call_without_certificate(port, call).await.err();
                let code = refused.map(|status| status.code());
                // The connection is closed without a more specific status.
                let is_closed = matches!(
                    code,
                    Some(Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled)
                );
                ensure!(is_closed, "{call} at {}: {code:?}", port.name);
            }
        }
        Ok(())
    });
}

#[test]
fn joining_under_the_name_of_a_live_member_is_refused() {
    scene::run("identity_taken", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut cluster = TestCluster::start(scene, &upstream, SHAPE).await?;
        // Only a token newer than a member can take over its name; times are in whole seconds.
        let joined = now_seconds();
        while now_seconds() == joined {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let joining = TestMember::join(scene, &cluster.manager, Role::Mirror, "mirror-1");
        let mut joining = std::pin::pin!(joining);
        let is_refusal_logged = || {
            let log = cluster.manager.output();
            log.contains("its id belongs to a live member")
        };
        tokio::select! {
            _ = &mut joining => bail!("a second mirror-1 joined"),
            logged = wait::until_true("the refusal in the manager's log", is_refusal_logged) => logged?,
        }
        cluster.mirrors[0].stop().await?;
        joining.await.map(drop)
    });
}

#[test]
#[ignore = "./test extended: needs skopeo"]
fn a_real_client_pulls_through_a_cluster_with_certificates() {
    scene::run("identity_client", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, SHAPE).await?;
        let image = &upstream.images.small;
        for mirror in &cluster.mirrors {
            let address = mirror.address("registry")?.to_string();
            let skopeo = Skopeo::new(scene, &format!("skopeo-{}", mirror.name()), NAME, &address)?;
            skopeo.copy(image, &image.reference(NAME)).await?;
        }
        upstream.check_read_once(image)?;
        for process in processes(&cluster) {
            let metrics = process.metrics().await?;
            let insecure = metrics.require("darner_identity_insecure")?;
            let expiry = "darner_identity_certificate_expiry_timestamp_seconds";
            ensure!(insecure == 0.0 && metrics.require(expiry)? > 0.0);
        }
        Ok(())
    });
}

#[test]
fn members_join_a_manager_that_has_lost_everything() {
    scene::run("identity_anew", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let mut cluster = TestCluster::start(scene, &upstream, SHAPE).await?;
        cluster.manager.stop().await?;
        std::fs::remove_dir_all(scene.path("data-manager"))?;
        cluster.manager.restart().await?;
        for role in ["scheduler", "seed", "mirror"] {
            cluster.manager.join_token(role)?;
        }
        for process in processes(&cluster).filter(|process| process.name() != "manager") {
            let what = format!("a new certificate for {}", process.name());
            wait::until_true(&what, || has_logged(process, "certificate renewed")).await?;
        }
        cluster.wait_for_nodes().await?;
        let image = &upstream.images.small;
        cluster.pull_everywhere(image).await?;
        upstream.check_read_once(image)
    });
}

#[test]
#[ignore = "./test extended: slow"]
fn a_node_whose_certificate_expired_rejoins_without_a_restart() {
    scene::run("identity_asleep", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let manager = manager_settings(scene)?.set("manager.certificate_lifetime", "12s");
        let cluster = TestCluster::builder(scene, SHAPE)
            .upstream(&upstream)
            .manager(manager)
            .start()
            .await?;
        let node = cluster.mirrors.first().context("no mirror")?;
        node.signal(Signal::STOP)?;
        tokio::time::sleep(Duration::from_secs(14)).await;
        let renewals = async || -> Result<f64> {
            let metrics = node.metrics().await?;
            Ok(metrics.sum("darner_identity_renewals_total", ""))
        };
        cluster.manager.join_token("mirror")?;
        node.signal(Signal::CONT)?;
        let before = renewals().await?;
        wait::until("a valid certificate", async || {
            renewals().await.ok().filter(|now| *now > before)
        })
        .await?;
        cluster.pull_everywhere(&upstream.images.small).await
    });
}

fn has_logged(process: &Darner, what: &str) -> bool {
    process.output().contains(what)
}

#[test]
#[ignore = "./test extended: slow"]
fn rotating_the_authority_fails_no_pull() {
    scene::run("identity_rotation", async |scene| {
        let (upstream, cluster) = interrupted_pull::start(scene, SHAPE).await?;
        let image = &upstream.images.big;
        let clients = cluster.clients()?;
        let rotate = async {
            interrupted_pull::wait_for_partial_pull(&upstream, image).await?;
            cluster.manager.manage(&["rotate-authority"])?;
            for process in processes(&cluster) {
                wait::until_true("the new authority to be trusted", || trusts(process, 2)).await?;
            }
            Ok(())
        };
        interrupted_pull::pull_while(&clients, image, rotate).await?;
        // The new authority signs this mirror's certificate, while the other nodes keep theirs from
        // the old one.
        let late = join_mirror(scene, &upstream, &cluster.manager, "late").await?;
        upstream.throttle(None);
        TestClient::new(&late, NAME)?.pull(image).await?;
        upstream.check_read_once(image)?;
        let from_upstream = late.metrics().await?;
        let from_upstream = from_upstream.sum("darner_fetched_bytes_total", "source=\"upstream\"");
        ensure!(from_upstream == 0.0, "{from_upstream} bytes from upstream");
        Ok(())
    });
}

/// Whether `process` has reported this number of trusted authorities.
fn trusts(process: &Darner, authorities: u64) -> bool {
    messages(&process.output()).any(|message| {
        let fields = message.get("fields").unwrap_or(&message);
        field(&message, "message") == Some("trusted CAs and revocations updated")
            && fields
                .get("authorities")
                .and_then(serde_json::Value::as_u64)
                == Some(authorities)
    })
}

#[test]
fn a_token_is_limited_to_its_uses_and_its_role() {
    scene::run("identity_tokens", async |scene| {
        let settings = manager_settings(scene)?;
        let manager = Darner::start(scene, "manager", "manager", &settings).await?;
        let token = manager.manage(&["token", "create", "--role", "scheduler"])?;
        let start = |name: &str, token: &str, subcommand: &str| -> Result<_> {
            let path = scene.path(format!("{name}.token"));
            std::fs::write(&path, token)?;
            let data = scene.make_directory(format!("data-{name}"))?;
            let address = manager.address("manager")?;
            let mut command = command()?;
            command.arg(subcommand).arg("--data-dir").arg(&data);
            for setting in [
                format!("node.id={name}"),
                "admin.listen=127.0.0.1:0".to_owned(),
                "scheduler.listen=127.0.0.1:0".to_owned(),
                "pieces.advertise=127.0.0.1:9".to_owned(),
                format!("manager.address=https://{address}"),
                format!("identity.token_file={}", path.display()),
            ] {
                command.arg("--set").arg(setting);
            }
            Ok(command)
        };
        let wrong = format!(
            "{}00000000",
            token.trim().get(..token.trim().len() - 8).unwrap_or("")
        );
        // Status 2 means that a restart would not help, as with a file that holds no suitable
        // token.
        for (name, token, subcommand, status, expected_error) in [
            ("wrong", wrong.as_str(), "scheduler", 1, "not know this"),
            ("role", token.as_str(), "mirror", 2, "for a scheduler"),
            ("none", "hunter2", "scheduler", 2, "is not a join token"),
        ] {
            let output = start(name, token, subcommand)?.output()?;
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            let text = text + &String::from_utf8_lossy(&output.stderr);
            ensure!(
                output.status.code() == Some(status),
                "{name}: {:?}\n{text}",
                output.status
            );
            ensure!(
                text.contains(expected_error) && !text.contains("hunter2"),
                "{name}: {text}"
            );
        }
        let path = scene.path("once.token");
        std::fs::write(&path, &token)?;
        let settings = |name: &str| -> Result<_> {
            let address = manager.address("manager")?;
            Ok(darner_e2e::cluster::node(scene, name)?
                .set("scheduler.listen", "127.0.0.1:0")
                .set("manager.address", format!("https://{address}"))
                .set("identity.token_file", path.display().to_string()))
        };
        let mut first = Darner::start(scene, "first", "scheduler", &settings("first")?).await?;
        let output = start("second", &token, "scheduler")?.output()?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let text = text + &String::from_utf8_lossy(&output.stderr);
        ensure!(text.contains("has no uses left"), "{text}");
        // A node that has joined no longer needs its token.
        std::fs::remove_file(&path)?;
        first.stop().await?;
        first.restart().await?;
        let listed = manager.manage(&["token", "list"])?;
        ensure!(listed.contains("1/1"), "{listed}");
        Ok(())
    });
}

mod timed {
    use super::*;

    #[test]
    fn a_revocation_reaches_every_process_within_a_minute() {
        scene::run("identity_revocation", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let cluster = TestCluster::start(scene, &upstream, SHAPE).await?;
            let guest = TestMember::join(scene, &cluster.manager, Role::Mirror, "guest").await?;
            let other = TestMember::join(scene, &cluster.manager, Role::Mirror, "other").await?;
            let ports = ports(&cluster)?;
            let mut open = Vec::new();
            for port in &ports {
                open.push((port, guest.connect(port).await?));
            }
            let started = Instant::now();
            cluster.manager.manage(&["revoke", "guest"])?;
            for (port, mut stream) in open {
                // The connection must close, whatever is sent on it first.
                let mut rest = Vec::new();
                let reading = tokio::io::AsyncReadExt::read_to_end(&mut stream, &mut rest);
                let closed = tokio::time::timeout(Duration::from_secs(60), reading).await;
                closed
                    .ok()
                    .with_context(|| format!("{} stays open", port.name))?
                    .ok();
            }
            let (manager, others) = ports.split_last().context("no ports")?;
            for port in others {
                ensure!(!guest.is_accepted_by(port).await, "{}", port.name);
                ensure!(other.is_accepted_by(port).await, "{}", port.name);
            }
            // The manager accepts guests so that they can join, and refuses their other calls.
            let refused = guest.register(manager, Role::Mirror, "guest").await.err();
            let code = refused.map(|status| status.code());
            ensure!(code == Some(Code::Unauthenticated), "{code:?}");
            let took = started.elapsed();
            check_time(took, Duration::from_secs(60))?;
            cluster.pull_everywhere(&upstream.images.small).await?;
            Ok(())
        });
    }

    #[test]
    fn a_revoked_node_rejoins_with_a_new_token() {
        scene::run("identity_return", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let cluster = TestCluster::start(scene, &upstream, SHAPE).await?;
            let node = cluster.mirrors.first().context("no mirror")?;
            cluster.manager.manage(&["revoke", node.name()])?;
            wait::until_true("the log to report that the old token is refused", || {
                has_logged(node, "joining again failed")
            })
            .await?;
            cluster.manager.join_token("mirror")?;
            let registered = || node.output().matches("registered with the manager").count();
            let before = registered();
            wait::until_true("a new certificate", || {
                has_logged(node, "certificate renewed")
            })
            .await?;
            let renewed = Instant::now();
            wait::until_true("the node to register again", || registered() > before).await?;
            let took = renewed.elapsed();
            check_time(took, Duration::from_secs(10))?;
            cluster.wait_for_nodes().await?;
            let image = &upstream.images.small;
            cluster.pull_everywhere(image).await?;
            upstream.check_read_once(image)
        });
    }

    #[test]
    #[ignore = "./test all: pulls for longer than a certificate lasts"]
    fn certificates_are_renewed_while_pulls_go_on() {
        scene::run("identity_renewal", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let manager = manager_settings(scene)?.set("manager.certificate_lifetime", "18s");
            let cluster = TestCluster::builder(scene, SHAPE)
                .upstream(&upstream)
                .manager(manager)
                .start()
                .await?;
            let started = Instant::now();
            let images = [&upstream.images.tiny, &upstream.images.middle];
            // Outlast the first certificates and the connections made with them.
            while started.elapsed() < Duration::from_secs(22) {
                for image in images {
                    cluster.pull_everywhere(image).await?;
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            for process in processes(&cluster) {
                let metrics = process.metrics().await?;
                let renewals = metrics.sum("darner_identity_renewals_total", "");
                ensure!(renewals >= 2.0, "{}: {renewals} renewals", process.name());
            }
            cluster.pull_everywhere(&upstream.images.big).await?;
            Ok(())
        });
    }
}
