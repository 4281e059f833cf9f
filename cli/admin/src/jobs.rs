//! `darner preheat` and `darner job`.

use std::process::ExitCode;

use clap::{Args, Subcommand, ValueEnum};
use darner_api::jobs::{JobPhase, JobQuery, ShownJob};
use reqwest::Method;

use super::client::ClientError;
use super::collection::ApiSession;
use super::job_tables::{JOBS, print_job};
use super::job_target::JobTargetArgs;
use super::live_names;
use super::name_list::NameListArgs;
use super::triggers::create_schedule;
use super::users::USERS;
use super::waiting::wait;
use super::with_json::WithJson;

#[derive(Debug, Args)]
pub struct PreheatArgs {
    #[command(flatten)]
    names: NameListArgs,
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

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum JobPhaseArg {
    Running,
    Done,
    Failed,
    Cancelled,
}

#[derive(Debug, Args)]
pub struct JobIdArg {
    /// The job, as `darner job list` shows it
    #[arg(add = live_names::jobs())]
    id: String,
}

#[derive(Debug, Subcommand)]
pub enum JobSubcommand {
    /// List the jobs, latest first
    #[command(alias = "ls")]
    List {
        /// Only jobs in this state
        #[arg(long, visible_alias = "state", value_name = "STATE")]
        phase: Option<JobPhaseArg>,
        /// Only jobs of this account, also those created with its tokens
        #[arg(long, value_name = "NAME", add = live_names::ids(&USERS, |it| it.text("/role")))]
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
        let body = self.target.job_body(&self.names.read()?);
        if let (Some(cron), Some(name)) = (&self.cron, &self.name) {
            create_schedule(api, name, cron, body).await?;
            return Ok(ExitCode::SUCCESS);
        }
        let mut request = api.client.request(Method::POST, JOBS.path).json(&body);
        if let Some(key) = &self.key {
            request = request.header("idempotency-key", key);
        }
        let shown: WithJson<ShownJob> = api.client.json(request).await?;
        if self.wait {
            return wait(api, &shown.job.id).await;
        }
        api.output.bare(&shown, &shown.job.id);
        Ok(ExitCode::SUCCESS)
    }
}

impl JobSubcommand {
    pub(super) async fn run(self, api: &ApiSession) -> Result<ExitCode, ClientError> {
        match self {
            Self::List { phase, by } => {
                let filter = JobQuery {
                    phase: phase.map(Into::into),
                    by,
                    ..JobQuery::default()
                };
                api.print_list(&JOBS, &filter).await?;
            }
            Self::Show(job) => print_job(api, &api.client.get(&JOBS.item(&job.id)?).await?),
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
    let shown: WithJson<ShownJob> = api.client.json(request).await?;
    api.output.custom(&shown, &shown.job.id, || {});
    Ok(())
}

impl From<JobPhaseArg> for JobPhase {
    fn from(given: JobPhaseArg) -> Self {
        match given {
            JobPhaseArg::Running => Self::Running,
            JobPhaseArg::Done => Self::Done,
            JobPhaseArg::Failed => Self::Failed,
            JobPhaseArg::Cancelled => Self::Cancelled,
        }
    }
}
