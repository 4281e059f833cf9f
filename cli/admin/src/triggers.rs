//! `darner schedule` and `darner webhook`: triggers that start jobs automatically.

use clap::{Subcommand, ValueEnum};
use darner_api::plan::JobPlan;
use darner_api::triggers::{Hook, MadeHook, NewHook, NewSchedule, RegistryKind, Schedule};

use super::cells;
use super::client::{ClientError, NO_FILTER, parse_name};
use super::collection::{ApiCollection, ApiSession};
use super::job_target::JobTargetArgs;
use super::live_names;
use super::name_list::NameListArgs;
use super::table::ColumnFit::{Below, Keep, Omit, Shorten};
use super::table::{ApiTable, CliTable, column};
use super::with_json::WithJson;

const SCHEDULES: ApiCollection<Schedule> = ApiCollection {
    path: "/api/v1/schedules",
    table: CliTable {
        id: |it| it.name.clone(),
        columns: &[
            column("NAME", Keep, |it| it.name.clone()),
            column("CRON", Keep, |it| it.cron.clone()),
            column("NEXT", Keep, next_cell),
            column("TO", Omit, |it| cells::target(&it.job.to, it.job.unpack)),
            column("LAST JOB", Keep, |it| cells::optional(&it.last_job)),
            column("TROUBLE", Below, |it| cells::optional(&it.trouble)),
            column("IMAGES AND FILES", Below, |it| cells::content_cell(&it.job)),
        ],
    },
};

const NEW_SCHEDULE: ApiTable<Schedule> = CliTable {
    id: |it| it.name.clone(),
    columns: &[
        column("NAME", Keep, |it| it.name.clone()),
        column("NEXT", Keep, next_cell),
        column("TROUBLE", Below, |it| cells::optional(&it.trouble)),
    ],
};

fn next_cell(schedule: &WithJson<Schedule>) -> String {
    cells::time(schedule.next_ms)
}

const WEBHOOKS: ApiCollection<Hook> = ApiCollection {
    path: "/api/v1/webhooks",
    table: CliTable {
        id: |it| it.name.clone(),
        columns: &[
            column("NAME", Keep, |it| it.name.clone()),
            column("KIND", Keep, |it| it.text("/kind")),
            column("REGISTRY", Shorten, |it| it.settings.registry.clone()),
            column("TO", Omit, |it| {
                cells::target(&it.settings.to, it.settings.unpack)
            }),
            column("REPOSITORIES", Below, |it| {
                it.settings.repositories.join(" ")
            }),
        ],
    },
};

/// `-q` prints the secret, which cannot be read later.
const NEW_WEBHOOK: ApiTable<MadeHook> = CliTable {
    id: |it| it.secret.clone(),
    columns: &[
        column("PATH", Keep, |it| it.path.clone()),
        column("SECRET", Keep, |it| it.secret.clone()),
    ],
};

#[derive(Debug, Subcommand)]
pub enum ScheduleSubcommand {
    /// List the schedules, each with its last job
    #[command(alias = "ls")]
    List,
    /// Show a schedule
    Show {
        /// The schedule
        #[arg(add = live_names::ids(&SCHEDULES, |it| it.cron.clone()))]
        name: String,
    },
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
    #[command(visible_alias = "rm", alias = "delete")]
    Remove {
        /// The schedule
        #[arg(add = live_names::ids(&SCHEDULES, |it| it.cron.clone()))]
        name: String,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum WebhookKindArg {
    /// A webhook of a Harbor project
    Harbor,
    /// Notifications of a distribution registry
    Distribution,
    /// A webhook of GitHub, for packages
    Github,
}

#[derive(Debug, Subcommand)]
pub enum WebhookSubcommand {
    /// List the webhooks, without their secrets
    #[command(alias = "ls")]
    List,
    /// Show a webhook, without its secret
    Show {
        /// The webhook
        #[arg(add = live_names::ids(&WEBHOOKS, |it| it.settings.registry.clone()))]
        name: String,
    },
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
    #[command(visible_alias = "rm", alias = "delete")]
    Remove {
        /// The webhook
        #[arg(add = live_names::ids(&WEBHOOKS, |it| it.settings.registry.clone()))]
        name: String,
    },
}

impl ScheduleSubcommand {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        match self {
            Self::List => api.print_list(&SCHEDULES, NO_FILTER).await,
            Self::Show { name } => api.show(&SCHEDULES, &name).await,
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
    job: JobPlan,
) -> Result<(), ClientError> {
    let body = NewSchedule {
        name: parse_name(name)?,
        cron: cron.to_owned(),
        job,
    };
    let schedule = api.create(&SCHEDULES, &body).await?;
    api.output.item(&NEW_SCHEDULE, &schedule);
    Ok(())
}

impl WebhookSubcommand {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        match self {
            Self::List => api.print_list(&WEBHOOKS, NO_FILTER).await,
            Self::Show { name } => api.show(&WEBHOOKS, &name).await,
            Self::Remove { name } => api.remove(&WEBHOOKS, &name).await,
            Self::Create {
                name,
                kind,
                registry,
                repositories,
                target,
            } => {
                let body = NewHook {
                    name: parse_name(&name)?,
                    hook: target.webhook_body(kind.into(), registry, repositories),
                };
                let webhook = api.create(&WEBHOOKS, &body).await?;
                api.output.item(&NEW_WEBHOOK, &webhook);
                Ok(())
            }
        }
    }
}

impl From<WebhookKindArg> for RegistryKind {
    fn from(given: WebhookKindArg) -> Self {
        match given {
            WebhookKindArg::Harbor => Self::Harbor,
            WebhookKindArg::Distribution => Self::Distribution,
            WebhookKindArg::Github => Self::Github,
        }
    }
}
