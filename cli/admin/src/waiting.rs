//! Waiting for a job: a bar on a terminal, else a line every few seconds.

use std::io::{self, IsTerminal as _};
use std::process::ExitCode;
use std::time::Duration;

use bytesize::ByteSize;
use darner_api::jobs::{ItemState, JobItem, JobPhase, ShownJob};
use darner_cli_client::output::{INTERRUPTED, say};
use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::Instant;

use super::client::ClientError;
use super::collection::ApiSession;
use super::job_tables::{JOBS, item_state, print_job};
use super::with_json::WithJson;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Consecutive failed polls that are tolerated: the manager may be restarting.
const MAX_FAILED_POLLS: u32 = 120;
/// Without a terminal there is a line this often.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// Progress is counted in thousandths.
const FULL_PROGRESS: u64 = 1000;

/// Waits until a job has ended, and shows it. An interrupt ends the waiting, not the job.
pub(super) async fn wait(api: &ApiSession, id: &str) -> Result<ExitCode, ClientError> {
    say(format_args!(
        "Waiting for job {id}. It goes on if you interrupt this."
    ));
    let mut progress = JobProgress::new(io::stderr().is_terminal());
    let job = tokio::select! {
        job = poll_until_ended(api, id, &mut progress) => job?,
        Ok(()) = tokio::signal::ctrl_c() => {
            drop(progress);
            say(format_args!(
                "Job {id} goes on. To wait again: darner job wait {id}. To cancel it: darner job cancel {id}"
            ));
            return Ok(ExitCode::from(INTERRUPTED));
        }
    };
    drop(progress);
    print_job(api, &job);
    Ok(if job.is("/phase", JobPhase::Done) {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Polls the job until it has ended, also while the manager restarts.
async fn poll_until_ended(
    api: &ApiSession,
    id: &str,
    progress: &mut JobProgress,
) -> Result<WithJson<ShownJob>, ClientError> {
    let mut failures = 0;
    loop {
        match api.client.get::<ShownJob>(&JOBS.item(id)?).await {
            Ok(job) => {
                failures = 0;
                if !job.is("/phase", JobPhase::Running) {
                    return Ok(job);
                }
                if let Some(line) = progress.update(&job) {
                    say(format_args!("{line}"));
                }
            }
            Err(error) if error.is_transient() && failures < MAX_FAILED_POLLS => failures += 1,
            Err(error) => return Err(error),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A job's progress. It shows no speed, because `--rate` limits each node and not their sum.
struct JobProgress {
    bar: Option<ProgressBar>,
    /// Out of [`FULL_PROGRESS`]. Never decreases, even when an item restarts.
    position: u64,
    last_line: Option<Instant>,
}

impl JobProgress {
    fn new(terminal: bool) -> Self {
        let style = ProgressStyle::with_template("[{bar:30}] {msg}, {elapsed}");
        let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = || {
            let bar = ProgressBar::new(FULL_PROGRESS).with_style(style.progress_chars("=> "));
            bar.with_message("waiting")
        };
        Self {
            bar: terminal.then(bar),
            position: 0,
            last_line: None,
        }
    }

    /// Updates the progress. Returns a line if there is no bar and one is due.
    fn update(&mut self, shown: &WithJson<ShownJob>) -> Option<String> {
        let items = shown.parts("/items", &shown.job.items);
        let parts: u64 = items.iter().map(part).sum();
        let count = items.len() as u64;
        self.position = self.position.max(parts.checked_div(count).unwrap_or(0));
        let done = items
            .iter()
            .filter(|item| item.state == ItemState::Done)
            .count();
        let bytes = items.iter().map(|item| item.held.bytes).sum();
        let percent = self.position * 100 / FULL_PROGRESS;
        let bytes = ByteSize::b(bytes);
        let mut line = format!("{percent} %, {done} of {count} done, {bytes} on nodes");
        if shown.job.unpack {
            let are = |state: &str| {
                items
                    .iter()
                    .filter(|item| item_state(item) == state)
                    .count()
            };
            line += &format!(
                ", {} unpacking, {} unpacked",
                are("unpacking"),
                are("unpacked")
            );
        }
        if let Some(bar) = &self.bar {
            bar.set_position(self.position);
            bar.set_message(line);
            return None;
        }
        let is_due = self
            .last_line
            .is_none_or(|last_line| last_line.elapsed() >= LINE_INTERVAL);
        is_due.then(|| {
            self.last_line = Some(Instant::now());
            line
        })
    }
}

impl Drop for JobProgress {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// How much of one image is on one node, of [`FULL_PROGRESS`].
fn part(item: &WithJson<JobItem>) -> u64 {
    if item.state == ItemState::Done {
        return FULL_PROGRESS;
    }
    // Runtimes report no progress, so unpacking counts as the second half.
    let download = if item.json["unpack"].is_null() {
        FULL_PROGRESS
    } else {
        FULL_PROGRESS / 2
    };
    let part = item.held.bytes.saturating_mul(download);
    part.checked_div(item.held.total_bytes)
        .unwrap_or(0)
        .min(download)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn shown_job(json: Value) -> WithJson<ShownJob> {
        WithJson::parse(&reqwest::Method::POST, JOBS.path, json).unwrap()
    }

    #[test]
    fn progress_never_goes_back() {
        let mut progress = JobProgress::new(false);
        let item = |state: &str, bytes: u64, total: u64| json!({ "state": state, "bytes": bytes, "total_bytes": total });
        let mut update = |items: Value| {
            progress.last_line = None;
            progress
                .update(&shown_job(json!({ "items": items })))
                .unwrap()
        };
        let line = update(json!([
            item("running", 1 << 20, 2 << 20),
            item("waiting", 0, 0)
        ]));
        assert_eq!(line, "25 %, 0 of 2 done, 1.0 MiB on nodes");
        // The size of the second image is known by now, and it is much larger.
        let line = update(json!([
            item("running", 1 << 20, 2 << 20),
            item("running", 0, 1 << 40)
        ]));
        assert!(line.starts_with("25 %"), "{line}");
        // A node starts again.
        let line = update(json!([item("running", 0, 2 << 20), item("waiting", 0, 0)]));
        assert!(line.starts_with("25 %"), "{line}");
        let line = update(json!([item("done", 5, 5), item("done", 0, 0)]));
        assert!(line.starts_with("100 %, 2 of 2 done"), "{line}");
    }

    #[test]
    fn a_downloaded_image_is_not_unpacked_yet() {
        let downloaded =
            json!({ "state": "running", "unpack": "kubelet", "bytes": 5, "total_bytes": 5 });
        let job = shown_job(json!({ "unpack": true, "items": [downloaded] }));
        let line = JobProgress::new(false).update(&job).unwrap();
        assert_eq!(
            line,
            "50 %, 0 of 1 done, 5 B on nodes, 1 unpacking, 0 unpacked"
        );
    }

    #[test]
    fn lines_are_rate_limited() {
        let mut progress = JobProgress::new(false);
        let job = shown_job(json!({ "items": [] }));
        assert!(progress.update(&job).is_some());
        assert!(progress.update(&job).is_none());
    }
}
