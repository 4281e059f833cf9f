//! `darner --help`: the commands, grouped by what a person wants to do.

use std::fmt::Write as _;

use clap::{Command, CommandFactory as _};

use crate::Cli;

const GROUPS: [(&str, &[&str]); 6] = [
    (
        "Get started",
        &["up", "setup", "doctor", "login", "status", "demo"],
    ),
    (
        "See what happens",
        &[
            "pulls", "rollout", "savings", "images", "nodes", "disk", "tasks",
        ],
    ),
    (
        "Pre-pull and import images",
        &["preheat", "job", "pin", "schedule", "webhook", "import"],
    ),
    (
        "Transfer images and files",
        &["pull", "verify", "get", "put"],
    ),
    (
        "Run a cluster",
        &[
            "join",
            "leave",
            "mirror",
            "scheduler",
            "manager",
            "cluster",
            "token",
            "user",
        ],
    ),
    (
        "Other commands",
        &[
            "config",
            "teardown",
            "logout",
            "simulate",
            "completion",
            "version",
        ],
    ),
];

/// The command line, with the groups in place of clap's one list.
pub(crate) fn grouped_command() -> Command {
    let command = Cli::command();
    let (header, literal) = (
        *command.get_styles().get_header(),
        *command.get_styles().get_literal(),
    );
    let mut list = String::new();
    for (title, names) in GROUPS {
        // Writing to a string cannot fail.
        let _ = writeln!(list, "{header}{title}:{header:#}");
        for it in names
            .iter()
            .filter_map(|name| command.find_subcommand(name))
        {
            let about = it.get_about().map(ToString::to_string).unwrap_or_default();
            let aliases = it
                .get_visible_aliases()
                .map(|alias| format!(" [alias: {alias}]"));
            let about = about + &aliases.collect::<String>();
            let _ = writeln!(list, "  {literal}{:<10}{literal:#}  {about}", it.get_name());
        }
        list.push('\n');
    }
    command.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{list}{header}Options:{header:#}\n{{options}}{{after-help}}"
    ))
}

#[cfg(test)]
mod tests {
    use darner_proto_reports::pulls::{PullProblem, Remedy, SettingsPlace};

    use super::*;

    #[test]
    fn each_command_for_people_is_in_one_group() {
        let command = Cli::command();
        let shown = command.get_subcommands().filter(|it| !it.is_hide_set());
        let mut shown: Vec<_> = shown.map(Command::get_name).collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        shown.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(shown, grouped);
    }

    #[test]
    fn each_command_in_a_remedy_is_valid() {
        for problem in PullProblem::ALL {
            for registry in ["r.test", "r.test:5000", "[fd00::5]:5000"] {
                let Some(Remedy::Command(line)) = problem.remedy(registry, SettingsPlace::Rules)
                else {
                    continue;
                };
                let words = line.split(' ').map(|word| word.trim_matches('\''));
                assert!(Cli::command().try_get_matches_from(words).is_ok(), "{line}");
                assert!(!matches!(
                    problem.remedy(registry, SettingsPlace::File),
                    Some(Remedy::Command(_))
                ));
            }
        }
    }
}
