//! Commands that use the manager's API: log in, show and change the cluster.
//!
//! Each kind of item is an [`ApiCollection`](collection::ApiCollection): a path and a table.
//! Listing, creating, changing and removing are the same for all of them, and so are `-o json`,
//! `-q` and the completion of ids.
//!
//! Data goes to standard output, everything else to standard error. Exit status: 0 done, 1 refused,
//! 2 wrong usage, 3 the cluster is unhealthy, 4 the manager or its database cannot be reached, 5
//! not logged in or not authorised.
#![allow(
    missing_debug_implementations,
    reason = "types are public only for the crates beside this one"
)]
#![allow(rustdoc::bare_urls, reason = "comments on arguments are help text")]

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};

mod cells;
mod client;
mod cluster_document;
mod clusters;
mod collection;
mod disk;
pub mod images;
mod import;
mod imports;
mod job_tables;
mod job_target;
mod jobs;
pub mod live_names;
mod login;
mod login_variables;
mod logout;
mod mirror_client;
mod name_list;
mod nodes;
mod outage;
mod output;
mod paths;
mod pins;
mod pull_source;
mod pulls;
mod registry_flags;
mod rollout;
mod rules;
mod savings;
mod status;
mod table;
mod tasks;
mod terminal;
mod tokens;
mod triggers;
mod users;
pub mod verbs;
mod waiting;
mod with_json;

pub use client::local_socket;
pub use login::{LoginArgs, read_new_password};
pub use logout::LogoutArgs;
pub use output::OutputFlags;
pub use tokens::{JoinTokenOutput, LOCAL_JOIN_TOKENS};
pub use with_json::WithJson;

use client::{ClientError, ManagerApiClient};
use collection::ApiSession;

// The structs here have no doc comments, because clap would show them as the help of each command.

#[derive(Debug, Args)]
pub(crate) struct ClusterFlags {
    #[command(flatten)]
    output: OutputFlags,
    /// The file that `darner login` wrote [default: ~/.config/darner/login.json]
    #[arg(long, global = true, display_order = 102, value_name = "FILE")]
    login_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct ApiCommand<T: Args> {
    #[command(flatten)]
    command: T,
    #[command(flatten)]
    flags: ClusterFlags,
}

#[derive(Debug, Args)]
pub struct ApiCommandGroup<T: Subcommand> {
    #[command(subcommand)]
    command: T,
    #[command(flatten)]
    flags: ClusterFlags,
}

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the health of the cluster, and how to fix each problem
    Status(ApiCommand<status::StatusArgs>),
    /// List the mirrors, seeds and schedulers
    #[command(alias = "node")]
    Nodes(ApiCommand<nodes::NodesArgs>),
    /// List the images on nodes, and remove them
    Images(ApiCommand<images::ImagesCommand>),
    // Not an alias, since `images` takes `list` as a name to filter by.
    /// List the images on nodes, and remove them
    #[command(hide = true)]
    Image(ApiCommand<images::SingularImageCommand>),
    /// Import images from a disk, for air-gapped clusters
    Import(ApiCommand<import::ImportArgs>),
    /// Show which nodes have an image, are pulling it, and lack it
    Rollout(ApiCommand<rollout::RolloutArgs>),
    /// List recent pulls, and show why one was slow or bypassed the mirror
    Pulls(ApiCommand<pulls::PullsCommand>),
    /// Show the traffic that was saved, and the images that saved most
    Savings(ApiCommand<savings::SavingsArgs>),
    /// List the images, models and files that fill a node's disk
    Disk(ApiCommand<disk::DiskArgs>),
    /// List the running tasks: the layers and files that nodes are downloading
    #[command(alias = "task")]
    Tasks(ApiCommand<tasks::TasksCommand>),
    /// Show the running tasks, and keep updating
    #[command(hide = true)]
    Top(ApiCommand<tasks::TopArgs>),
    /// Pre-pull images, models and files onto nodes
    #[command(visible_alias = "pre-pull")]
    Preheat(ApiCommand<jobs::PreheatArgs>),
    /// Show, cancel and retry pre-pull jobs
    #[command(visible_alias = "jobs")]
    Job(ApiCommandGroup<jobs::JobSubcommand>),
    /// Keep images and models on nodes, also on those that join later
    #[command(alias = "pins")]
    Pin(ApiCommandGroup<pins::PinSubcommand>),
    /// Pre-pull images on a cron schedule
    #[command(alias = "schedules")]
    Schedule(ApiCommandGroup<triggers::ScheduleSubcommand>),
    /// Pre-pull images when a registry reports a push
    #[command(alias = "webhooks")]
    Webhook(ApiCommandGroup<triggers::WebhookSubcommand>),
    /// Divide nodes into clusters, and set rules for them
    #[command(alias = "clusters")]
    Cluster(ApiCommandGroup<clusters::ClusterSubcommand>),
    /// Manage API tokens and join tokens
    #[command(alias = "tokens")]
    Token(ApiCommandGroup<tokens::TokenSubcommand>),
    /// Manage accounts
    #[command(alias = "users")]
    User(ApiCommandGroup<users::UserSubcommand>),
}

impl ClusterCommand {
    pub async fn run(self) -> ExitCode {
        exit_code(self.dispatch().await)
    }

    async fn dispatch(self) -> Result<ExitCode, ClientError> {
        match self {
            Self::Status(it) => return it.command.run(it.flags).await,
            Self::Preheat(it) => return it.command.run(&it.flags.session()?).await,
            Self::Job(it) => return it.command.run(&it.flags.session()?).await,
            Self::Rollout(it) => return it.command.run(&it.flags.session()?).await,
            Self::Import(it) => return it.command.run(&it.flags).await,
            Self::Nodes(it) => it.command.run(&it.flags.session()?).await?,
            Self::Images(it) => return it.command.run(it.flags).await,
            Self::Image(it) => return it.command.run(it.flags).await,
            Self::Pulls(it) => it.command.run(&it.flags).await?,
            Self::Savings(it) => it.command.run(&it.flags).await?,
            Self::Disk(it) => it.command.run(&it.flags).await?,
            Self::Tasks(it) => it.command.run(&it.flags.session()?).await?,
            Self::Top(it) => it.command.run(&it.flags.session()?).await?,
            Self::Pin(it) => it.command.run(&it.flags.session()?).await?,
            Self::Schedule(it) => it.command.run(&it.flags.session()?).await?,
            Self::Webhook(it) => it.command.run(&it.flags.session()?).await?,
            Self::Cluster(it) => it.command.run(&it.flags.session()?).await?,
            Self::Token(it) => it.command.run(&it.flags.session()?).await?,
            Self::User(it) => it.command.run(&it.flags.session()?).await?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn exit_code(result: Result<ExitCode, ClientError>) -> ExitCode {
    result.unwrap_or_else(|error| {
        let status = error.exit_status();
        darner_cli_client::output::say(format_args!("error: {:#}", anyhow::Error::from(error)));
        ExitCode::from(status)
    })
}

impl ClusterFlags {
    fn session(self) -> Result<ApiSession, ClientError> {
        Ok(ApiSession {
            client: ManagerApiClient::logged_in(self.login_file.as_deref())?,
            output: self.output,
        })
    }
}
