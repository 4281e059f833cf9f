//! `darner schedule` and `darner webhook`: triggers that start jobs automatically.

use std::process::ExitCode;

use clap::{Args, Subcommand, ValueEnum};
use reqwest::Method;
use serde_json::{Value, json};

use super::client::ClientError;
use super::jobs::{JobTargetArgs, names};
use super::people::{print, segment};
use super::table::{self, string};
use super::{ClusterFlags, Output};

const SCHEDULES: &str = "/api/v1/schedules";
const WEBHOOKS: &str = "/api/v1/webhooks";

/// Start preheat jobs at times of the day
#[derive(Debug, Args)]
pub(crate) struct ScheduleCommand {
    #[command(subcommand)]
    what: ScheduleSubcommand,
}

#[derive(Debug, Subcommand)]
enum ScheduleSubcommand {
    /// List the schedules, each with its last job
    List {
        #[command(flatten)]
        common: ClusterFlags,
    },
    /// Create a schedule
    Create {
        #[command(flatten)]
        common: ClusterFlags,
        /// Name of the schedule
        name: String,
        /// Minute, hour, day of the month, month and day of the week, in UTC
        #[arg(long, value_name = "EXPRESSION")]
        cron: String,
        /// Images by their full names, such as docker.io/library/debian:12, and files by their URLs
        #[arg(required = true, value_name = "IMAGE|URL")]
        names: Vec<String>,
        #[command(flatten)]
        how: JobTargetArgs,
    },
    /// Remove a schedule; the jobs that it has started stay
    Remove {
        #[command(flatten)]
        common: ClusterFlags,
        name: String,
    },
}

/// Start preheat jobs when a registry notifies of a push
#[derive(Debug, Args)]
pub(crate) struct Webhook {
    #[command(subcommand)]
    what: WebhookSubcommand,
}

/// The kind of registry.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum WebhookKindArg {
    /// A webhook of a Harbor project
    Harbor,
    /// Notifications of a distribution registry
    Distribution,
    /// A webhook of GitHub, for packages
    Github,
}

#[derive(Debug, Subcommand)]
enum WebhookSubcommand {
    /// List the webhooks, without their secrets
    List {
        #[command(flatten)]
        common: ClusterFlags,
    },
    /// Create a webhook, and print its path and secret; the secret is not shown again
    Create {
        #[command(flatten)]
        common: ClusterFlags,
        /// Name of the webhook
        name: String,
        /// Kind of registry
        #[arg(long)]
        kind: WebhookKindArg,
        /// The registry, by the name that nodes use
        #[arg(long)]
        registry: String,
        /// Repositories in it: by name, team/* for all below, or *
        #[arg(required = true, value_name = "REPOSITORY")]
        repositories: Vec<String>,
        #[command(flatten)]
        how: JobTargetArgs,
    },
    /// Remove a webhook; the jobs that it has started stay
    Remove {
        #[command(flatten)]
        common: ClusterFlags,
        name: String,
    },
}

impl WebhookKindArg {
    fn as_str(self) -> &'static str {
        match self {
            Self::Harbor => "harbor",
            Self::Distribution => "distribution",
            Self::Github => "github",
        }
    }
}

impl ScheduleCommand {
    pub(super) async fn run(self) -> Result<ExitCode, ClientError> {
        match self.what {
            ScheduleSubcommand::List { common } => {
                let schedules = common.client()?.list(SCHEDULES).await?;
                let columns: &[table::CliTableColumn] = &[
                    ("NAME", |item| string(item, "name")),
                    ("CRON", |item| string(item, "cron")),
                    ("NEXT", |item| table::time(&item["next_ms"])),
                    ("TO", |item| string(&item["job"], "to")),
                    ("LAST JOB", |item| string(item, "last_job")),
                    ("TROUBLE", |item| string(item, "trouble")),
                    ("IMAGES AND FILES", |item| names(&item["job"]).join(" ")),
                ];
                print(&common, columns, schedules);
            }
            ScheduleSubcommand::Create {
                common,
                name,
                cron,
                names,
                how,
            } => {
                create(&common, &name, &cron, how.job_body(&names)).await?;
            }
            ScheduleSubcommand::Remove { common, name } => {
                remove(&common, SCHEDULES, &name).await?
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Creates a schedule that starts `job`.
pub(super) async fn create(
    common: &ClusterFlags,
    name: &str,
    cron: &str,
    job: Value,
) -> Result<(), ClientError> {
    let client = common.client()?;
    let body = json!({ "name": name, "cron": cron, "job": job });
    let made = client.json(client.request(Method::POST, SCHEDULES).json(&body));
    let made = made.await?;
    match common.output {
        Output::Json => table::print_json(&made),
        Output::Table => {
            let columns: &[table::CliTableColumn] = &[
                ("NAME", |item| string(item, "name")),
                ("NEXT", |item| table::time(&item["next_ms"])),
                ("TROUBLE", |item| string(item, "trouble")),
            ];
            table::print(columns, &[made]);
        }
    }
    Ok(())
}

impl Webhook {
    pub(super) async fn run(self) -> Result<ExitCode, ClientError> {
        match self.what {
            WebhookSubcommand::List { common } => {
                let hooks = common.client()?.list(WEBHOOKS).await?;
                let columns: &[table::CliTableColumn] = &[
                    ("NAME", |item| string(item, "name")),
                    ("KIND", |item| string(item, "kind")),
                    ("REGISTRY", |item| string(item, "registry")),
                    ("TO", |item| string(item, "to")),
                    ("REPOSITORIES", |item| table::words(&item["repositories"])),
                ];
                print(&common, columns, hooks);
            }
            WebhookSubcommand::Create {
                common,
                name,
                kind,
                registry,
                repositories,
                how,
            } => {
                let client = common.client()?;
                let hook = how.body(json!({
                    "kind": kind.as_str(), "registry": registry, "repositories": repositories
                }));
                let body = json!({ "name": name, "hook": hook });
                let made = client.json(client.request(Method::POST, WEBHOOKS).json(&body));
                let made = made.await?;
                match common.output {
                    Output::Json => table::print_json(&made),
                    Output::Table => {
                        let columns: &[table::CliTableColumn] = &[
                            ("PATH", |item| string(item, "path")),
                            ("SECRET", |item| string(item, "secret")),
                        ];
                        table::print(columns, &[made]);
                    }
                }
            }
            WebhookSubcommand::Remove { common, name } => remove(&common, WEBHOOKS, &name).await?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

pub(super) async fn remove(
    common: &ClusterFlags,
    all: &str,
    name: &str,
) -> Result<(), ClientError> {
    let client = common.client()?;
    let path = format!("{all}/{}", segment(name)?);
    client.send(client.request(Method::DELETE, &path)).await?;
    Ok(())
}
