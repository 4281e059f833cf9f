//! `darner tasks` and `darner top`: the running downloads.

use std::io::{self, IsTerminal as _, Read as _};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;
use serde_json::{Value, json};

use super::cells::{self, elements};
use super::client::ClientError;
use super::collection::{ApiCollection, ApiSession};
use super::images::{path_by_digest, remove_everywhere};
use super::output::print_line;
use super::paths::OVERVIEW;
use super::table::ColumnFit::{Omit, Shorten};
use super::table::{CliTable, column, formatted};
use super::terminal::{self, TerminalMode};
use super::{live_names, paths};
use crate::run::{say, show};

const TASKS: ApiCollection = ApiCollection {
    path: paths::TASKS,
    table: CliTable {
        id: "id",
        columns: &[
            column("TASK", "/id"),
            formatted("SIZE", "/size_bytes", cells::bytes),
            column("NODES", "/nodes"),
            column("COMPLETE", "/complete_nodes").or(Omit),
            formatted("DONE", "/progress", cells::percent),
            formatted("SPEED", "/bytes_per_second", cells::speed),
            column("READING", "/leases").or(Omit),
            formatted("OF", "/sources", cells::with_commas).or(Shorten),
        ],
    },
};

const PARTICIPANTS: CliTable = CliTable {
    id: "node",
    columns: &[
        column("NODE", "/node"),
        column("SEED", "/seed").or(Omit),
        formatted("DONE", "/progress", cells::percent),
        formatted("SPEED", "/bytes_per_second", cells::speed),
        formatted("READS", "/reading", |ranges| match elements(ranges) {
            [] => String::new(),
            _ => "upstream".to_owned(),
        }),
        formatted("FROM", "/parents", cells::with_commas).or(Shorten),
    ],
};

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct TasksCommand {
    #[command(subcommand)]
    command: Option<TasksSubcommand>,
    /// Only this kind of content
    #[arg(long)]
    kind: Option<TaskKindArg>,
    /// Only content of this registry
    #[arg(long, value_name = "NAME")]
    registry: Option<String>,
    /// Only content of this repository, without its registry, such as library/debian
    #[arg(long, value_name = "NAME")]
    repository: Option<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
enum TaskKindArg {
    Layer,
    File,
}

#[derive(Debug, Subcommand)]
enum TasksSubcommand {
    /// Show the nodes of a task, with their progress and where they download from
    Show {
        /// Digest of a layer or key of a file; the first digits are enough
        #[arg(add = live_names::tasks())]
        id: String,
    },
    /// Remove a layer or file from every node
    ///
    /// Running downloads finish. The next pull reads the content from its registry again.
    Rm {
        /// Digest of a layer or key of a file; in full, unless it is being downloaded
        #[arg(add = live_names::tasks())]
        id: String,
        /// Wait for the nodes that report to the manager, and name the others
        #[arg(long)]
        wait: bool,
    },
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let with_unit = text.parse().map(|seconds: u64| format!("{seconds}s"));
    crate::flags::nonzero_seconds(with_unit.as_deref().unwrap_or(text))
}

#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// Time between updates, such as 5s; a number counts seconds
    #[arg(long, value_name = "TIME", default_value = "1", value_parser = parse_interval)]
    every: Duration,
    /// Exit after this many updates [default: when you press q]
    #[arg(long, value_name = "COUNT")]
    times: Option<u64>,
}

impl TasksCommand {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        match self.command {
            None => {
                require_scheduler(&api.client.get("/api/v1/tasks?limit=1").await?)?;
                let filter = json!({
                    "kind": self.kind, "registry": self.registry, "repository": self.repository
                });
                api.print_list(&TASKS, &filter).await
            }
            Some(TasksSubcommand::Show { id }) => {
                let path = path_by_digest(api, &TASKS, &id).await?;
                let task = api.client.get(&path).await?;
                let nodes = elements(&task["participants"]);
                api.output.rows(&PARTICIPANTS, &task, nodes);
                Ok(())
            }
            Some(TasksSubcommand::Rm { id, wait }) => {
                remove_everywhere(api, &path_by_digest(api, &TASKS, &id).await?, wait).await
            }
        }
    }
}

impl TopArgs {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        let is_terminal = io::stdin().is_terminal() && io::stdout().is_terminal();
        // If key input cannot be enabled, Ctrl-C still works.
        let mode = is_terminal.then(TerminalMode::keys).and_then(Result::ok);
        tokio::select! {
            result = self.keep_updating(api, mode.is_some()) => result,
            () = q_is_pressed(), if mode.is_some() => Ok(()),
        }
    }

    async fn keep_updating(&self, api: &ApiSession, reads_keys: bool) -> Result<(), ClientError> {
        let mut updates = 0;
        loop {
            let result = print_update(api, reads_keys).await;
            updates += 1;
            match result {
                _ if self.times.is_some_and(|times| updates >= times) => return result,
                // A scheduler may be back by the next update.
                Err(error @ ClientError::NoSchedulerAnswers { .. }) => say(format_args!("{error}")),
                result => result?,
            }
            tokio::time::sleep(self.every).await;
        }
    }
}

/// On a terminal, an update replaces the one before.
async fn print_update(api: &ApiSession, reads_keys: bool) -> Result<(), ClientError> {
    let (overview, page) = tokio::try_join!(
        api.client.get(OVERVIEW),
        api.client.get("/api/v1/tasks?limit=30"),
    )?;
    let (tasks, are_known) = (elements(&page["items"]), require_scheduler(&page));
    if api.output.is_json() {
        // One line per update, for programs that read line by line.
        print_line(&json!({ "overview": overview, "tasks": tasks }).to_string());
        return are_known;
    }
    if !api.output.is_text() {
        api.output.rows(&TASKS.table, &page, tasks);
        return are_known;
    }
    let size = terminal::size();
    let mut screen = summary(&overview, size.is_some());
    if reads_keys {
        screen += "Press q to quit.\n";
    }
    if are_known.is_ok() {
        screen += &TASKS.table.render(tasks, size.map(|size| size.columns));
    }
    if let Some(size) = size {
        // The last row stays free for the cursor, so that the summary does not scroll away.
        let visible = screen.split_inclusive('\n').take(size.rows.max(2) - 1);
        screen = visible.collect();
        // Buffered until the first line, so the screen is not empty in between.
        let _ = io::Write::write_all(&mut io::stdout(), b"\x1b[H\x1b[J");
    }
    let _ = show(format_args!("{screen}"));
    are_known
}

fn summary(overview: &Value, is_terminal: bool) -> String {
    let sources = overview["served_bytes"].as_object().into_iter().flatten();
    let served: u64 = sources.filter_map(|(_, bytes)| bytes.as_u64()).sum();
    format!(
        "{} mirrors, {} seeds, {} schedulers; {} tasks running{}{} sent to clients, {} read from registries\n",
        overview["mirrors"],
        overview["seeds"],
        overview["schedulers"],
        overview["running"],
        if is_terminal { "\n" } else { "; " },
        cells::bytes(&served.into()),
        cells::bytes(&overview["upstream_bytes"]),
    )
}

/// Never completes if standard input ends first.
async fn q_is_pressed() {
    let read_until_q = || {
        let mut keys = io::stdin().lock().bytes().map_while(Result::ok);
        keys.any(|key| matches!(key, b'q' | b'Q'))
    };
    if !matches!(tokio::task::spawn_blocking(read_until_q).await, Ok(true)) {
        std::future::pending::<()>().await;
    }
}

/// Fails if no scheduler has answered: an empty list would be wrong.
fn require_scheduler(tasks: &Value) -> Result<(), ClientError> {
    match (tasks["answering"].as_u64(), tasks["schedulers"].as_u64()) {
        (Some(0), Some(schedulers)) => Err(ClientError::NoSchedulerAnswers { schedulers }),
        _ => Ok(()),
    }
}
