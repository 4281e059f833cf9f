//! Commands that use the manager's API: log in, show and change the cluster.
//!
//! Data goes to standard output, as a table or (`-o json`) as the API sends it; everything else to
//! standard error. Exit status: 0 done, 1 refused, 2 wrong usage, 3 the cluster is not well, 4 the
//! manager or its database cannot be reached, 5 not logged in or not allowed to.

use std::process::ExitCode;

use clap::{Args, Subcommand, ValueEnum};

mod client;
mod clusters;
mod images;
mod jobs;
mod login;
mod people;
mod rules;
mod show;
mod table;
mod tasks;
mod terminal;
mod triggers;
mod waiting;

pub(crate) use login::LoginArgs;

use client::{ClientError, ManagerApiClient};

/// The output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Output {
    Table,
    Json,
}

/// Flags of every such command.
#[derive(Debug, Args)]
struct ClusterFlags {
    /// Output format; json is the API's, with all pages of a list in one
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
    /// Print only ids, one per line
    #[arg(long, short, conflicts_with = "output")]
    quiet: bool,
    /// The file that `darner login` has written [default: ~/.config/darner/login.json]
    #[arg(long, value_name = "FILE")]
    login_file: Option<std::path::PathBuf>,
}

/// The commands that need a login.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show whether the cluster is well, and what to do if not
    Status(show::Status),
    /// List the mirrors, seeds and schedulers
    Nodes(show::Nodes),
    /// List the images on nodes, and remove them
    Images(images::ImagesCommand),
    /// List the running downloads
    Tasks(tasks::TasksCommand),
    /// Show the running downloads, and keep updating
    Top(tasks::TopArgs),
    /// Load images and files onto nodes before clients pull them
    Preheat(jobs::PreheatArgs),
    /// Show, cancel and retry preheat jobs
    #[command(visible_alias = "jobs")]
    Job(jobs::JobsCommand),
    /// Start preheat jobs at times of the day
    Schedule(triggers::ScheduleCommand),
    /// Start preheat jobs when a registry notifies of a push
    Webhook(triggers::Webhook),
    /// Divide nodes into clusters, and set rules for them
    Cluster(clusters::ClustersCommand),
    /// Manage tokens for programs, and tokens for joining the cluster
    Token(people::TokenCommand),
    /// Manage accounts
    User(people::User),
}

impl ClusterCommand {
    pub(crate) async fn run(self) -> ExitCode {
        let ended = match self {
            Self::Status(status) => status.run().await,
            Self::Nodes(nodes) => nodes.run().await,
            Self::Images(images) => images.run().await,
            Self::Tasks(tasks) => tasks.run().await,
            Self::Top(top) => top.run().await,
            Self::Preheat(preheat) => preheat.run().await,
            Self::Job(job) => job.run().await,
            Self::Schedule(schedule) => schedule.run().await,
            Self::Webhook(webhook) => webhook.run().await,
            Self::Cluster(cluster) => cluster.run().await,
            Self::Token(token) => token.run().await,
            Self::User(user) => user.run().await,
        };
        exit_code(ended)
    }
}

fn exit_code(ended: Result<ExitCode, ClientError>) -> ExitCode {
    ended.unwrap_or_else(|error| {
        let status = error.exit_status();
        crate::run::say(format_args!("error: {:#}", anyhow::Error::from(error)));
        ExitCode::from(status)
    })
}

impl ClusterFlags {
    fn client(&self) -> Result<ManagerApiClient, ClientError> {
        ManagerApiClient::logged_in(self.login_file.as_deref())
    }
}
