//! `darner`: one program for every part of the cluster. Each subcommand has a file of its own; what
//! the roles do is in their crates, and only put together here.
//!
//! Exit status: 0 done, 1 failed, 2 wrong usage or settings, 3 the cluster is unhealthy, 4 not
//! reachable, 5 denied, 6 something would change, 130 interrupted (a role: a second time).

#![allow(rustdoc::bare_urls, reason = "comments on arguments are help text")]

use std::pin::Pin;
use std::process::ExitCode;
use std::sync::LazyLock;

use clap::{FromArgMatches as _, Parser, Subcommand};
use darner_cli_client::output;

mod completion;
mod config;
mod controller;
mod demo;
mod doctor;
mod fast_unpack;
mod grammar;
mod helm_test;
mod help;
mod join;
mod leave;
#[cfg(test)]
mod limits_page;
mod manager;
mod manual;
mod mirror;
mod pre_pull_unpacker;
mod pull;
mod run;
mod scheduler;
mod setup;
mod simulate;
mod socket_service;
mod systemd;
mod up;
mod verify;

static VERSION: LazyLock<String> = LazyLock::new(darner_service::version::full);

/// A peer-to-peer pull-through mirror for OCI registries: each layer leaves the registry once per
/// cluster
#[derive(Debug, Parser)]
#[command(
    version = VERSION.as_str(),
    arg_required_else_help = true,
    subcommand_required = true,
    after_help = "To start: `darner up` runs a mirror, and `sudo darner setup` makes container runtimes use it.\n\
                  Nouns are singular or plural, and take list, show and rm: `darner nodes`, `darner node show ID`.\n\
                  For the options of a command: `darner help COMMAND`.\n\n\
                  Exit status: 0 done, 1 failed, 2 wrong usage or settings, 3 the cluster is unhealthy, \
                  4 not reachable, 5 denied, 6 something would change, 130 interrupted."
)]
struct Cli {
    #[command(subcommand)]
    command: DarnerCommand,
}

// `defer` builds only the arguments of the subcommand that is run.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
enum DarnerCommand {
    /// Run a complete mirror for this host, in one process
    Up(up::UpArgs),
    /// Join this host to a cluster, and run its mirror
    Join(join::JoinArgs),
    /// Take this host's stopped mirror out of its cluster
    Leave(leave::LeaveArgs),
    /// Run a mirror, or a seed
    Mirror(run::RoleArgs),
    /// Run a scheduler, which tells nodes where to get each layer
    Scheduler(run::RoleArgs),
    /// Run the manager, which admits nodes and serves the console
    Manager(manager::Manage),
    /// Run the Kubernetes controller, which removes the startup taint of nodes
    #[command(hide = true)]
    Controller(run::RoleArgs),
    /// Wait for the pods of `helm test`
    #[command(hide = true)]
    HelmTest(helm_test::HelmTestArgs),
    /// Show how a small cluster on this machine pulls an image
    Demo(demo::DemoArgs),
    /// Pull images into an OCI image layout, with or without a mirror
    Pull(pull::PullArgs),
    /// Download a file through a mirror, from a URL or from the cluster
    Get(Box<darner_cli_files::get::GetArgs>),
    /// Put a file into the cluster
    Put(darner_cli_files::put::PutArgs),
    /// Read an image through a mirror, and show where each layer comes from
    Verify(verify::VerifyArgs),
    /// Simulate how fast a cluster of any size pulls an image
    Simulate(simulate::SimulateArgs),
    /// Configure this host's container runtimes to use its mirror
    Setup(Box<setup::SetupArgs>),
    /// Undo `darner setup`
    ///
    /// Imported images stay in the mirror's data directory, but this host's runtimes can no longer
    /// pull them.
    Teardown(setup::TeardownArgs),
    /// Have this host's container runtime pull for `darner preheat --unpack`
    #[command(hide = true)]
    Unpacker(pre_pull_unpacker::UnpackerArgs),
    /// Unpack layers for containerd while they download; the chart or `darner setup --fast-unpack`
    /// starts this
    #[command(hide = true)]
    FastUnpack(fast_unpack::FastUnpackArgs),
    /// Find out why pulls on this host fail or bypass the mirror
    Doctor(Box<doctor::Doctor>),
    /// Log in to the manager
    Login(darner_cli_admin::LoginArgs),
    /// Log out, and revoke the login's token
    Logout(darner_cli_admin::LogoutArgs),
    #[command(flatten)]
    Api(darner_cli_admin::ClusterCommand),
    /// Check settings without starting anything
    Config(config::ConfigCommand),
    /// Print the version of this binary
    Version,
    /// Print the tab completion script for a shell
    Completion(completion::CompletionArgs),
    /// Print the completions of a command line, for those scripts
    #[command(hide = true)]
    Complete(completion::CompleteArgs),
    /// Write a manual page for each command
    #[command(hide = true)]
    Manual(manual::Manual),
}

/// Raises the limit on open files: each connection and open blob needs one. The default of about a
/// thousand protects programs that use `select`, which Darner does not.
fn raise_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(MAX_FILES, |maximum| maximum.min(MAX_FILES));
    if current.is_some_and(|current| current < wanted) {
        let raised = Rlimit {
            current: Some(wanted),
            maximum,
        };
        // A lower limit works too: excess connections are refused.
        let _ = setrlimit(Resource::Nofile, raised);
    }
}

/// More than all that listeners and stores ever hold open.
const MAX_FILES: u64 = 1 << 18;

/// Each worker thread keeps memory of its own. Eight can encrypt 50 Gbit/s, and other threads write
/// to the disk.
const MAX_WORKER_THREADS: usize = 8;

/// What tokio would choose, up to the limit.
fn worker_threads() -> usize {
    let configured =
        std::env::var_os("TOKIO_WORKER_THREADS").and_then(|it| it.to_str()?.parse().ok());
    let threads = configured.or_else(|| std::thread::available_parallelism().ok());
    threads.map_or(1, usize::from).min(MAX_WORKER_THREADS)
}

/// Runs the command that the process's arguments name.
pub fn main() -> ExitCode {
    darner_service::version::set_commit(env!("DARNER_COMMIT"));
    let parsed = Cli::from_arg_matches_mut(&mut grammar::parse(std::env::args_os().collect()));
    let command = parsed.unwrap_or_else(|error| error.exit()).command;
    // With pages of 2 MiB an idle process holds a third more memory, mostly unused. Simulations use
    // all of theirs.
    if !matches!(command, DarnerCommand::Simulate(_)) {
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }
    // Memory holds clients' credentials: disable core dumps, and let only root attach.
    let _ = rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable);
    raise_file_limit();
    if let DarnerCommand::FastUnpack(args) = &command
        && !args.probe
        && let Err(error) = fast_unpack::leave_network()
    {
        output::say(format_args!("error: {error:#}"));
        return ExitCode::FAILURE;
    }
    // Fails only if a provider is installed already, which cannot happen here.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let mut runtime = match command {
        // Their transfers all run in one task. Connections on other threads would have to wake that
        // task for each chunk.
        DarnerCommand::Get(_) | DarnerCommand::Api(darner_cli_admin::ClusterCommand::Import(_)) => {
            tokio::runtime::Builder::new_current_thread()
        }
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = match runtime
        .worker_threads(worker_threads())
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            output::say(format_args!(
                "error: the async runtime cannot start: {error}"
            ));
            return ExitCode::FAILURE;
        }
    };
    let status = runtime.block_on(run(command));
    // Graceful shutdown is done, and the threads end with the process. Joining them would wait for
    // one that hangs in a system call. Detaching one while it ends can crash: glibc's
    // `pthread_detach` then reads a stack that is unmapped (its bug 19951).
    std::mem::forget(runtime);
    status
}

/// Runs a command. The future is boxed, because the runtime would otherwise have a copy of each
/// command's code for every way that it can block on one.
fn run(command: DarnerCommand) -> Pin<Box<dyn Future<Output = ExitCode>>> {
    Box::pin(async {
        match command {
            DarnerCommand::Up(args) => up::run(args).await,
            DarnerCommand::Join(args) => join::run(args).await,
            DarnerCommand::Leave(args) => leave::run(args).await,
            DarnerCommand::Mirror(args) => mirror::run(args).await,
            DarnerCommand::Scheduler(args) => scheduler::run(args).await,
            DarnerCommand::Manager(args) => manager::run(args).await,
            DarnerCommand::Controller(args) => controller::run(args).await,
            DarnerCommand::HelmTest(args) => helm_test::run(args).await,
            DarnerCommand::Demo(args) => demo::run(args).await,
            DarnerCommand::Pull(args) => output::interruptible(pull::run(args)).await,
            DarnerCommand::Get(args) => {
                output::interruptible(darner_cli_files::get::run(*args)).await
            }
            DarnerCommand::Put(args) => darner_cli_files::put::run(args).await,
            DarnerCommand::Verify(args) => verify::run(args).await,
            DarnerCommand::Login(login) => login.run().await,
            DarnerCommand::Logout(logout) => logout.run().await,
            DarnerCommand::Version => output::result(format_args!("darner {}\n", *VERSION)),
            DarnerCommand::Api(command) => command.run().await,
            DarnerCommand::Config(config) => config.run(),
            DarnerCommand::Completion(completion) => completion.run(),
            DarnerCommand::Complete(complete) => complete.run(),
            DarnerCommand::Manual(manual) => manual.run(),
            DarnerCommand::Simulate(args) => simulate::run(&args),
            DarnerCommand::Doctor(args) => doctor::run(*args).await,
            DarnerCommand::Unpacker(args) => pre_pull_unpacker::run(args).await,
            DarnerCommand::FastUnpack(args) => fast_unpack::run(args).await,
            DarnerCommand::Setup(args) => setup::setup(*args).await,
            DarnerCommand::Teardown(args) => setup::teardown(&args),
        }
    })
}
