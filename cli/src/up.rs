//! `darner up`: manager, scheduler and one seed in a single process, on loopback unless `--listen`
//! is given.
//!
//! The parts are those of a cluster, started in the order in which they need each other's address,
//! so that any of their ports may be 0.

use std::cell::Cell;
use std::io::{self, IsTerminal as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::ExitCode;

use darner_cli_client::output;
use darner_manager_server::ManagerInstance;
use darner_proto::id::Role;
use darner_service::secret::Secret;
use darner_service_directory::own_address::ColocatedRoles;
use darner_service_identity::ProcessIdentity;
use darner_service_settings::config::ProcessCommand;

use crate::run::{self, NamedListenAddress, RoleArgs, RoleProcess};
use crate::systemd::{self, ServiceRole};
use crate::{mirror, scheduler};

mod live;
mod served;
pub(crate) mod welcome;

use live::LiveStatusLine;

#[derive(Debug, clap::Args)]
pub(crate) struct UpArgs {
    /// Let other hosts join: serve the cluster's ports on this address, or on all
    #[arg(long, value_name = "IP", num_args = 0..=1, default_missing_value = "::")]
    listen: Option<IpAddr>,
    /// Leave it running as a systemd service, with the data of an earlier run; needs root
    #[arg(long, conflicts_with = "config")]
    service: bool,
    /// With --service, also run `darner setup` once the mirror is ready
    #[arg(long, requires = "service")]
    setup: bool,
    #[command(flatten)]
    args: RoleArgs,
}

/// Runs until a signal, or until the service is ready.
pub(crate) async fn run(
    UpArgs {
        listen,
        service,
        setup,
        args,
    }: UpArgs,
) -> ExitCode {
    if service {
        return systemd::install(ServiceRole::Up { listen }, args, setup).await;
    }
    let brief = args.brief_log();
    let live = io::stderr().is_terminal().then(LiveStatusLine::new);
    let start_log = |log: &_| match &live {
        Some(live) => live.start_log(&brief(log)),
        None => run::plain_log(log),
    };
    let mut process = match RoleProcess::new(ProcessCommand::Up, args, start_log) {
        Ok(process) => process,
        Err(exit_code) => return exit_code,
    };
    if let Some(ip) = listen {
        let settings = &mut process.settings;
        settings.manager.listen.set_ip(ip);
        settings.scheduler.listen.set_ip(ip);
        settings.pieces.listen.set_ip(ip);
    }
    let setup_link = Cell::new(None);
    let start = async |process: &mut RoleProcess| start(process, &setup_link).await;
    let when_ready = async |process: &RoleProcess, bound: &[NamedListenAddress]| {
        let text = welcome::text(&process.settings, bound, setup_link.take());
        // Standard output may be closed.
        let _ = output::show(format_args!("{text}"));
        if let Some(live) = &live {
            match live.follow(&process.metrics).await {}
        }
    };
    let exit_code = process.run(start, when_ready).await;
    if let Some(live) = &live {
        live.clear();
    }
    exit_code
}

async fn start(
    process: &mut RoleProcess,
    setup_link: &Cell<Option<Secret>>,
) -> anyhow::Result<Vec<NamedListenAddress>> {
    let RoleProcess {
        settings,
        metrics,
        identity,
        health,
        shutdown,
        ..
    } = process;
    if settings.manager.address.is_some() || !settings.scheduler.addresses.is_empty() {
        tracing::warn!(
            "[manager] address and [scheduler] addresses mean nothing to `darner up`: it has its own"
        );
    }
    let manager = ManagerInstance::bind(settings, metrics, health, identity, shutdown).await?;
    let manager = manager.beside(ColocatedRoles::of(ProcessCommand::Up, settings));
    let mut bound = manager.addresses();
    setup_link.set(manager.setup_link());
    // On a terminal the summary is enough.
    if !io::stdout().is_terminal() {
        crate::manager::print_setup_link(&manager);
    }
    settings.scheduler.addresses.clear();
    let address = address_of("manager", &bound);
    settings.manager.address = address.map(|address| manager.url(reachable(address)));
    let authority = manager.authority().cloned();
    manager.serve();
    let of = async |role: Role| match &authority {
        Some(authority) => {
            let issuer = authority.issuer(role.into(), settings.node.id.clone());
            ProcessIdentity::issued(issuer, identity, shutdown).await
        }
        None => Ok(ProcessIdentity::insecure(identity)),
    };
    let (scheduler_identity, mirror_identity) =
        (of(Role::Scheduler).await?, of(settings.mirror.role).await?);
    bound.extend(scheduler::serve(process, scheduler_identity).await?);
    bound.extend(mirror::serve(process, mirror_identity).await?);
    Ok(bound)
}

/// The address of the named listener.
pub(crate) fn address_of(listener: &str, bound: &[NamedListenAddress]) -> Option<SocketAddr> {
    let found = bound.iter().find(|(name, _)| *name == listener);
    found.map(|(_, address)| *address)
}

/// `address` as this host can connect to it: a wildcard is reached over loopback.
pub(crate) fn reachable(address: SocketAddr) -> SocketAddr {
    let ip = match address.ip() {
        // A listener on the wildcard of IPv6 accepts IPv4 too, and a host may lack `::1`.
        ip if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, address.port())
}
