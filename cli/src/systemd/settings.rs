//! Writes a command's arguments into the service's config file. Its other settings stay.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use darner_cli_client::output;
use darner_proto::id::Role;
use darner_service::replace::replace;
use darner_service_settings::Settings;
use darner_service_settings::config::{self, Machine, Sources};
use toml::{Table, Value};

use super::{DATA_DIR, ServiceRole, USER, output_of, read_if_present};

/// Where the unit shows containerd's layers to the process.
const RUNTIME_CONTENT: &str = "/run/containerd-content";

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct WrongSettings(String);

/// Returns the settings as the service will read them.
pub(super) fn write(
    role: &ServiceRole,
    assignments: &[String],
) -> Result<(Settings, Vec<ReplacedFile>)> {
    let mut file = ReplacedFile::new(role.file("toml"))?;
    let mut replaced = Vec::new();
    let before = file.before.as_deref().map(str::parse::<Table>);
    let before = before
        .transpose()
        .map_err(|error| WrongSettings(format!("{}: {error}", file.path.display())))?;
    let mut table = before.clone().unwrap_or_default();
    table.entry("data_dir").or_insert(DATA_DIR.into());
    if before.is_none() && role.member() != Some(Role::Scheduler) {
        set(&mut table, "store.runtime_content", RUNTIME_CONTENT.into())?;
    }
    for assignment in assignments {
        assign(&mut table, assignment)?;
    }
    if let ServiceRole::Member { manager, token } = role {
        let mut token_file = ReplacedFile::new(role.file("token"))?;
        token_file.write(&token.reveal())?;
        set(&mut table, "manager.address", manager.as_str().into())?;
        set(
            &mut table,
            "identity.token_file",
            token_file.path.display().to_string().into(),
        )?;
        if token.role() != Role::Scheduler {
            set(&mut table, "mirror.role", token.role().to_string().into())?;
        }
        replaced.push(token_file);
    }
    let mut save = |table: &Table| {
        // An unchanged file keeps its comments.
        if before.as_ref() != Some(table) {
            file.write(&table.to_string())?;
        }
        load(role, &file.path)
    };
    let mut settings = save(&table)?;
    if let ServiceRole::Up { listen: Some(ip) } = role {
        for (key, address) in [
            ("manager.listen", settings.manager.listen),
            ("scheduler.listen", settings.scheduler.listen),
            ("pieces.listen", settings.pieces.listen),
        ] {
            set(
                &mut table,
                key,
                SocketAddr::new(*ip, address.port()).to_string().into(),
            )?;
        }
        settings = save(&table)?;
    }
    replaced.push(file);
    Ok((settings, replaced))
}

/// Without this process's variables, which the service does not get.
fn load(role: &ServiceRole, file: &Path) -> Result<Settings> {
    let sources = Sources {
        file: Some(file.to_owned()),
        machine: Machine::here(),
        ..Sources::default()
    };
    let loaded = config::load(role.command(), &sources);
    Ok(loaded.map_err(|faults| WrongSettings(faults.to_string()))?)
}

/// Applies `SECTION.KEY=VALUE`. The value is text, unless it is TOML of a type that settings have.
fn assign(table: &mut Table, assignment: &str) -> Result<(), WrongSettings> {
    let missing = || {
        WrongSettings(format!(
            "--set {assignment} has no value: write --set section.key=value"
        ))
    };
    let (key, text) = assignment.split_once('=').ok_or_else(missing)?;
    let value = match text.trim().parse() {
        Err(_) | Ok(Value::Float(_) | Value::Datetime(_)) => text.trim().into(),
        Ok(value) => value,
    };
    set(table, key.trim(), value)
}

fn set(mut table: &mut Table, key: &str, value: Value) -> Result<(), WrongSettings> {
    // No setting is deeper than `node.labels.zone`.
    let mut sections: Vec<_> = key.splitn(3, '.').collect();
    let name = sections.pop().unwrap_or_default();
    for section in sections {
        let entry = table.entry(section).or_insert_with(|| Table::new().into());
        table = entry.as_table_mut().ok_or_else(|| {
            WrongSettings(format!(
                "{key} cannot be set, since {section} is not a section"
            ))
        })?;
    }
    table.insert(name.to_owned(), value);
    Ok(())
}

/// A file that gets its earlier text back when this is dropped.
pub(super) struct ReplacedFile {
    path: PathBuf,
    before: Option<String>,
    must_restore: bool,
}

impl ReplacedFile {
    fn new(path: PathBuf) -> Result<Self> {
        Ok(Self {
            before: read_if_present(&path)?,
            path,
            must_restore: false,
        })
    }

    /// Only the service's user can read the file. The unit keeps it from writing there.
    fn write(&mut self, text: &str) -> Result<()> {
        replace(&self.path, text.as_bytes())
            .with_context(|| format!("cannot write {}", self.path.display()))?;
        self.must_restore = true;
        output_of(
            Command::new("chown")
                .arg(format!("{USER}:"))
                .arg(&self.path),
        )
        .map(drop)
    }

    pub(super) fn keep(mut self) {
        self.must_restore = false;
    }
}

impl Drop for ReplacedFile {
    fn drop(&mut self) {
        let restored = match self.before.take() {
            _ if !self.must_restore => return,
            Some(text) => self.write(&text),
            None => fs::remove_file(&self.path).map_err(Into::into),
        };
        if let Err(error) = restored {
            output::say(format_args!(
                "warning: cannot restore {}: {error:#}",
                self.path.display()
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_get_their_types_and_text_stays_text() {
        for (assignment, line) in [
            ("store.capacity=20 GiB", "store.capacity = '20 GiB'"),
            ("registry.tls=true", "registry.tls = true"),
            ("pieces.listen=[::]:1", "pieces.listen = '[::]:1'"),
            ("node.labels.rack=1.5", "node.labels.rack = '1.5'"),
            ("pods.networks=['::/0']", "pods.networks = ['::/0']"),
            ("node.id=1\nb=2", r#"node.id = "1\nb=2""#),
        ] {
            let mut table = Table::new();
            assign(&mut table, assignment).unwrap();
            assert_eq!(table, line.parse::<Table>().unwrap(), "{assignment}");
        }
        let mut table = "data_dir = '/a'".parse().unwrap();
        assert!(assign(&mut table, "data_dir.b=1").is_err());
        assert!(assign(&mut table, "data_dir").is_err());
    }
}
