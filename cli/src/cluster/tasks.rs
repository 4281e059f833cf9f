//! `darner tasks` and `darner top`: the running downloads.

use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::Value;

use super::client::{ClientError, ManagerApiClient};
use super::images::{remove, whole};
use super::people::print;
use super::table::{self, CliTableColumn, string};
use super::terminal::TerminalMode;
use super::{ClusterFlags, Output};
use crate::run::say;

/// List the running downloads
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct TasksCommand {
    #[command(subcommand)]
    what: Option<TasksSubcommand>,
    #[command(flatten)]
    common: ClusterFlags,
    /// Only this kind of content
    #[arg(long, value_enum)]
    kind: Option<TaskKindArg>,
    /// Only content of this registry
    #[arg(long, value_name = "NAME")]
    registry: Option<String>,
    /// Only content of this repository, without its registry, such as library/debian
    #[arg(long, value_name = "NAME")]
    repository: Option<String>,
}

/// The kind of content.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum TaskKindArg {
    /// A layer of an image
    Layer,
    /// A file
    File,
}

#[derive(Debug, Subcommand)]
enum TasksSubcommand {
    /// Show the nodes of a download, with their progress and where they download from
    Show {
        #[command(flatten)]
        common: ClusterFlags,
        /// Digest of a layer or key of a file; the first digits are enough
        id: String,
    },
    /// Remove a layer or file from every node
    ///
    /// Running downloads finish. The next pull reads the content from its registry again.
    Rm {
        #[command(flatten)]
        common: ClusterFlags,
        /// Digest of a layer or key of a file; for content that is not being downloaded, in full
        id: String,
        /// Wait until all nodes of the cluster have removed it
        #[arg(long)]
        wait: bool,
    },
}

/// Show the running downloads, and keep updating
#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    #[command(flatten)]
    common: ClusterFlags,
    /// Seconds between updates
    #[arg(long, default_value = "1", value_parser = clap::value_parser!(u64).range(1..))]
    every: u64,
    /// End after so many updates [default: when you press q]
    #[arg(long, value_name = "TIMES")]
    times: Option<u64>,
}

const TASKS_PATH: &str = "/api/v1/tasks";

const TASKS: &[CliTableColumn] = &[
    ("TASK", |task| string(task, "id")),
    ("SIZE", |task| bytes(&task["size_bytes"])),
    ("NODES", |task| string(task, "nodes")),
    ("COMPLETE", |task| string(task, "complete_nodes")),
    ("DONE", |task| percent(&task["progress"])),
    ("SPEED", |task| speed(&task["bytes_per_second"])),
    ("READING", |task| string(task, "leases")),
    ("OF", |task| joined(&task["sources"])),
];

const NODES: &[CliTableColumn] = &[
    ("NODE", |node| string(node, "node")),
    ("SEED", |node| string(node, "seed")),
    ("DONE", |node| percent(&node["progress"])),
    ("SPEED", |node| speed(&node["bytes_per_second"])),
    ("READS", |node| {
        let reads = node["reading"]
            .as_array()
            .is_some_and(|runs| !runs.is_empty());
        let from = if reads { "upstream" } else { "" };
        from.to_owned()
    }),
    ("FROM", |node| joined(&node["parents"])),
];

impl TasksCommand {
    pub(super) async fn run(self) -> Result<ExitCode, ClientError> {
        match self.what {
            Some(TasksSubcommand::Show { common, id }) => {
                let client = common.client()?;
                let path = whole(&client, TASKS_PATH, "id", &id).await?;
                let task = client.get(&path).await?;
                match common.output {
                    Output::Json => table::print_json(&task),
                    Output::Table => {
                        let nodes = task["participants"].as_array().cloned();
                        table::print(NODES, &nodes.unwrap_or_default());
                    }
                }
            }
            Some(TasksSubcommand::Rm { common, id, wait }) => {
                let client = common.client()?;
                let path = whole(&client, TASKS_PATH, "id", &id).await?;
                remove(&common, &path, wait).await?;
            }
            None => {
                let kind = self.kind.map(|kind| match kind {
                    TaskKindArg::Layer => "layer",
                    TaskKindArg::File => "file",
                });
                let fields = [
                    ("kind", kind),
                    ("registry", self.registry.as_deref()),
                    ("repository", self.repository.as_deref()),
                ];
                let given = fields.into_iter();
                let wanted: Vec<_> = given
                    .filter_map(|(name, value)| Some((name, value?)))
                    .collect();
                let client = self.common.client()?;
                require_scheduler(&client.get("/api/v1/tasks?limit=1").await?)?;
                let tasks = client.list_of(TASKS_PATH, &wanted).await?;
                print(&self.common, TASKS, tasks);
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl TopArgs {
    pub(super) async fn run(self) -> Result<ExitCode, ClientError> {
        let client = self.common.client()?;
        let is_terminal = io::stdin().is_terminal() && io::stdout().is_terminal();
        // If key input cannot be enabled, Ctrl-C still works.
        let mode = is_terminal.then(TerminalMode::keys).and_then(Result::ok);
        let quit = quit(mode.is_some());
        tokio::pin!(quit);
        let mut looks = 0;
        loop {
            let looked = self.look(&client).await;
            looks += 1;
            if self.times.is_some_and(|times| looks >= times) {
                return looked.map(|()| ExitCode::SUCCESS);
            }
            match looked {
                // A scheduler may be back by the next update.
                Err(error @ ClientError::NoSchedulerAnswers { .. }) => say(format_args!("{error}")),
                looked => looked?,
            }
            tokio::select! {
                () = tokio::time::sleep(Duration::from_secs(self.every)) => {}
                () = &mut quit => return Ok(ExitCode::SUCCESS),
            }
        }
    }

    /// Prints an update: on a terminal in place of the one before.
    async fn look(&self, client: &ManagerApiClient) -> Result<(), ClientError> {
        let (overview, tasks) = tokio::join!(
            client.get("/api/v1/overview"),
            client.get("/api/v1/tasks?limit=30"),
        );
        let (overview, tasks) = (overview?, tasks?);
        if let Output::Json = self.common.output {
            // One line per update, for programs that read line by line.
            let both = serde_json::json!({ "overview": overview, "tasks": tasks["items"] });
            table::print_line(&both.to_string());
            return require_scheduler(&tasks);
        }
        let mut out = io::stdout();
        if out.is_terminal() {
            // Move the cursor home and clear the screen.
            let _ = out.write_all(b"\x1b[H\x1b[J");
            let _ = out.flush();
        }
        table::print_line(&format!(
            "{} mirrors, {} seeds, {} schedulers; {} downloads running; {} sent to clients, {} read from registries",
            overview["mirrors"],
            overview["seeds"],
            overview["schedulers"],
            overview["running"],
            served(&overview["served_bytes"]),
            bytes(&overview["upstream_bytes"]),
        ));
        if io::stdin().is_terminal() && out.is_terminal() {
            table::print_line("Press q to quit.");
        }
        require_scheduler(&tasks)?;
        let items = tasks["items"].as_array().cloned().unwrap_or_default();
        table::print(TASKS, &items);
        Ok(())
    }
}

/// Ends when the user presses q, if keys are read at all.
async fn quit(reads_keys: bool) {
    let pressed = || {
        let mut keys = io::stdin().lock().bytes();
        keys.any(|key| matches!(key, Ok(b'q' | b'Q')))
    };
    match reads_keys {
        true if tokio::task::spawn_blocking(pressed).await.unwrap_or(false) => {}
        _ => std::future::pending().await,
    }
}

/// Fails if no scheduler has answered: an empty list would be wrong.
fn require_scheduler(tasks: &Value) -> Result<(), ClientError> {
    match (tasks["answering"].as_u64(), tasks["schedulers"].as_u64()) {
        (Some(0), Some(schedulers)) => Err(ClientError::NoSchedulerAnswers { schedulers }),
        _ => Ok(()),
    }
}

fn served(parts: &Value) -> String {
    let parts = parts.as_object().into_iter().flatten();
    let sum: u64 = parts.filter_map(|(_, part)| part.as_u64()).sum();
    ByteSize::b(sum).to_string()
}

fn joined(names: &Value) -> String {
    let names = names.as_array().into_iter().flatten();
    names
        .filter_map(Value::as_str)
        .collect::<Vec<_>>()
        .join(",")
}

fn bytes(value: &Value) -> String {
    let known = value.as_u64();
    known.map_or(String::new(), |count| ByteSize::b(count).to_string())
}

fn speed(value: &Value) -> String {
    let known = value.as_u64();
    known.map_or(String::new(), |rate| format!("{}/s", ByteSize::b(rate)))
}

fn percent(value: &Value) -> String {
    let known = value.as_f64();
    known.map_or(String::new(), |ratio| format!("{:.0} %", ratio * 100.0))
}
