//! `darner preheat` and `darner job`.

use std::process::ExitCode;

use clap::{Args, Subcommand, ValueEnum};
use darner_proto::hub::{REGISTRY, Revision};
use reqwest::Method;
use serde_json::{Value, json};

use super::client::{ClientError, ManagerApiClient};
use super::people::{print, segment};
use super::table::{self, string};
use super::triggers;
use super::waiting::wait;
use super::{ClusterFlags, Output};

/// Load images and files onto nodes before clients pull them
#[derive(Debug, Args)]
pub(crate) struct PreheatArgs {
    #[command(flatten)]
    common: ClusterFlags,
    /// Images by their full names such as docker.io/library/debian:12, files by URLs such as
    /// https://files.example.com/model.bin, and models such as hf://team/model@revision
    #[arg(required = true, value_name = "IMAGE|URL")]
    names: Vec<String>,
    #[command(flatten)]
    how: JobTargetArgs,
    /// Wait until the job has ended; exit status 1 unless all of it is done
    #[arg(long)]
    wait: bool,
    /// A name for this request: a second request with this name returns the same job
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
    /// Create a schedule instead: minute, hour, day of the month, month and day of the week, in UTC
    #[arg(long, value_name = "EXPRESSION", requires = "name", conflicts_with_all = ["wait", "key"])]
    cron: Option<String>,
    /// Name of the schedule
    #[arg(long, requires = "cron")]
    name: Option<String>,
}

/// The target nodes and the limits of a job.
#[derive(Debug, Args)]
pub(super) struct JobTargetArgs {
    /// One platform of the images, os/architecture[/variant] [default: each node's own]
    #[arg(long)]
    platform: Option<String>,
    /// Target nodes: seeds, nodes (seeds and mirrors), or the mirrors with a label, label=KEY=VALUE
    #[arg(long, default_value = "nodes")]
    to: String,
    /// How many mirrors download at the same time [default: 64]
    #[arg(long, value_name = "COUNT")]
    at_once: Option<u32>,
    /// Download limit of each node in bytes per second, such as 20MiB [default: none]
    #[arg(long, value_name = "BYTES")]
    rate: Option<bytesize::ByteSize>,
}

impl JobTargetArgs {
    /// The request body for a job that preheats these images and files.
    pub(super) fn job_body(&self, names: &[String]) -> Value {
        let names = names.iter().map(|name| image_of(name));
        let (files, images): (Vec<_>, Vec<_>) = names.partition(|name| name.contains("://"));
        self.body(json!({ "images": images, "files": files }))
    }

    /// Adds these options to a request body.
    pub(super) fn body(&self, mut body: Value) -> Value {
        body["to"] = json!(self.to);
        if let Some(platform) = &self.platform {
            body["platform"] = json!(platform);
        }
        if let Some(at_once) = self.at_once {
            body["at_once"] = json!(at_once);
        }
        if let Some(rate) = self.rate {
            body["bytes_per_second"] = json!(rate.as_u64());
        }
        body
    }
}

/// Translates a model's URL to the image name that nodes use. Other names are unchanged.
fn image_of(name: &str) -> String {
    let revision = name.parse::<Revision>().ok();
    let repository = revision.and_then(|revision| revision.name());
    repository.map_or_else(|| name.to_owned(), |name| format!("{REGISTRY}/{name}"))
}

/// Show, cancel and retry preheat jobs
#[derive(Debug, Args)]
pub(crate) struct JobsCommand {
    #[command(subcommand)]
    what: JobSubcommand,
}

/// The state of a job.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum JobPhaseArg {
    /// Not ended
    Running,
    /// All images are on all nodes
    Done,
    /// An image or node has failed
    Failed,
    /// Cancelled
    Cancelled,
}

#[derive(Debug, Subcommand)]
enum JobSubcommand {
    /// List the jobs, latest first
    List {
        #[command(flatten)]
        common: ClusterFlags,
        /// Only jobs in this state
        #[arg(long, value_enum)]
        phase: Option<JobPhaseArg>,
        /// Only jobs of this account, also those created with its tokens
        #[arg(long, value_name = "NAME")]
        by: Option<String>,
    },
    /// Show the progress of a job on each node
    Show {
        #[command(flatten)]
        common: ClusterFlags,
        id: String,
    },
    /// Wait until a job has ended; exit status 1 unless all of it is done
    Wait {
        #[command(flatten)]
        common: ClusterFlags,
        id: String,
    },
    /// Cancel a job; nodes keep what they have
    Cancel {
        #[command(flatten)]
        common: ClusterFlags,
        id: String,
    },
    /// Retry what failed or was cancelled
    Retry {
        #[command(flatten)]
        common: ClusterFlags,
        id: String,
    },
}

impl JobPhaseArg {
    fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }
}

impl PreheatArgs {
    pub(super) async fn run(self) -> Result<ExitCode, ClientError> {
        let client = self.common.client()?;
        let body = self.how.job_body(&self.names);
        if let (Some(cron), Some(name)) = (&self.cron, &self.name) {
            triggers::create(&self.common, name, cron, body).await?;
            return Ok(ExitCode::SUCCESS);
        }
        let mut request = client.request(Method::POST, "/api/v1/jobs").json(&body);
        if let Some(key) = &self.key {
            request = request.header("idempotency-key", key);
        }
        let job = client.json(request).await?;
        let id = string(&job, "id");
        match self.wait {
            true => wait(&self.common, &client, &id).await,
            false => {
                match self.common.output {
                    Output::Json => table::print_json(&job),
                    // Nothing but the id, for scripts.
                    Output::Table => table::print_line(&id),
                }
                Ok(ExitCode::SUCCESS)
            }
        }
    }
}

impl JobsCommand {
    pub(super) async fn run(self) -> Result<ExitCode, ClientError> {
        match self.what {
            JobSubcommand::List { common, phase, by } => {
                let phase = phase.map(|phase| ("phase", phase.as_str()));
                let by = by.as_deref().map(|by| ("by", by));
                let wanted: Vec<_> = phase.into_iter().chain(by).collect();
                let client = common.client()?;
                let jobs = client.list_of("/api/v1/jobs", &wanted).await?;
                let columns: &[table::CliTableColumn] = &[
                    ("JOB", |job| string(job, "id")),
                    ("STATE", |job| string(job, "phase")),
                    ("TO", |job| string(job, "to")),
                    ("DONE", |job| format!("{}/{}", job["done"], job["items"])),
                    ("IMAGES AND FILES", |job| names(job).join(" ")),
                ];
                print(&common, columns, jobs);
            }
            JobSubcommand::Show { common, id } => {
                let job = get(&common.client()?, &id).await?;
                show(&common, &job);
            }
            JobSubcommand::Wait { common, id } => {
                let client = common.client()?;
                return wait(&common, &client, &id).await;
            }
            JobSubcommand::Cancel { common, id } => change(&common, &id, "cancel").await?,
            JobSubcommand::Retry { common, id } => change(&common, &id, "retry").await?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

pub(super) async fn get(client: &ManagerApiClient, id: &str) -> Result<Value, ClientError> {
    client.get(&format!("/api/v1/jobs/{}", segment(id)?)).await
}

async fn change(common: &ClusterFlags, id: &str, verb: &str) -> Result<(), ClientError> {
    let client = common.client()?;
    let path = format!("/api/v1/jobs/{}/{verb}", segment(id)?);
    client.send(client.request(Method::POST, &path)).await?;
    Ok(())
}

pub(super) fn show(common: &ClusterFlags, job: &Value) {
    if let Output::Json = common.output {
        return table::print_json(job);
    }
    let items = job["items"].as_array().cloned().unwrap_or_default();
    let names = names(job);
    let with_names = items.into_iter().map(|mut item| {
        let at = item["image"].as_u64();
        let at = at.and_then(|at| usize::try_from(at).ok());
        item["name"] = json!(at.and_then(|at| names.get(at)));
        item["digest"] = at.map_or(Value::Null, |at| job["digests"][at].clone());
        item
    });
    let columns: &[table::CliTableColumn] = &[
        ("NODE", |item| string(item, "node")),
        ("STATE", |item| string(item, "state")),
        ("BYTES", |item| {
            format!("{}/{}", item["bytes"], item["total_bytes"])
        }),
        ("BLOBS", |item| {
            format!("{}/{}", item["blobs"], item["total_blobs"])
        }),
        ("ON THEIR WAY", coming),
        ("IMAGE OR FILE", |item| string(item, "name")),
        ("DIGEST", |item| string(item, "digest")),
        ("WHY", |item| string(item, "why")),
    ];
    table::print(columns, &with_names.collect::<Vec<_>>());
}

/// The layers being downloaded, with the progress of each.
fn coming(item: &Value) -> String {
    let layers = item["coming"].as_array().into_iter().flatten();
    let layers = layers.map(|layer| {
        let digest = layer["digest"].as_str().unwrap_or_default();
        let short = digest.split_once(':').map_or(digest, |(_, hex)| hex);
        let short = short.get(..12).unwrap_or(short);
        let number = |key: &str| layer[key].as_u64().unwrap_or(0);
        let hundredths = number("bytes") * 100 / number("total_bytes").max(1);
        format!("{short} {hundredths}%")
    });
    layers.collect::<Vec<_>>().join(", ")
}

/// The job's images and files, in the order that its items index them.
pub(super) fn names(job: &Value) -> Vec<String> {
    let names = [&job["images"], &job["files"]];
    let names = names.into_iter().filter_map(Value::as_array).flatten();
    names.filter_map(Value::as_str).map(shown).collect()
}

/// Translates a model's image name back to its URL. Other names are unchanged.
fn shown(name: &str) -> String {
    let repository = name.strip_prefix(REGISTRY);
    let repository = repository.and_then(|rest| rest.strip_prefix('/')?.split([':', '@']).next());
    let revision = repository.and_then(Revision::of_name);
    revision.map_or_else(|| name.to_owned(), |revision| revision.to_string())
}
