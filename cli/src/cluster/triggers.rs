//! `darner schedule` and `darner webhook`: triggers that start jobs automatically.

use clap::{Subcommand, ValueEnum};
use serde::Serialize;
use serde_json::{Value, json};

use super::cells;
use super::client::{ClientError, NO_FILTER};
use super::collection::{ApiCollection, ApiSession};
use super::job_target::JobTargetArgs;
use super::live_names;
use super::name_list::NameListArgs;
use super::table::ColumnFit::{Below, Omit, Shorten};
use super::table::{CliTable, column, formatted};

const SCHEDULES: ApiCollection = ApiCollection {
    path: "/api/v1/schedules",
    table: CliTable {
        id: "name",
        columns: &[
            column("NAME", "/name"),
            column("CRON", "/cron"),
            formatted("NEXT", "/next_ms", cells::time),
            formatted("TO", "/job", cells::target).or(Omit),
            column("LAST JOB", "/last_job"),
            column("TROUBLE", "/trouble").or(Below),
            formatted("IMAGES AND FILES", "/job", cells::content_cell).or(Below),
        ],
    },
};

const NEW_SCHEDULE: CliTable = CliTable {
    id: "name",
    columns: &[
        column("NAME", "/name"),
        formatted("NEXT", "/next_ms", cells::time),
        column("TROUBLE", "/trouble").or(Below),
    ],
};

const WEBHOOKS: ApiCollection = ApiCollection {
    path: "/api/v1/webhooks",
    table: CliTable {
        id: "name",
        columns: &[
            column("NAME", "/name"),
            column("KIND", "/kind"),
            column("REGISTRY", "/registry").or(Shorten),
            formatted("TO", "", cells::target).or(Omit),
            formatted("REPOSITORIES", "/repositories", cells::with_spaces).or(Below),
        ],
    },
};

/// `-q` prints the secret, which cannot be read later.
const NEW_WEBHOOK: CliTable = CliTable {
    id: "secret",
    columns: &[column("PATH", "/path"), column("SECRET", "/secret")],
};

#[derive(Debug, Subcommand)]
pub(crate) enum ScheduleSubcommand {
    /// List the schedules, each with its last job
    #[command(alias = "ls")]
    List,
    /// Create a schedule
    Create {
        /// Name of the schedule
        name: String,
        /// Minute, hour, day of the month, month and day of the week, in UTC
        #[arg(long, value_name = "EXPRESSION")]
        cron: String,
        #[command(flatten)]
        names: NameListArgs,
        #[command(flatten)]
        target: Box<JobTargetArgs>,
    },
    /// Remove a schedule; the jobs that it has started stay
    #[command(alias = "rm")]
    Remove {
        /// The schedule
        #[arg(add = live_names::ids(&SCHEDULES, "/cron"))]
        name: String,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum WebhookKindArg {
    /// A webhook of a Harbor project
    Harbor,
    /// Notifications of a distribution registry
    Distribution,
    /// A webhook of GitHub, for packages
    Github,
}

#[derive(Debug, Subcommand)]
pub(crate) enum WebhookSubcommand {
    /// List the webhooks, without their secrets
    #[command(alias = "ls")]
    List,
    /// Create a webhook, and print its path and secret; the secret is not shown again
    Create {
        /// Name of the webhook
        name: String,
        /// Kind of registry
        #[arg(long)]
        kind: WebhookKindArg,
        /// The registry, by the name that nodes use
        #[arg(long)]
        registry: String,
        /// Its repositories: a name, team/* for all below team, or * for all
        #[arg(required = true, value_name = "REPOSITORY")]
        repositories: Vec<String>,
        #[command(flatten)]
        target: Box<JobTargetArgs>,
    },
    /// Remove a webhook; the jobs that it has started stay
    #[command(alias = "rm")]
    Remove {
        /// The webhook
        #[arg(add = live_names::ids(&WEBHOOKS, "/registry"))]
        name: String,
    },
}

impl ScheduleSubcommand {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        match self {
            Self::List => api.print_list(&SCHEDULES, NO_FILTER).await,
            Self::Remove { name } => api.remove(&SCHEDULES, &name).await,
            Self::Create {
                name,
                cron,
                names,
                target,
            } => create_schedule(api, &name, &cron, target.job_body(&names.read()?)).await,
        }
    }
}

pub(super) async fn create_schedule(
    api: &ApiSession,
    name: &str,
    cron: &str,
    job: Value,
) -> Result<(), ClientError> {
    let body = json!({ "name": name, "cron": cron, "job": job });
    let schedule = api.create(&SCHEDULES, &body).await?;
    api.output.item(&NEW_SCHEDULE, &schedule);
    Ok(())
}

impl WebhookSubcommand {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        match self {
            Self::List => api.print_list(&WEBHOOKS, NO_FILTER).await,
            Self::Remove { name } => api.remove(&WEBHOOKS, &name).await,
            Self::Create {
                name,
                kind,
                registry,
                repositories,
                target,
            } => {
                let hook =
                    json!({ "kind": kind, "registry": registry, "repositories": repositories });
                let body = json!({ "name": name, "hook": target.added_to(hook) });
                let webhook = api.create(&WEBHOOKS, &body).await?;
                api.output.item(&NEW_WEBHOOK, &webhook);
                Ok(())
            }
        }
    }
}
