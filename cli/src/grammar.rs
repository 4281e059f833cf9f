//! The parts of the grammar `darner NOUN VERB` that aliases cannot express.
//!
//! A line is rewritten only after clap has refused it, so a valid line never changes its meaning.

use std::ffi::OsString;

use clap::ArgMatches;
use clap::error::ErrorKind;
use darner_cli_client::output::say;

use crate::help::grouped_command;

/// Aliases of commands that need a verb. Without one they list, as `nodes` does.
const PLURALS: [&str; 7] = [
    "jobs",
    "pins",
    "schedules",
    "webhooks",
    "clusters",
    "tokens",
    "users",
];

/// Parses the process's arguments, or exits with the help or an error.
pub(crate) fn parse(mut words: Vec<OsString>) -> ArgMatches {
    let refusal = match grouped_command().try_get_matches_from(&words) {
        Ok(matches) => return matches,
        Err(refusal) if !refusal.use_stderr() => refusal.exit(),
        Err(refusal) => refusal,
    };
    let word = |index: usize| words.get(index).and_then(|word| word.to_str());
    let may_lack_verb = matches!(
        refusal.kind(),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
            | ErrorKind::MissingSubcommand
            | ErrorKind::UnknownArgument
    ) && word(2).is_none_or(|word| word.starts_with('-'));
    match (word(1), word(2)) {
        (Some(noun), _) if PLURALS.contains(&noun) && may_lack_verb => {
            words.insert(2, "list".into())
        }
        // Alone, each of these words is a name to filter by.
        (Some("images"), Some("list" | "ls" | "remove" | "delete")) => words[1] = "image".into(),
        (Some("pulls"), Some("list" | "ls")) => drop(words.remove(2)),
        (Some("pull"), Some("list" | "ls" | "show")) => {
            say(format_args!(
                "note: darner pull downloads images; darner pulls lists and shows the pulls of nodes"
            ));
            exit_with(&refusal)
        }
        _ => exit_with(&refusal),
    }
    let matches = grouped_command().try_get_matches_from(words);
    matches.unwrap_or_else(|refusal| exit_with(&refusal))
}

/// clap quotes a wrong argument, which may have a password in it.
fn exit_with(refusal: &clap::Error) -> ! {
    let message = refusal.to_string();
    if darner_cli_client::output::without_credentials(&message) == message {
        refusal.exit()
    }
    darner_cli_client::output::say_lines(format_args!("{}", message.trim_end()));
    std::process::exit(refusal.exit_code())
}
