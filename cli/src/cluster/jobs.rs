//! `darner preheat` and `darner job`.

use std::process::ExitCode;

use clap::{Args, Subcommand, ValueEnum};
use darner_proto::hub::Revision;
use darner_proto::oci::{ImageName, is_file_url};
use reqwest::Method;
use serde::Serialize;
use serde_json::{Value, json};

use super::cells::{elements, fraction, printable, short_digest, text};
use super::client::ClientError;
use super::collection::{ApiCollection, ApiSession};
use super::live_names;
use super::table::ColumnFit::{Below, Omit, Shorten};
use super::table::{CliTable, column, formatted};
use super::triggers::create_schedule;
use super::users::USERS;
use super::waiting::wait;
use crate::run::say;

pub(super) const JOBS: ApiCollection = ApiCollection {
    path: "/api/v1/jobs",
    table: CliTable {
        id: "id",
        columns: &[
            column("JOB", "/id"),
            column("STATE", "/phase"),
            column("TO", "/to").or(Omit),
            formatted("DONE", "", |job| fraction(job, "done", "items")),
            formatted("IMAGES AND FILES", "", content_cell).or(Shorten),
        ],
    },
};

/// One row for each image or file on each node.
const JOB_ITEMS: CliTable = CliTable {
    id: "node",
    columns: &[
        column("NODE", "/node").or(Shorten),
        column("STATE", "/state"),
        formatted("BYTES", "", |it| fraction(it, "bytes", "total_bytes")),
        formatted("BLOBS", "", |it| fraction(it, "blobs", "total_blobs")).or(Omit),
        formatted("ON THEIR WAY", "/coming", running_layers).or(Below),
        column("IMAGE OR FILE", "/name").or(Shorten),
        column("DIGEST", "/digest").or(Omit),
        column("WHY", "/why").or(Below),
    ],
};

#[derive(Debug, Args)]
pub(crate) struct PreheatArgs {
    /// Images such as debian:12, files by URLs such as
    /// https://files.example.com/model.bin, and models such as hf://team/model@revision
    #[arg(required = true, value_name = "IMAGE|URL", add = live_names::images())]
    names: Vec<String>,
    #[command(flatten)]
    target: JobTargetArgs,
    /// Wait until the job has ended; exit status 1 unless all of it is done
    #[arg(long)]
    wait: bool,
    /// Idempotency key: a second request with this key returns the same job
    #[arg(long, value_name = "KEY")]
    key: Option<String>,
    /// Create a schedule instead: minute, hour, day of the month, month and day of the week, in UTC
    #[arg(long, value_name = "EXPRESSION", requires = "name", conflicts_with_all = ["wait", "key"])]
    cron: Option<String>,
    /// Name of the schedule
    #[arg(long, requires = "cron")]
    name: Option<String>,
}

// The target nodes and the limits of a job.
#[derive(Debug, Args)]
pub(crate) struct JobTargetArgs {
    /// One platform of the images, as OS/ARCH[/VARIANT] [default: each node's own]
    #[arg(long)]
    platform: Option<String>,
    /// Target nodes: seeds, nodes (seeds and mirrors), or label=KEY=VALUE (seeds, and mirrors with this label)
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
        let (files, images): (Vec<_>, Vec<_>) = names.iter().partition(|name| is_file_url(name));
        let images: Vec<_> = images
            .into_iter()
            .map(|name| without_scheme(name))
            .collect();
        self.added_to(json!({ "images": images, "files": files }))
    }

    pub(super) fn added_to(&self, mut body: Value) -> Value {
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

#[derive(Debug, Clone, Copy, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum JobPhaseArg {
    Running,
    Done,
    Failed,
    Cancelled,
}

#[derive(Debug, Args)]
pub(crate) struct JobIdArg {
    /// The job, as `darner job list` shows it
    #[arg(add = live_names::jobs())]
    id: String,
}

#[derive(Debug, Subcommand)]
pub(crate) enum JobSubcommand {
    /// List the jobs, latest first
    #[command(alias = "ls")]
    List {
        /// Only jobs in this state
        #[arg(long)]
        phase: Option<JobPhaseArg>,
        /// Only jobs of this account, also those created with its tokens
        #[arg(long, value_name = "NAME", add = live_names::ids(&USERS, "/role"))]
        by: Option<String>,
    },
    /// Show the progress of a job on each node
    Show(JobIdArg),
    /// Wait until a job has ended; exit status 1 unless all of it is done
    Wait(JobIdArg),
    /// Cancel a job; nodes keep what they have
    Cancel(JobIdArg),
    /// Retry what failed or was cancelled
    Retry(JobIdArg),
}

impl PreheatArgs {
    pub(super) async fn run(self, api: &ApiSession) -> Result<ExitCode, ClientError> {
        let body = self.target.job_body(&self.names);
        if let (Some(cron), Some(name)) = (&self.cron, &self.name) {
            create_schedule(api, name, cron, body).await?;
            return Ok(ExitCode::SUCCESS);
        }
        let mut request = api.client.request(Method::POST, JOBS.path).json(&body);
        if let Some(key) = &self.key {
            request = request.header("idempotency-key", key);
        }
        let job = api.client.json(request).await?;
        if self.wait {
            return wait(api, &text(&job["id"])).await;
        }
        api.output.bare(&job, "id");
        Ok(ExitCode::SUCCESS)
    }
}

impl JobSubcommand {
    pub(super) async fn run(self, api: &ApiSession) -> Result<ExitCode, ClientError> {
        match self {
            Self::List { phase, by } => {
                let filter = json!({ "phase": phase, "by": by });
                api.print_list(&JOBS, &filter).await?;
            }
            Self::Show(job) => print_job(api, &api.get(&JOBS, &job.id).await?),
            Self::Wait(job) => return wait(api, &job.id).await,
            Self::Cancel(job) => act_on(api, &job.id, "cancel").await?,
            Self::Retry(job) => act_on(api, &job.id, "retry").await?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

async fn act_on(api: &ApiSession, id: &str, action: &str) -> Result<(), ClientError> {
    let path = format!("{}/{action}", JOBS.item(id)?);
    let request = api.client.request(Method::POST, &path);
    let job = api.client.json(request).await?;
    api.output.custom(&job, "id", || {});
    Ok(())
}

pub(super) fn print_job(api: &ApiSession, job: &Value) {
    let names = content_names(job);
    let with_name = |mut item: Value| {
        let index = item["image"].as_u64();
        let index = index.and_then(|index| usize::try_from(index).ok());
        item["name"] = json!(index.and_then(|index| names.get(index)));
        item["digest"] = index.map_or(Value::Null, |index| job["digests"][index].clone());
        item
    };
    let items = elements(&job["items"]);
    api.output.custom(job, "id", || {
        JOB_ITEMS.print(&items.iter().cloned().map(with_name).collect::<Vec<_>>());
        // A job can fail before it has any item.
        let is_repeated = items.iter().any(|item| item["why"] == job["why"]);
        if let Some(why) = job["why"].as_str().filter(|_| !is_repeated) {
            say(format_args!("{}: {}", text(&job["phase"]), printable(why)));
        }
    });
}

/// The layers being downloaded, with the progress of each.
fn running_layers(layers: &Value) -> String {
    let layers = elements(layers).iter().map(|layer| {
        let number = |key: &str| layer[key].as_u64().unwrap_or(0);
        let percent = number("bytes").saturating_mul(100) / number("total_bytes").max(1);
        format!("{} {percent}%", short_digest(&text(&layer["digest"])))
    });
    layers.collect::<Vec<_>>().join(", ")
}

/// The job's images and files, in the order in which its items index them.
pub(super) fn content_names(job: &Value) -> Vec<String> {
    let names = elements(&job["images"])
        .iter()
        .chain(elements(&job["files"]));
    let names = names.filter_map(Value::as_str);
    names.map(familiar).collect()
}

pub(super) fn content_cell(job: &Value) -> String {
    content_names(job).join(" ")
}

/// Writes out a name that begins with `hf://` or `docker://`, which managers of earlier versions do not take.
fn without_scheme(name: &str) -> String {
    match name.parse::<ImageName>() {
        Ok(image) if name.contains("://") => image.to_string(),
        _ => name.to_owned(),
    }
}

/// A model's name as `hf://…`. Other names are unchanged.
fn familiar(name: &str) -> String {
    let image = name.parse::<ImageName>().ok();
    let model = image.and_then(|image| Revision::of_source(&image.source));
    model.map_or_else(|| name.to_owned(), |model| model.to_string())
}
