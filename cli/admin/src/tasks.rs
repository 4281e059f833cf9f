//! `darner tasks` and `darner top`: the running downloads.

use std::io::{self, IsTerminal as _, Read as _};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use darner_api::overview::Overview;
use darner_api::pulls::views::{count_text, utc_text};
use darner_api::tasks::{ShownTask, TaskKind, TaskList, TaskNode, TaskQuery, TaskSummary};
use darner_cli_client::output::{say, show};
use serde_json::json;

use super::cells;
use super::client::ClientError;
use super::collection::{ApiCollection, ApiSession};
use super::images::{path_by_digest, remove_everywhere};
use super::output::print_line;
use super::paths::OVERVIEW;
use super::table::ColumnFit::{Keep, Omit, Shorten};
use super::table::{CliTable, column};
use super::terminal::{self, TerminalMode};
use super::with_json::WithJson;
use super::{live_names, paths};

const TASKS: ApiCollection<TaskSummary> = ApiCollection {
    path: paths::TASKS,
    table: CliTable {
        id: |it| it.id.clone(),
        columns: &[
            column("TASK", Keep, |it| it.id.clone()),
            column("SIZE", Keep, |it| cells::bytes(it.size_bytes)),
            column("NODES", Keep, |it| it.nodes.to_string()),
            column("COMPLETE", Omit, |it| it.complete_nodes.to_string()),
            column("DONE", Keep, |it| cells::percent(it.progress)),
            column("SPEED", Keep, |it| cells::speed(it.bytes_per_second)),
            column("READING", Omit, |it| it.leases.to_string()),
            column("OF", Shorten, |it| it.sources.join(",")),
        ],
    },
};

const PARTICIPANTS: CliTable<TaskNode> = CliTable {
    id: |it| it.node.clone(),
    columns: &[
        column("NODE", Keep, |it| it.node.clone()),
        column("SEED", Omit, |it| it.seed.to_string()),
        column("DONE", Keep, |it| cells::percent(it.progress)),
        column("SPEED", Keep, |it| cells::speed(it.bytes_per_second)),
        column("READS", Keep, |it| {
            cells::text_if(!it.reading.is_empty(), "upstream")
        }),
        column("FROM", Shorten, |it| it.parents.join(",")),
    ],
};

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct TasksCommand {
    #[command(subcommand)]
    command: Option<TasksSubcommand>,
    #[command(flatten)]
    filter: TaskListArgs,
}

#[derive(Debug, Args)]
struct TaskListArgs {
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

#[derive(Debug, Clone, Copy, ValueEnum)]
enum TaskKindArg {
    Layer,
    File,
}

#[derive(Debug, Subcommand)]
enum TasksSubcommand {
    /// List the running tasks; this is the default
    #[command(alias = "ls")]
    List(TaskListArgs),
    /// Show the nodes of a task, with their progress and where they download from
    Show {
        /// Digest of a layer or key of a file; the first digits are enough
        #[arg(add = live_names::tasks())]
        id: String,
    },
    /// Remove a layer or file from every node
    ///
    /// Running downloads finish. The next pull reads the content from its registry again.
    #[command(aliases = ["remove", "delete"])]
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
    darner_cli_client::flags::nonzero_seconds(with_unit.as_deref().unwrap_or(text))
}

#[derive(Debug, Args)]
pub struct TopArgs {
    /// Time between updates, such as 5s; a number counts seconds
    #[arg(long, value_name = "TIME", default_value = "1", value_parser = parse_interval)]
    every: Duration,
    /// Exit after this many updates [default: when you press q]
    #[arg(long, value_name = "COUNT")]
    times: Option<u64>,
}

impl TasksCommand {
    pub(super) async fn run(self, api: &ApiSession) -> Result<(), ClientError> {
        match self.command.unwrap_or(TasksSubcommand::List(self.filter)) {
            TasksSubcommand::List(filter) => {
                require_scheduler(&api.client.get("/api/v1/tasks?limit=1").await?)?;
                let filter = TaskQuery {
                    kind: filter.kind.map(Into::into),
                    registry: filter.registry,
                    repository: filter.repository,
                    ..TaskQuery::default()
                };
                api.print_list(&TASKS, &filter).await
            }
            TasksSubcommand::Show { id } => {
                let path = path_by_digest(api, &TASKS, &id, |_| String::new()).await?;
                let task: WithJson<ShownTask> = api.client.get(&path).await?;
                api.output.rows(&PARTICIPANTS, &task, &task.participants);
                Ok(())
            }
            TasksSubcommand::Rm { id, wait } => {
                remove_everywhere(
                    api,
                    &path_by_digest(api, &TASKS, &id, |_| String::new()).await?,
                    wait,
                )
                .await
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
        api.client.get::<Overview>(OVERVIEW),
        api.client.get::<TaskList>("/api/v1/tasks?limit=30"),
    )?;
    let tasks = &page.parts("/items", &page.items);
    let are_known = require_scheduler(&page);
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
    let running = are_known.is_ok().then_some(page.tasks);
    let mut screen = summary(&overview, running, size.is_some());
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

fn summary(overview: &WithJson<Overview>, tasks: Option<u64>, is_terminal: bool) -> String {
    // A later manager may have more sources.
    let sources = overview.json["served_bytes"]
        .as_object()
        .into_iter()
        .flatten();
    let served: u64 = sources.filter_map(|(_, bytes)| bytes.as_u64()).sum();
    let members = |count: usize, role| count_text(count as u64, role);
    let since =
        (overview.since_ms > 0).then(|| format!(" since {} UTC", utc_text(overview.since_ms)));
    let running = tasks.map(|count| format!("; {} running", count_text(count, "task")));
    format!(
        "{}, {}, {}{}{}{} sent to clients, {} read from registries{}\n",
        members(overview.mirrors, "mirror"),
        members(overview.seeds, "seed"),
        members(overview.schedulers, "scheduler"),
        running.unwrap_or_default(),
        if is_terminal { "\n" } else { "; " },
        cells::bytes(served),
        cells::bytes(overview.upstream_bytes),
        since.unwrap_or_default(),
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
fn require_scheduler(tasks: &WithJson<TaskList>) -> Result<(), ClientError> {
    match tasks.answering {
        0 => Err(ClientError::NoSchedulerAnswers {
            schedulers: tasks.schedulers,
        }),
        _ => Ok(()),
    }
}

impl From<TaskKindArg> for TaskKind {
    fn from(given: TaskKindArg) -> Self {
        match given {
            TaskKindArg::Layer => Self::Layer,
            TaskKindArg::File => Self::File,
        }
    }
}
