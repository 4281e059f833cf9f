//! `darner mirror`: a node's mirror, or a seed by `[mirror] role`. With `[gossip] enabled` a scheduler
//! runs beside it.

use std::process::ExitCode;

use darner_mirror::server::MirrorServer;
use darner_scheduler::server::BoundScheduler;
use darner_service::config::ProcessCommand;
use darner_service::identity::ProcessIdentity;
use darner_service::kubernetes::add_topology_labels;

use crate::run::{self, NamedListenAddress, RoleArgs, RoleProcess};
use crate::setup::watch;
use crate::up::address_of;

/// Runs until a signal.
pub(crate) async fn run(args: RoleArgs) -> ExitCode {
    run::role(ProcessCommand::Mirror, args, start).await
}

pub(crate) async fn start(process: &mut RoleProcess) -> anyhow::Result<Vec<NamedListenAddress>> {
    let RoleProcess {
        settings,
        metrics,
        identity,
        health,
        shutdown,
        ..
    } = process;
    add_topology_labels(settings).await;
    let identity =
        ProcessIdentity::open(settings, settings.mirror.role, identity, shutdown).await?;
    let mut bound = Vec::new();
    if settings.gossip.enabled {
        let own = identity.clone();
        let scheduler =
            BoundScheduler::bind_embedded(settings, metrics, health, own, shutdown).await?;
        bound.extend(scheduler.addresses());
        scheduler.serve();
        // Gossip advertises the port that was actually bound.
        if let Some((_, address)) = bound.last() {
            settings.scheduler.listen.set_port(address.port());
        }
    }
    let mirror = MirrorServer::bind(settings, metrics, health, identity, shutdown).await?;
    bound.extend(mirror.addresses());
    if let Some(registry) = address_of("registry", &bound) {
        watch::start(settings, registry, health, shutdown);
    }
    mirror.serve();
    Ok(bound)
}
