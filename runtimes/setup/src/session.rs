//! One run of `darner setup` or `darner teardown`: rolls back an interrupted run, then plans,
//! applies and tests the changes, and commits them or rolls them back.

use std::path::{Path, PathBuf};

use tokio::signal::unix::{SignalKind, signal};

use crate::apply::HostEditor;
use crate::authority;
use crate::ca_file::{self, CA_FILE};
use crate::choices::SetupChoices;
use crate::error::SetupError;
use crate::fast_unpack;
use crate::host::HostRoot;
use crate::journal::JournalDirectory;
use crate::mirror_entries::is_entry_of;
use crate::options::SetupOptions;
use crate::plan::{FilePlan, HostView};
use crate::probe::{ProbeFailure, ProbeReport};
use crate::reload;
use crate::report::{RunStatus, SetupReport};
use crate::runtimes::{FoundRuntime, RuntimeFamily};
use crate::service;

pub(crate) const JOURNAL: &str = "/var/lib/darner-setup";

#[derive(Debug)]
pub struct SetupRun {
    host: HostRoot,
    dry_run: bool,
}

impl SetupRun {
    pub fn new(root: PathBuf, dry_run: bool) -> Self {
        let host = HostRoot::new(root);
        Self { host, dry_run }
    }

    /// The certificate authority that runtimes must trust for the mirror.
    pub fn authority(&self, named: Option<&Path>) -> Result<String, SetupError> {
        Ok(authority::read(named, &self.host)?)
    }

    /// The CA that an earlier run has given the runtimes for the mirror at this plain URL.
    pub fn earlier_authority(&self, mirror: &str) -> Option<String> {
        let journal = JournalDirectory::open_read_only(&self.host, Path::new(JOURNAL))
            .load()
            .ok()?;
        let copies = journal.files.iter();
        copies
            .filter(|(path, entry)| path.ends_with(CA_FILE) && is_entry_of(&entry.mirror, mirror))
            .find_map(|(path, _)| self.authority(Some(&self.host.resolve(path))).ok())
    }

    /// The flags of earlier runs.
    pub fn earlier_choices(&self) -> Result<SetupChoices, SetupError> {
        let records = JournalDirectory::open_read_only(&self.host, Path::new(JOURNAL));
        let view = HostView {
            host: &self.host,
            records: &records,
            journal: &records.load()?,
        };
        Ok(view.choices())
    }

    pub fn is_of_running_host(&self) -> bool {
        self.host.is_running()
    }

    /// Changes the files and then calls `probe`, which tests the mirror. Its failure, SIGINT or
    /// SIGTERM rolls the changes back.
    pub async fn set_up(
        self,
        runtimes: &[RuntimeFamily],
        options: &SetupOptions,
        probe: impl AsyncFnOnce(&[FoundRuntime]) -> Result<ProbeReport, ProbeFailure>,
    ) -> Result<SetupReport, SetupError> {
        if self.dry_run {
            return self.preview(|view, report| plan_setup(view, runtimes, options, report));
        }
        let (editor, mut report) = self.open()?;
        let planned = plan_setup(editor.view(), runtimes, options, &mut report);
        let plan = match planned {
            Ok(plan) if !plan.is_empty() => plan,
            planned => {
                editor.close()?;
                return planned.map(|_| report);
            }
        };
        // From here on, a signal must not end the process halfway.
        let interrupt = interruption()?;
        let mut editor = begin(editor, &plan)?;
        let proved = tokio::select! {
            proved = probe(&report.runtimes) => proved.map_err(SetupError::Proof),
            () = interrupt => Err(SetupError::Interrupted),
        };
        match proved {
            Ok(proof) => {
                report.proved(proof);
                editor.commit(&plan)?;
                reload::reload(&mut editor, paths(&plan), &mut report)?;
                editor.close()?;
                report.changed(&plan, RunStatus::Changed);
                Ok(report)
            }
            Err(error) => {
                editor.roll_back()?;
                editor.close()?;
                Err(error)
            }
        }
    }

    /// Reverts the changes that were made for these runtimes.
    pub fn tear_down(self, runtimes: &[RuntimeFamily]) -> Result<SetupReport, SetupError> {
        if self.dry_run {
            return self.preview(|view, report| Ok(plan_teardown(view, runtimes, report)));
        }
        let (editor, mut report) = self.open()?;
        let plan = plan_teardown(editor.view(), runtimes, &mut report);
        if plan.is_empty() {
            editor.close()?;
            return Ok(report);
        }
        let mut editor = begin(editor, &plan)?;
        editor.commit(&plan)?;
        reload::reload(&mut editor, paths(&plan), &mut report)?;
        editor.close()?;
        report.changed(&plan, RunStatus::Changed);
        Ok(report)
    }

    /// Locks the journal, and rolls back an interrupted run.
    fn open(self) -> Result<(HostEditor, SetupReport), SetupError> {
        let mut editor = HostEditor::open(self.host, Path::new(JOURNAL))?;
        let recovered = editor.recover()?;
        let mut report = SetupReport::default();
        reload::reload(&mut editor, recovered.iter().cloned(), &mut report)?;
        report.recovered = recovered;
        Ok((editor, report))
    }

    /// Reports what a run would change.
    fn preview(
        self,
        plan: impl FnOnce(HostView<'_>, &mut SetupReport) -> Result<FilePlan, SetupError>,
    ) -> Result<SetupReport, SetupError> {
        let records = JournalDirectory::open_read_only(&self.host, Path::new(JOURNAL));
        let journal = records.load()?;
        let mut report = SetupReport::default();
        if !journal.pending.is_empty() {
            report.would_recover(&journal.pending);
            return Ok(report);
        }
        let view = HostView {
            host: &self.host,
            records: &records,
            journal: &journal,
        };
        let plan = plan(view, &mut report)?;
        if !plan.changes.is_empty() {
            report.changed(&plan, RunStatus::WouldChange);
        }
        Ok(report)
    }
}

/// Completes on SIGINT or SIGTERM, which no longer end the process by themselves.
fn interruption() -> Result<impl Future<Output = ()>, SetupError> {
    let listen = |kind| signal(kind).map_err(SetupError::Signals);
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Plans the changes for all runtimes that can be set up. The report lists those that are refused,
/// with the reasons.
pub(crate) fn plan_setup(
    view: HostView<'_>,
    runtimes: &[RuntimeFamily],
    options: &SetupOptions,
    report: &mut SetupReport,
) -> Result<FilePlan, SetupError> {
    let mut plan = FilePlan::default();
    let mut has_docker = false;
    for runtime in runtimes {
        let found = match runtime.find(view, options) {
            Ok(Some(found)) => found,
            Ok(None) => {
                report.absent(*runtime, !options.unnamed_runtimes.contains(runtime));
                continue;
            }
            Err(fault) => {
                report.refused(*runtime, &[fault]);
                continue;
            }
        };
        let planned = view.plan(runtime.name(), &found.targets, &options.mirror);
        let checked = planned.and_then(|plan| match found.check(view, &plan, options) {
            Ok(()) => Ok(plan),
            Err(fault) => Err(vec![fault]),
        });
        match checked {
            Ok(planned) => {
                plan.extend(planned);
                report.found(found);
                has_docker |= *runtime == RuntimeFamily::Docker;
            }
            Err(faults) => report.refused(*runtime, &faults),
        }
    }
    if report.has_none() {
        return Err(absent(runtimes));
    }
    if options.is_ca_from_outside {
        report.warn("these files trust only the mirror that runs on this machine. For a machine image, pass --no-tls, and repeat setup on each machine".to_owned());
    }
    if options.ca.is_none() && !options.wants_plain_http {
        report.warn("the mirror offers no TLS, or has not run yet, so runtimes use plain HTTP. A program that takes its port would get their credentials: run this again once the mirror runs".to_owned());
    }
    let mut files = Vec::new();
    if options.runtime_content {
        files.extend(service::drop_ins(view.host));
    }
    if options.fast_unpack {
        if has_docker && !options.fast_unpack_for_docker {
            report.warn("--fast-unpack is off for Docker unless you name it, as in `darner setup docker --fast-unpack`".to_owned());
        }
        files.extend(fast_unpack::files(
            view.host,
            options.fast_unpack_for_docker,
            report,
        ));
    }
    plan.extend(service::plan(view, &files, report));
    for warning in ca_file::keep_while_needed(view, &mut plan) {
        report.warn(warning);
    }
    // A flag that only leads to refusals would make every later run fail.
    let choices = if report.runtimes.is_empty() {
        view.choices()
    } else {
        options.choices.clone()
    };
    report.remembers(choices.clone());
    remember(view, choices, &mut plan);
    Ok(plan)
}

/// Without files there is no journal, and so nothing to remember.
fn remember(view: HostView<'_>, choices: SetupChoices, plan: &mut FilePlan) {
    let has_files = !view.journal.files.is_empty() || !plan.files.is_empty();
    if has_files && view.journal.choices.as_ref() != Some(&choices) {
        plan.choices = Some(choices);
    }
}

fn absent(runtimes: &[RuntimeFamily]) -> SetupError {
    let names: Vec<_> = runtimes.iter().map(RuntimeFamily::to_string).collect();
    let signs = runtimes.iter().flat_map(|runtime| {
        let (programs, paths) = runtime.signs();
        programs.iter().chain(paths).copied()
    });
    let signs: Vec<_> = signs.collect();
    SetupError::Absent(names.join(", "), signs.join(", "))
}

/// Plans to revert the changes for these runtimes. The report lists those that are refused, with
/// the reasons.
pub(crate) fn plan_teardown(
    view: HostView<'_>,
    runtimes: &[RuntimeFamily],
    report: &mut SetupReport,
) -> FilePlan {
    let mut plan = FilePlan::default();
    for runtime in runtimes {
        match view.plan(runtime.name(), &[], "") {
            Ok(planned) => plan.extend(planned),
            Err(faults) => report.refused(*runtime, &faults),
        }
    }
    let mut choices = view.choices();
    if runtimes == RuntimeFamily::ALL {
        plan.extend(service::plan(view, &[], report));
        choices = SetupChoices::default();
    }
    for warning in ca_file::keep_while_needed(view, &mut plan) {
        report.warn(warning);
    }
    remember(view, choices, &mut plan);
    plan
}

/// Makes all changes or none.
fn begin(mut editor: HostEditor, plan: &FilePlan) -> Result<HostEditor, SetupError> {
    if let Err(error) = editor.begin(plan) {
        editor.roll_back()?;
        editor.close()?;
        return Err(error.into());
    }
    Ok(editor)
}

fn paths(plan: &FilePlan) -> impl Iterator<Item = PathBuf> + '_ {
    plan.changes.iter().map(|planned| planned.path.clone())
}

impl HostEditor {
    pub(crate) fn view(&self) -> HostView<'_> {
        HostView {
            host: &self.host,
            records: &self.records,
            journal: &self.journal,
        }
    }
}
