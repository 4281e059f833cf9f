//! Shows transfers: on a terminal a bar for each, of which nothing stays; otherwise periodic lines.

use std::collections::HashMap;
use std::fmt;
use std::io::{self, IsTerminal as _};
use std::time::Duration;

use indicatif::{BinaryBytes, MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::TransferEvent;
use crate::output::say;

/// A transfer that takes long has a line this often.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
const WITH_SIZE: &str = "{prefix:12!} [{bar:10}] {binary_bytes:>10} / {binary_total_bytes:<10} {binary_bytes_per_sec:>12}  {wide_msg}";
const WITHOUT_SIZE: &str =
    "{prefix:12!} {spinner:12} {binary_bytes:>10} {binary_bytes_per_sec:>25}  {wide_msg}";

/// The progress of a command's transfers, each known by a name.
#[derive(Debug)]
pub struct Progress {
    /// `None` without a terminal.
    bars: Option<MultiProgress>,
    state: Mutex<ProgressState>,
}

#[derive(Debug, Default)]
struct ProgressState {
    running: HashMap<String, ProgressRow>,
    /// `None` for a command with one transfer.
    total: Option<ProgressTotal>,
}

#[derive(Debug)]
struct ProgressTotal {
    row: ProgressRow,
    /// What is counted, such as `files`.
    unit: &'static str,
    planned: usize,
    done: usize,
}

#[derive(Debug)]
struct ProgressRow {
    /// Has the position and the size. Hidden without a terminal.
    bar: ProgressBar,
    started_at: Instant,
    printed_at: Instant,
    received_bytes: u64,
    /// Where the mirror got the first byte.
    source: Option<String>,
}

impl Progress {
    #[allow(clippy::new_without_default, reason = "it looks at the terminal")]
    pub fn new() -> Self {
        Self::on(io::stderr().is_terminal().then(ProgressDrawTarget::stderr))
    }

    fn on(terminal: Option<ProgressDrawTarget>) -> Self {
        Self {
            bars: terminal.map(MultiProgress::with_draw_target),
            state: Mutex::default(),
        }
    }

    /// Adds a row for the sum of `planned` transfers of `size` bytes together.
    pub fn plan(&self, unit: &'static str, planned: usize, size: Option<u64>) {
        let row = ProgressRow::new("in all", size, |bar| match &self.bars {
            Some(bars) => bars.add(bar),
            None => bar,
        });
        let total = ProgressTotal {
            row,
            unit,
            planned,
            done: 0,
        };
        total.row.bar.set_message(total.count());
        self.state.lock().total = Some(total);
    }

    pub fn on_event(&self, name: &str, event: TransferEvent<'_>) {
        let ProgressState { running, total } = &mut *self.state.lock();
        match (event, running.get_mut(name)) {
            (TransferEvent::Opened { at, size, source }, _) => {
                let row = running.entry(name.to_owned());
                let row = row.or_insert_with(|| self.row(name, size, total.as_ref()));
                if let Some(ProgressTotal { row: sum, .. }) = total {
                    let others = sum.bar.position().saturating_sub(row.bar.position());
                    sum.bar.set_position(others + at);
                }
                row.open(at, size, source);
                if at > 0 {
                    self.log(format_args!("{name}  resuming at {}", BinaryBytes(at)));
                }
            }
            (TransferEvent::Received(bytes), Some(row)) => {
                if row.add(bytes) {
                    self.log(format_args!("{name}  {row}"));
                }
                if let Some(total) = total
                    && total.row.add(bytes)
                {
                    self.log(format_args!("{total}"));
                }
            }
            (TransferEvent::Received(_), None) => {}
            (TransferEvent::Reused(bytes), _) => {
                if let Some(total) = total {
                    total.row.bar.inc(bytes);
                }
            }
            (TransferEvent::Cut { at, error }, row) => {
                let at = BinaryBytes(at);
                if let Some(row) = row {
                    row.bar.set_message(format!("retry at {at}"));
                }
                self.log(format_args!(
                    "{name}  interrupted at {at}, retrying ({error})"
                ));
            }
        }
    }

    /// Removes the row of a transfer that succeeded, and returns a line about it.
    pub fn finish(&self, name: &str) -> String {
        let ProgressState { running, total } = &mut *self.state.lock();
        if let Some(total) = total {
            total.done += 1;
            total.row.bar.set_message(total.count());
        }
        match running.remove(name) {
            Some(row) => format!("{name}  {row}, done"),
            None => format!("{name}  done"),
        }
    }

    /// Removes the row of a transfer that failed.
    pub fn abandon(&self, name: &str) {
        self.state.lock().running.remove(name);
    }

    /// Removes the row for the sum, and returns a line about it.
    pub fn finish_total(&self) -> Option<String> {
        let total = self.state.lock().total.take()?;
        Some(format!("{total}, done"))
    }

    /// Prints a line that stays.
    pub fn say(&self, line: fmt::Arguments<'_>) {
        self.above_bars(|| say(line));
    }

    /// Prints a line only if there are no bars.
    pub fn log(&self, line: fmt::Arguments<'_>) {
        if self.bars.is_none() {
            say(line);
        }
    }

    /// Hides the bars while `print` writes to the terminal.
    pub fn above_bars<T>(&self, print: impl FnOnce() -> T) -> T {
        match &self.bars {
            Some(bars) => bars.suspend(print),
            None => print(),
        }
    }

    fn row(&self, name: &str, size: Option<u64>, total: Option<&ProgressTotal>) -> ProgressRow {
        ProgressRow::new(name, size, |bar| match (&self.bars, total) {
            (Some(bars), Some(total)) => bars.insert_before(&total.row.bar, bar),
            (Some(bars), None) => bars.add(bar),
            (None, _) => bar,
        })
    }
}

impl ProgressRow {
    fn new(name: &str, size: Option<u64>, show: impl FnOnce(ProgressBar) -> ProgressBar) -> Self {
        let template = size.map_or(WITHOUT_SIZE, |_| WITH_SIZE);
        let style = ProgressStyle::with_template(template);
        let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
        // Hidden until it is shown with the others: a bar that draws by itself leaves a row that is
        // never cleared.
        let bar = ProgressBar::with_draw_target(size, ProgressDrawTarget::hidden());
        let bar = bar.with_style(style.progress_chars("=> "));
        let now = Instant::now();
        Self {
            bar: show(bar.with_prefix(name.replace(char::is_control, "?"))),
            started_at: now,
            printed_at: now,
            received_bytes: 0,
            source: None,
        }
    }

    fn open(&mut self, at: u64, size: Option<u64>, source: Option<&str>) {
        match size {
            Some(size) => self.bar.set_length(size),
            None => self.bar.unset_length(),
        }
        self.bar.set_position(at);
        self.bar.reset_eta();
        let from = source.map(|source| format!("from {source}"));
        self.bar.set_message(from.unwrap_or_default());
        if self.source.is_none() {
            self.source = source.map(str::to_owned);
        }
    }

    /// Returns whether a line is due.
    fn add(&mut self, bytes: u64) -> bool {
        self.bar.inc(bytes);
        self.received_bytes += bytes;
        let is_due = self.printed_at.elapsed() >= LINE_INTERVAL;
        if is_due {
            self.printed_at = Instant::now();
        }
        is_due
    }
}

impl Drop for ProgressRow {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

impl fmt::Display for ProgressRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", BinaryBytes(self.bar.position()))?;
        if let Some(size) = self.bar.length() {
            write!(f, " of {}", BinaryBytes(size))?;
        }
        if let Some(source) = &self.source {
            write!(f, " from {source}")?;
        }
        let seconds = self.started_at.elapsed().as_secs_f64().max(0.001);
        // Sums far below 2^53.
        let rate = BinaryBytes((self.received_bytes as f64 / seconds) as u64);
        write!(f, ", {rate}/s")
    }
}

impl ProgressTotal {
    fn count(&self) -> String {
        format!("{} of {} {}", self.done, self.planned, self.unit)
    }
}

impl fmt::Display for ProgressTotal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}", self.count(), self.row)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use indicatif::TermLike;

    use super::*;

    /// The lines of a terminal.
    #[derive(Debug, Clone, Default)]
    struct Screen(Arc<Mutex<(Vec<String>, usize)>>);

    impl Screen {
        fn text(&self) -> String {
            let lines = self.0.lock().0.join("\n");
            lines.trim().to_owned()
        }

        fn write(&self, text: &str) {
            let (lines, row) = &mut *self.0.lock();
            lines.resize(lines.len().max(*row + 1), String::new());
            lines[*row].push_str(text);
        }

        fn go(&self, to: impl FnOnce(usize) -> usize) -> io::Result<()> {
            let row = &mut self.0.lock().1;
            *row = to(*row);
            Ok(())
        }
    }

    impl TermLike for Screen {
        fn width(&self) -> u16 {
            120
        }

        fn move_cursor_up(&self, rows: usize) -> io::Result<()> {
            self.go(|row| row.saturating_sub(rows))
        }

        fn move_cursor_down(&self, rows: usize) -> io::Result<()> {
            self.go(|row| row + rows)
        }

        fn move_cursor_right(&self, _: usize) -> io::Result<()> {
            Ok(())
        }

        fn move_cursor_left(&self, _: usize) -> io::Result<()> {
            Ok(())
        }

        fn write_line(&self, line: &str) -> io::Result<()> {
            self.write(line);
            self.move_cursor_down(1)
        }

        fn write_str(&self, text: &str) -> io::Result<()> {
            self.write(text);
            Ok(())
        }

        fn clear_line(&self) -> io::Result<()> {
            let (lines, row) = &mut *self.0.lock();
            if let Some(line) = lines.get_mut(*row) {
                line.clear();
            }
            Ok(())
        }

        fn flush(&self) -> io::Result<()> {
            Ok(())
        }
    }

    fn opened(at: u64) -> TransferEvent<'static> {
        let (size, source) = (Some(1 << 20), Some("seed"));
        TransferEvent::Opened { at, size, source }
    }

    #[test]
    fn no_bar_stays_on_a_terminal() {
        for succeeds in [true, false] {
            let screen = Screen::default();
            let terminal = ProgressDrawTarget::term_like(Box::new(screen.clone()));
            let progress = Progress::on(Some(terminal));
            progress.plan("blobs", 2, Some(2 << 20));
            for name in ["one", "two"] {
                progress.on_event(name, opened(0));
            }
            assert!(screen.text().contains("from seed"), "{}", screen.text());
            if succeeds {
                progress.finish("one");
                progress.finish("two");
                progress.finish_total();
                assert_eq!(screen.text(), "");
            }
            drop(progress);
            assert_eq!(screen.text(), "");
        }
    }

    #[test]
    fn the_sum_counts_no_byte_twice() {
        let progress = Progress::on(Some(ProgressDrawTarget::hidden()));
        progress.plan("blobs", 2, Some(2 << 20));
        progress.on_event("kept", TransferEvent::Reused(1 << 20));
        progress.finish("kept");
        // Resumed, then started again.
        for (at, bytes) in [(1000, 5000), (0, 1 << 20)] {
            progress.on_event("one", opened(at));
            progress.on_event("one", TransferEvent::Received(bytes));
        }
        let line = progress.finish("one");
        assert!(
            line.starts_with("one  1.00 MiB of 1.00 MiB from seed, "),
            "{line}"
        );
        let line = progress.finish_total().unwrap();
        assert!(
            line.starts_with("2 of 2 blobs, 2.00 MiB of 2.00 MiB, "),
            "{line}"
        );
    }
}
