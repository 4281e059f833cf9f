//! What `darner up` and `darner join` say once they serve: where, and what to do next.

use std::io::{self, IsTerminal as _};
use std::path::Path;

use darner_proto::id::Role;
use darner_service::secret::Secret;
use darner_service_settings::Settings;

use super::{address_of, reachable};
use crate::run::NamedListenAddress;

/// Scripts wait for these two lines.
const READY: &str = "Darner is ready.";
const HOW_TO_END: &str = "Ctrl-C ends it; what it holds is kept.";

/// `setup_link` is `None` once there is an account.
pub(super) fn text(
    settings: &Settings,
    bound: &[NamedListenAddress],
    setup_link: Option<Secret>,
) -> String {
    let (lines, console) = next_steps(settings, bound, setup_link, "darner up --listen");
    let summary = if io::stdout().is_terminal() {
        format!("{READY} {HOW_TO_END}\n\n{lines}")
    } else {
        format!("{READY}\n\n{}{lines}\n{HOW_TO_END}\n", listeners(bound))
    };
    format!("{summary}\n{console}\n\n")
}

/// What the commands say with `--service`. `role` is `None` for `darner up`.
pub(crate) fn of_service(
    unit: &str,
    file: &Path,
    settings: &Settings,
    role: Option<Role>,
    setup_link: Option<Secret>,
    sets_up_runtimes: bool,
) -> String {
    let mut bound = vec![("api", settings.manager.api_listen)];
    if role != Some(Role::Scheduler) && !sets_up_runtimes {
        bound.push(("registry", settings.registry.listen));
    }
    let service = format!(
        "It runs as the service {unit}, also after a reboot.\n\n{}{}",
        line("settings", &file.to_string_lossy()),
        line("log", &format!("journalctl -u {unit}"))
    );
    if let Some(role) = role {
        let (id, lines) = (&settings.node.id, node(settings, &bound));
        return format!("{id} has joined as a {role}. {service}{lines}");
    }
    let (lines, console) = next_steps(
        settings,
        &bound,
        setup_link,
        "sudo darner up --listen --service",
    );
    format!("{READY} {service}{lines}\n{console}\n")
}

/// The table, and the lines about the console.
fn next_steps(
    settings: &Settings,
    bound: &[NamedListenAddress],
    setup_link: Option<Secret>,
    listening_command: &str,
) -> (String, String) {
    let api = url("api", settings.manager.api_certificate.is_some(), bound).unwrap_or_default();
    let (login, console) = match &setup_link {
        Some(link) => (
            "darner login --setup, with the link below".to_owned(),
            format!(
                "Open the console, and create its first account:\n  {}",
                link.reveal()
            ),
        ),
        None => (
            format!("darner login {api} --user NAME"),
            format!("Console: {api}"),
        ),
    };
    let add = if settings.manager.listen.ip().is_loopback() {
        &format!("restart as {listening_command}")
    } else {
        "log in, then darner token join create"
    };
    let lines = [
        node(settings, bound),
        line("log in", &login),
        line("add hosts", add),
    ]
    .concat();
    (lines, console)
}

/// Scripts that let the system choose the ports read them from these lines.
fn listeners(bound: &[NamedListenAddress]) -> String {
    let lines = bound.iter();
    lines
        .map(|(name, address)| line(name, &address.to_string()))
        .collect()
}

pub(crate) fn joined(settings: &Settings, role: Role, bound: &[NamedListenAddress]) -> String {
    let (id, lines) = (&settings.node.id, node(settings, bound));
    let lines = lines
        + &line(
            "keep it",
            "end it, and repeat the command with sudo and --service",
        );
    format!(
        "{id} has joined as a {role}. Ctrl-C ends it; the same command starts it again.\n\n{lines}\n"
    )
}

fn node(settings: &Settings, bound: &[NamedListenAddress]) -> String {
    let mut text = line("data", &settings.data_dir.to_string_lossy());
    if let Some(mirror) = url("registry", false, bound) {
        text += &line("mirror", &mirror);
        text += &line("use it", &format!("sudo darner setup --mirror {mirror}"));
    }
    text
}

fn line(name: &str, value: &str) -> String {
    format!("  {name:<10} {value}\n")
}

fn url(listener: &str, has_tls: bool, bound: &[NamedListenAddress]) -> Option<String> {
    let scheme = if has_tls { "https" } else { "http" };
    Some(format!(
        "{scheme}://{}",
        reachable(address_of(listener, bound)?)
    ))
}
