//! What a command prints, and its exit status.

use std::fmt;
use std::io::{self, Write as _};
use std::process::ExitCode;

use darner_proto::file::without_secrets;
use darner_service::printable::{printable, printable_lines};

/// Wrong usage or settings.
pub const USAGE: u8 = 2;

/// The values of `--output` for commands that do not use the manager's API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum OutputFormat {
    #[value(alias = "table")]
    Text,
    Json,
}
/// As shells report a process that SIGINT ended.
pub const INTERRUPTED: u8 = 130;

/// Does the work of a command until it ends or SIGINT comes. An interrupted command removes its
/// temporary files, as it does after an error.
pub async fn interruptible(work: impl Future<Output = ExitCode>) -> ExitCode {
    tokio::select! {
        exit_code = work => exit_code,
        Ok(()) = tokio::signal::ctrl_c() => ExitCode::from(INTERRUPTED),
    }
}

/// Writes one line to standard error, with control characters replaced. A failure to write has
/// nowhere to be reported.
pub fn say(line: fmt::Arguments<'_>) {
    let _ = writeln!(
        io::stderr(),
        "{}",
        printable(&without_credentials(&line.to_string()))
    );
}

/// As [`say`], for several lines. They must not contain text from another machine.
pub fn say_lines(lines: fmt::Arguments<'_>) {
    let lines = without_credentials(&lines.to_string());
    let _ = writeln!(io::stderr(), "{}", printable_lines(&lines));
}

/// Errors quote wrong arguments and settings, and pipelines keep them in logs. So
/// `user:password@host` is masked.
pub fn without_credentials(message: &str) -> String {
    let is_boundary = |it: char| it.is_whitespace() || matches!(it, '"' | '\'' | '`');
    let masked = message.split_inclusive(is_boundary).map(|part| {
        let word = part.trim_end_matches(is_boundary);
        // A shortened digest or a model's revision may follow an @ too.
        let has_host = word
            .rsplit_once('@')
            .is_some_and(|(_, after)| after.trim_end_matches(['.', ':']).contains(['.', ':', '/']));
        if has_host {
            without_secrets(word) + &part[word.len()..]
        } else {
            part.to_owned()
        }
    });
    masked.collect()
}

/// Writes to standard output, with control characters replaced. A closed pipe, as with `head`, is
/// not an error.
pub fn show(text: fmt::Arguments<'_>) -> io::Result<()> {
    let mut out = io::stdout().lock();
    match out
        .write_all(printable_lines(&text.to_string()).as_bytes())
        .and_then(|()| out.flush())
    {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written,
    }
}

/// Writes a command's result to standard output, and returns the exit status.
pub fn result(text: fmt::Arguments<'_>) -> ExitCode {
    match show(text) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            say(format_args!("error: the result cannot be written: {error}"));
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_loses_its_credentials_and_nothing_else() {
        let message = "'https://ann:secret@r.test/a' or \"ann:secret@r.test\"\nis wrong";
        let expected = "'https://***@r.test/a' or \"***@r.test\"\nis wrong";
        assert_eq!(without_credentials(message), expected);
        let plain =
            "app:1@ab12: app:1@sha256:ab, hf://team/model@v1.0 darner@up.service ann@r.test why?";
        assert_eq!(without_credentials(plain), plain);
    }
}
