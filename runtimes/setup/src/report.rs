use std::fmt;
use std::path::PathBuf;

use darner_service::telemetry::with_causes;
use imara_diff::{Algorithm, BasicLineDiffPrinter, Diff, InternedInput, UnifiedDiffConfig};
use serde::Serialize;

use crate::choices::SetupChoices;
use crate::host::FileState;
use crate::journal::RecordedChange;
use crate::plan::{FilePlan, PlanError, PlannedChange};
use crate::probe::ProbeReport;
use crate::runtimes::{FoundRuntime, RuntimeFamily};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum RunStatus {
    #[default]
    Unchanged,
    Changed,
    WouldChange,
}

#[derive(Debug, Default)]
pub struct SetupReport {
    status: RunStatus,
    /// The runtimes that were set up.
    pub(crate) runtimes: Vec<FoundRuntime>,
    refused: Vec<RefusedRuntime>,
    /// With whether the user has named each.
    absent: Vec<(RuntimeFamily, bool)>,
    choices: SetupChoices,
    changes: Vec<FileChange>,
    /// Files that were restored because an earlier run was interrupted.
    pub(crate) recovered: Vec<PathBuf>,
    reloaded: Vec<&'static str>,
    restarts: Vec<&'static str>,
    proof: ProbeReport,
    warnings: Vec<String>,
}

/// A runtime that was not set up, and whose files were left as they were.
#[derive(Debug)]
struct RefusedRuntime {
    runtime: RuntimeFamily,
    reasons: Vec<String>,
}

#[derive(Debug, Serialize)]
struct FileChange {
    runtime: String,
    path: PathBuf,
    action: &'static str,
    diff: String,
}

#[derive(Serialize)]
struct JsonReport<'a> {
    status: RunStatus,
    runtimes: Vec<JsonRuntime<'a>>,
    refused: Vec<JsonRefusal<'a>>,
    absent: Vec<&'static str>,
    choices: Vec<String>,
    changes: &'a [FileChange],
    recovered: &'a [PathBuf],
    reloaded: &'a [&'static str],
    restart_needed: &'a [&'static str],
    proof: &'a [String],
    warnings: Vec<&'a String>,
}

#[derive(Serialize)]
struct JsonRuntime<'a> {
    name: &'static str,
    programs: Vec<JsonProgram<'a>>,
    notes: &'a [String],
}

#[derive(Serialize)]
struct JsonRefusal<'a> {
    name: &'static str,
    reasons: &'a [String],
}

#[derive(Serialize)]
struct JsonProgram<'a> {
    name: &'a str,
    version: Option<&'a str>,
}

impl SetupReport {
    pub fn would_change(&self) -> bool {
        self.status == RunStatus::WouldChange
    }

    /// The names of the refused runtimes; `None` if there are none.
    pub fn refusal(&self) -> Option<String> {
        let names = self.refused.iter().map(|refused| refused.runtime.name());
        let names: Vec<_> = names.collect();
        (!names.is_empty()).then(|| names.join(", "))
    }

    /// Whether no runtime was found on the host.
    pub(crate) fn has_none(&self) -> bool {
        self.runtimes.is_empty() && self.refused.is_empty()
    }

    pub(crate) fn remembers(&mut self, choices: SetupChoices) {
        self.choices = choices;
    }

    pub(crate) fn found(&mut self, found: FoundRuntime) {
        self.warnings.extend_from_slice(&found.warnings);
        self.runtimes.push(found);
    }

    pub(crate) fn absent(&mut self, runtime: RuntimeFamily, is_named: bool) {
        self.absent.push((runtime, is_named));
    }

    pub(crate) fn refused(&mut self, runtime: RuntimeFamily, faults: &[PlanError]) {
        let reasons = faults.iter().map(|fault| with_causes(fault)).collect();
        self.refused.push(RefusedRuntime { runtime, reasons });
    }

    pub(crate) fn changed(&mut self, plan: &FilePlan, status: RunStatus) {
        if !plan.changes.is_empty() {
            self.status = status;
        }
        self.changes.extend(plan.changes.iter().map(FileChange::of));
    }

    pub(crate) fn warn(&mut self, warning: String) {
        self.warnings.push(warning);
    }

    fn warnings(&self) -> impl Iterator<Item = &String> {
        self.warnings.iter().chain(&self.proof.probe_warnings)
    }

    pub(crate) fn proved(&mut self, proof: ProbeReport) {
        self.proof = proof;
    }

    pub(crate) fn would_recover(&mut self, pending: &[RecordedChange]) {
        self.status = RunStatus::WouldChange;
        self.recovered = pending.iter().map(|change| change.path.clone()).collect();
    }

    pub(crate) fn needs_restart(&mut self, command: &'static str) {
        if !self.restarts.contains(&command) {
            self.restarts.push(command);
        }
    }

    pub(crate) fn reloads(&mut self, name: &'static str) {
        if !self.reloaded.contains(&name) {
            self.reloaded.push(name);
        }
    }

    pub fn json(&self) -> String {
        let runtimes = self.runtimes.iter().map(|found| JsonRuntime {
            name: found.runtime.name(),
            programs: found
                .programs
                .iter()
                .map(|(name, version)| JsonProgram {
                    name,
                    version: version.as_ref().map(|version| version.text.as_str()),
                })
                .collect(),
            notes: &found.notes,
        });
        let refused = self.refused.iter().map(|refused| JsonRefusal {
            name: refused.runtime.name(),
            reasons: &refused.reasons,
        });
        let json = JsonReport {
            status: self.status,
            runtimes: runtimes.collect(),
            refused: refused.collect(),
            absent: self.absent.iter().map(|(it, _)| it.name()).collect(),
            choices: self.choices.flags(),
            changes: &self.changes,
            recovered: &self.recovered,
            reloaded: &self.reloaded,
            restart_needed: &self.restarts,
            proof: &self.proof.shown,
            warnings: self.warnings().collect(),
        };
        serde_json::to_string_pretty(&json).unwrap_or_default()
    }
}

impl FileChange {
    fn of(planned: &PlannedChange) -> Self {
        let action = match (&planned.before, &planned.after) {
            (None, _) => "create",
            (_, None) => "remove",
            _ => "change",
        };
        Self {
            runtime: planned.runtime.clone(),
            path: planned.path.clone(),
            action,
            diff: diff(planned),
        }
    }
}

fn diff(planned: &PlannedChange) -> String {
    let text = |file: &Option<FileState>| {
        let bytes = file.as_ref().map(|file| file.bytes.as_slice());
        let mut text = String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
        // Otherwise the last line would count as changed when a line is added after it.
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        text
    };
    let name = |file: &Option<FileState>| match file {
        Some(_) => planned.path.display().to_string(),
        None => "/dev/null".to_owned(),
    };
    let (before, after) = (text(&planned.before), text(&planned.after));
    let input = InternedInput::new(before.as_str(), after.as_str());
    let mut diff = Diff::compute(Algorithm::Histogram, &input);
    diff.postprocess_lines(&input);
    let printer = BasicLineDiffPrinter(&input.interner);
    let unified = diff.unified_diff(&printer, UnifiedDiffConfig::default(), &input);
    let (before, after) = (name(&planned.before), name(&planned.after));
    format!("--- {before}\n+++ {after}\n{unified}")
}

impl fmt::Display for SetupReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let would = self.would_change();
        for path in &self.recovered {
            let done = if would {
                "left by an interrupted run; would be restored"
            } else {
                "left by an interrupted run; restored"
            };
            writeln!(f, "{}: {done}", path.display())?;
        }
        for found in &self.runtimes {
            write!(f, "found {}", found.runtime)?;
            for (name, version) in &found.programs {
                let version = version
                    .as_ref()
                    .map_or("of unknown version", |version| &version.text);
                write!(f, "; {name} {version}")?;
            }
            writeln!(f)?;
            for note in &found.notes {
                writeln!(f, "  note: {}", note.replace('\n', "\n  "))?;
            }
        }
        for refused in &self.refused {
            writeln!(
                f,
                "refused {}; its files were not changed:",
                refused.runtime
            )?;
            for reason in &refused.reasons {
                writeln!(f, "  {}", reason.replace('\n', "\n  "))?;
            }
        }
        for (runtime, _) in self.absent.iter().filter(|(_, is_named)| *is_named) {
            writeln!(f, "not found: {runtime}")?;
        }
        for change in &self.changes {
            if would {
                f.write_str(&change.diff)?;
            } else {
                let done = match change.action {
                    "create" => "written",
                    "remove" => "removed",
                    _ => "changed",
                };
                writeln!(f, "{}: {done}", change.path.display())?;
            }
        }
        for name in &self.reloaded {
            writeln!(f, "reloaded {name}")?;
        }
        for line in &self.proof.shown {
            writeln!(f, "proved: {line}")?;
        }
        if !self.choices.flags().is_empty() {
            let choices = &self.choices;
            writeln!(f, "choices: {choices}; later runs keep each until --forget")?;
        }
        for line in self.warnings() {
            writeln!(f, "warning: {line}")?;
        }
        for command in &self.restarts {
            writeln!(f, "for the changes to take effect, run: {command}")?;
        }
        let is_done = self.refused.is_empty() && self.recovered.is_empty();
        if self.status == RunStatus::Unchanged && is_done {
            writeln!(f, "nothing to change")?;
        }
        Ok(())
    }
}
