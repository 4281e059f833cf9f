//! Lets containerd itself read copies of its configuration files, with and without a planned
//! change, before any file is changed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use toml::{Table, Value};

use super::settings::{ContainerdSettings, DISCARD, refused};
use crate::host::ProgramVersion;
use crate::plan::{FilePlan, HostView, PlanError};

/// The plugins with `registry` settings, in containerd 1.x and 2.x.
const PLUGINS: [&str; 2] = ["io.containerd.grpc.v1.cri", "io.containerd.cri.v1.images"];

/// Checks that with `plan` containerd reads hosts.toml files in `directory`, that it discards
/// unpacked layers if it is to, and that no other setting changes.
pub(super) fn check(
    view: HostView<'_>,
    version: Option<&ProgramVersion>,
    plan: &FilePlan,
    directory: &Path,
    discard: bool,
) -> Result<(), PlanError> {
    let program = view.host.program("containerd");
    let Some(program) = program.filter(|_| view.host.is_running()) else {
        return Ok(());
    };
    let now = |path: &Path| Ok(view.host.text(path));
    let planned = |path: &Path| {
        let mut changes = plan.changes.iter();
        let Some(change) = changes.find(|change| change.path == path) else {
            return Ok(view.host.text(path));
        };
        let after = change.after.as_ref();
        Ok(after.map(|file| String::from_utf8_lossy(&file.bytes).into_owned()))
    };
    let dump = |settings: ContainerdSettings| dump(&program, version, &settings);
    let (mut before, _) = dump(ContainerdSettings::read(view.host, version, now)?)?;
    let (mut after, found) = dump(ContainerdSettings::read(view.host, version, planned)?)?;
    if Path::new(&found) != directory {
        return Err(refused(format!(
            "`containerd config dump` shows that containerd would read hosts.toml files in {found:?}, not in {}; set \
             `config_path` by hand, and run this again",
            directory.display()
        )));
    }
    take_discard(&mut before, version);
    if !take_discard(&mut after, version) && discard {
        return Err(refused(format!(
            "`containerd config dump` shows that `{DISCARD}` would not be in effect; set it by hand, and run this again"
        )));
    }
    // The copies differ in their imports.
    for dump in [&mut before, &mut after] {
        dump.remove("imports");
    }
    if before == after {
        Ok(())
    } else {
        Err(refused(
            "`containerd config dump` shows that other settings would change with `config_path`; set it by hand, and \
             run this again",
        ))
    }
}

/// Removes `discard_unpacked_layers` from a dump, and returns whether it was in effect.
fn take_discard(dump: &mut Table, version: Option<&ProgramVersion>) -> bool {
    let Some(Value::Table(plugins)) = dump.get_mut("plugins") else {
        return false;
    };
    let take = |table: Option<&mut Value>| table?.as_table_mut()?.remove(DISCARD);
    let cri = plugins.get_mut(PLUGINS[0]);
    let early = take(cri.and_then(|cri| cri.get_mut("containerd")));
    let late = take(plugins.get_mut(PLUGINS[1]));
    plugins.retain(|_, plugin| !plugin.as_table().is_some_and(Table::is_empty));
    let is_v2 = version.is_some_and(|version| version.major >= 2);
    (if is_v2 { late } else { early }) == Some(true.into())
}

/// The configuration that containerd prints without the directory of hosts.toml files, and that
/// directory.
fn dump(
    program: &Path,
    version: Option<&ProgramVersion>,
    settings: &ContainerdSettings,
) -> Result<(Table, String), PlanError> {
    let failed = |why: &dyn std::fmt::Display| {
        refused(format!("containerd cannot check the configuration: {why}"))
    };
    let directory = tempfile::tempdir().map_err(|error| failed(&error))?;
    let main = write(settings, directory.path()).map_err(|error| failed(&error))?;
    // Version 2.0 shows settings of older formats only after migration.
    let is_v2 = version.is_some_and(|version| version.major >= 2);
    let mut command = Command::new(program);
    command.arg("--config").arg(main);
    command.args(["config", if is_v2 { "migrate" } else { "dump" }]);
    let output = command.stdin(Stdio::null()).output();
    let output = output.map_err(|error| failed(&error))?;
    if !output.status.success() {
        let printed = String::from_utf8_lossy(&output.stderr);
        return Err(refused(format!(
            "containerd cannot read it: {}",
            printed.trim()
        )));
    }
    let printed = String::from_utf8_lossy(&output.stdout);
    let mut whole: Table = printed.parse().map_err(|error| failed(&error))?;
    let mut found = String::new();
    for name in PLUGINS {
        let registry = whole
            .get_mut("plugins")
            .and_then(|plugins| plugins.get_mut(name)?.get_mut("registry")?.as_table_mut());
        if let Some(Value::String(path)) =
            registry.and_then(|registry| registry.remove("config_path"))
            && !path.is_empty()
        {
            found = path;
        }
    }
    Ok((whole, found))
}

/// Writes copies of the files to `directory`. The first one imports the others in their order.
fn write(settings: &ContainerdSettings, directory: &Path) -> std::io::Result<PathBuf> {
    let names = (0..).map(|number| directory.join(format!("{number}.toml")));
    let copies: Vec<_> = names.zip(settings.tables()).collect();
    let others = copies
        .iter()
        .skip(1)
        .map(|(path, _)| path.display().to_string().into());
    let others: Vec<Value> = others.collect();
    for (number, (path, table)) in copies.iter().enumerate() {
        let mut table = (*table).clone();
        table.remove("imports");
        if number == 0 {
            table.insert("imports".to_owned(), others.clone().into());
        }
        fs::write(path, table.to_string())?;
    }
    Ok(directory.join("0.toml"))
}
