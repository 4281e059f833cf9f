//! `darner mirror`: a node's mirror, or a seed by `[mirror] role`. With `[gossip] enabled` a
//! scheduler runs beside it.

use std::process::ExitCode;
use std::sync::Arc;

use darner_mirror::server::{MirrorProcess, MirrorServer};
use darner_scheduler::server::BoundScheduler;
use darner_service_identity::ProcessIdentity;
use darner_service_kubernetes::add_topology_labels;
use darner_service_settings::config::ProcessCommand;

use crate::run::{self, NamedListenAddress, RoleArgs, RoleProcess};
use crate::setup::covers::NodeRuntimes;
use crate::setup::{authorities, watch};
use crate::up::address_of;

/// Runs until a signal.
pub(crate) async fn run(args: RoleArgs) -> ExitCode {
    run::role(ProcessCommand::Mirror, args, start).await
}

pub(crate) async fn start(process: &mut RoleProcess) -> anyhow::Result<Vec<NamedListenAddress>> {
    add_topology_labels(&mut process.settings).await;
    let source = process.certificate_source(process.settings.mirror.role)?;
    let identity = source.start(&process.identity, &process.health, &process.shutdown);
    let identity = identity.await?;
    let mut bound = Vec::new();
    if process.settings.gossip.enabled {
        let scheduler = BoundScheduler::bind_embedded(
            &process.settings,
            &process.metrics,
            &process.health,
            identity.clone(),
            &process.shutdown,
        )
        .await?;
        bound.extend(scheduler.addresses());
        scheduler.serve();
        // Gossip advertises the port that was actually bound.
        if let Some((_, address)) = bound.last() {
            process.settings.scheduler.listen.set_port(address.port());
        }
    }
    bound.extend(serve(process, identity).await?);
    Ok(bound)
}

pub(crate) async fn serve(
    process: &RoleProcess,
    identity: ProcessIdentity,
) -> anyhow::Result<Vec<NamedListenAddress>> {
    let (settings, health, shutdown) = (&process.settings, &process.health, &process.shutdown);
    let around = MirrorProcess {
        command: process.command,
        authorities: Some(authorities::of_node(settings)),
    };
    let mut mirror = MirrorServer::bind(
        around,
        settings,
        &process.metrics,
        health,
        identity,
        shutdown,
    )
    .await?;
    let bound = mirror.addresses();
    if let Some(registry) = address_of("registry", &bound) {
        let runtimes = NodeRuntimes::new(settings, registry, mirror.runtime_requests());
        mirror.report_runtimes(Arc::new(runtimes));
        watch::start(
            settings,
            registry,
            mirror.runtime_requests(),
            health,
            shutdown,
        );
    }
    mirror.serve();
    Ok(bound)
}
