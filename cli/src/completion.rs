//! Tab completion. `darner completion` prints a short script for a shell, which runs
//! `darner complete` at each Tab.
//!
//! `darner complete -- WORD...` takes the words after `darner` up to the cursor, and prints one
//! line for each completion of the last word: the value, a tab, and a description. Exit status 10
//! tells the script to complete file names, which shells do better.
//!
//! The scripts are not those of `clap_complete`: its bash script breaks at the `:` of a tag and the
//! `=` of a label, and its zsh script ignores the first Tab when it is loaded from a package's
//! file.

use std::ffi::{OsStr, OsString};
use std::process::ExitCode;

use clap::{Arg, Command, CommandFactory as _, ValueHint};
use clap_complete::{ArgValueCompleter, CompletionCandidate, Shell};
use darner_cli_client::output::result;

use crate::Cli;

const COMPLETE_FILES: u8 = 10;
/// The id of the candidate that stands for all file names.
const FILES: &str = "files";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
In bash, zsh and fish, Tab also completes the names of nodes, images and jobs, after `darner login`. Packages install \
these three scripts. Otherwise, add a line to your shell's startup file:

  bash:  source <(darner completion bash)
  zsh:   source <(darner completion zsh)      # after compinit
  fish:  darner completion fish | source")]
pub(crate) struct CompletionArgs {
    /// The shell
    shell: Shell,
}

#[derive(Debug, clap::Args)]
pub(crate) struct CompleteArgs {
    /// The words after `darner`, up to the cursor
    #[arg(last = true, required = true)]
    words: Vec<OsString>,
}

impl CompletionArgs {
    pub(crate) fn run(&self) -> ExitCode {
        let mut generated = Vec::new();
        let script = match self.shell {
            Shell::Bash => include_str!("completion/darner.bash").into(),
            Shell::Zsh => include_str!("completion/darner.zsh").into(),
            Shell::Fish => include_str!("completion/darner.fish").into(),
            other => {
                clap_complete::generate(other, &mut Cli::command(), "darner", &mut generated);
                String::from_utf8_lossy(&generated)
            }
        };
        result(format_args!("{script}"))
    }
}

impl CompleteArgs {
    pub(crate) fn run(self) -> ExitCode {
        let last = self.words.last().map(|word| word.to_string_lossy());
        let wants_flags = last.is_some_and(|word| word.starts_with('-'));
        let mut command = Cli::command();
        command.build();
        let mut command = with_file_markers(command);
        let index = self.words.len();
        let words = std::iter::once("darner".into()).chain(self.words).collect();
        let candidates = clap_complete::engine::complete(&mut command, words, index, None);
        let mut candidates = candidates.unwrap_or_default();
        let is_marker = |it: &CompletionCandidate| it.get_id().is_some_and(|id| id == FILES);
        if candidates.iter().any(is_marker) {
            return ExitCode::from(COMPLETE_FILES);
        }
        candidates.retain(|candidate| !candidate.is_hide_set());
        let lines = candidates.iter().filter_map(|candidate| {
            let value = candidate.get_value().to_str()?;
            let help = candidate.get_help().map(ToString::to_string);
            let help = help.as_deref().and_then(|help| help.lines().next());
            let is_offered =
                (wants_flags || !value.starts_with('-')) && !value.contains(char::is_control);
            is_offered.then(|| format!("{value}\t{}\n", help.unwrap_or_default()))
        });
        result(format_args!("{}", lines.collect::<String>()))
    }
}

/// Makes every argument that takes a path complete to the candidate [`FILES`].
fn with_file_markers(command: Command) -> Command {
    let mark = |arg: Arg| {
        let names = arg.get_value_names().unwrap_or_default();
        let is_path =
            arg.get_value_hint() == ValueHint::AnyPath || names.iter().any(|name| name == "DIR");
        let is_positional = arg.is_positional();
        let marker = move |typed: &OsStr| {
            let is_flag = is_positional && typed.to_string_lossy().starts_with('-');
            let marker = CompletionCandidate::new("").id(Some(FILES.to_owned()));
            Vec::from_iter((!is_flag).then_some(marker))
        };
        if is_path {
            arg.add(ArgValueCompleter::new(marker))
        } else {
            arg
        }
    };
    command.mut_args(mark).mut_subcommands(with_file_markers)
}
