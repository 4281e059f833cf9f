//! The terminal's size, and temporary changes of its input mode. The mode is restored on drop and
//! on terminating signals that can be caught.

use std::io;

use darner_service::shutdown::ProcessShutdown;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use tokio::signal::unix::{Signal, SignalKind, signal};

#[derive(Debug, Clone, Copy)]
pub(super) struct TerminalSize {
    pub(super) columns: usize,
    pub(super) rows: usize,
}

/// The size of the terminal at standard output; `None` for a pipe, a file, or a terminal that
/// reports no width.
pub(super) fn size() -> Option<TerminalSize> {
    let size = tcgetwinsize(io::stdout()).ok()?;
    (size.ws_col > 0).then(|| TerminalSize {
        columns: size.ws_col.into(),
        rows: match size.ws_row {
            0 => usize::MAX,
            rows => rows.into(),
        },
    })
}

/// A guard that restores the terminal's mode when dropped.
#[derive(Debug)]
pub(super) struct TerminalMode(Termios);

impl TerminalMode {
    pub(super) fn no_echo() -> io::Result<Self> {
        Self::without(LocalModes::ECHO)
    }

    /// Each key is read at once, and not shown.
    pub(super) fn keys() -> io::Result<Self> {
        Self::without(LocalModes::ECHO | LocalModes::ICANON)
    }

    /// Also installs signal handlers that restore the terminal before the process exits.
    fn without(modes: LocalModes) -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let signals = TerminalSignals::new()?;
        let mut changed = before.clone();
        changed.local_modes.remove(modes);
        tcsetattr(io::stdin(), OptionalActions::Now, &changed)?;
        let mode = Self(before);
        ProcessShutdown::default().spawn(signals.end(Self(mode.0.clone())));
        Ok(mode)
    }
}

impl Drop for TerminalMode {
    fn drop(&mut self) {
        // A closed terminal needs no restoring.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

/// The signals that a terminal or a parent process sends to end the process.
struct TerminalSignals {
    interrupt: Signal,
    terminate: Signal,
    hang_up: Signal,
    quit: Signal,
}

impl TerminalSignals {
    fn new() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hang_up: signal(SignalKind::hangup())?,
            quit: signal(SignalKind::quit())?,
        })
    }

    /// Waits for a signal, restores the terminal, and exits with 128 plus the signal's number, as
    /// shells report it.
    async fn end(mut self, mode: TerminalMode) {
        let kind = tokio::select! {
            _ = self.interrupt.recv() => SignalKind::interrupt(),
            _ = self.terminate.recv() => SignalKind::terminate(),
            _ = self.hang_up.recv() => SignalKind::hangup(),
            _ = self.quit.recv() => SignalKind::quit(),
        };
        drop(mode);
        std::process::exit(128 + kind.as_raw_value());
    }
}
