//! Checks the container runtimes: their versions, their mirror configuration, and settings that
//! bypass the mirror or prevent fallback.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use darner_service::kubernetes::NodeStatus;
use darner_service::telemetry::with_causes;

use super::Finding;
use super::{fallback, hidden_files, proxies};
use crate::authority;
use crate::bypass::why_node_bypasses;
use crate::ca_file::CA_FILE;
use crate::file_kind::FileKind;
use crate::host::{FileState, HostRoot, ProgramVersion};
use crate::journal::{JournalDirectory, JournalEntry, SetupJournal, digest};
use crate::mirror_entries::{DIGESTS, is_named_in, outside_loopback};
use crate::options::SetupOptions;
use crate::plan::{FilePlan, HostView};
use crate::reload::ReloadMethod;
use crate::runtimes::containerd::nerdctl;
use crate::runtimes::{FoundRuntime, RuntimeFamily, containerd, docker};
use crate::session::JOURNAL;

/// What to do about a runtime that `darner setup` refuses.
const REFUSED: &str =
    "do as the message says; until then `darner setup` leaves this runtime as it is";

pub(super) fn of_node(host: &HostRoot, node: &NodeStatus, mirror: &str, is_asked: bool) -> Finding {
    let subject = match node.runtime.as_str() {
        "" => "containerd",
        runtime => runtime,
    };
    match why_node_bypasses(host, node, address(mirror)).filter(|it| it.is_partial || !is_asked) {
        None => Finding::ok("runtime", subject, "pulls through the mirror"),
        Some(found) => Finding::failure("runtime", subject, found.to_string()),
    }
}

pub(super) fn run_checks(host: &HostRoot, options: &SetupOptions) -> Vec<Finding> {
    let records = JournalDirectory::open_read_only(host, Path::new(JOURNAL));
    let journal = match records.load() {
        Ok(journal) => journal,
        Err(error) if error.needs_root() => {
            let found = "not checked: only root can read which files `darner setup` has changed";
            return vec![Finding::warning("runtime", "", found).fix("run this as root")];
        }
        Err(error) => {
            return vec![
                Finding::failure("setup", "", with_causes(&error)).fix("do as the message says"),
            ];
        }
    };
    let mut findings = Vec::new();
    if !journal.pending.is_empty() {
        findings.push(
            Finding::failure("setup", "", "a run was interrupted and is unfinished")
                .fix("run `darner setup` or `darner teardown`, which rolls it back first"),
        );
    }
    let view = HostView {
        host,
        records: &records,
        journal: &journal,
    };
    let choices = view.choices();
    let options = &SetupOptions {
        mirror: options.mirror.clone(),
        upstreams: options.upstreams.clone(),
        unnamed_runtimes: RuntimeFamily::ALL.into(),
        ..SetupOptions::of(choices, None)
    };
    for runtime in RuntimeFamily::ALL {
        findings.extend(check_runtime(view, runtime, options));
    }
    if !findings.iter().any(|finding| finding.check == "runtime") {
        let none = Finding::note("runtime", "", "none was found on this host");
        findings.push(match std::env::var_os("KUBERNETES_SERVICE_HOST") {
            Some(_) => none.fix(
                "in a pod: mount the node's /etc/containerd, and set [runtimes] host_root to where it is",
            ),
            None => none,
        });
    }
    findings
}

fn check_runtime(
    view: HostView<'_>,
    runtime: RuntimeFamily,
    options: &SetupOptions,
) -> Vec<Finding> {
    let mirror = options.mirror.as_str();
    let entries: Vec<_> = entries_of(view.journal, runtime).collect();
    // A file that was written by hand may name the mirror with TLS.
    let with_tls = |fault| runtime.find(view, &secured(options)).map_err(|_| fault);
    let found = match runtime.find(view, options).or_else(with_tls) {
        Ok(None) => return Vec::new(),
        Ok(Some(found)) => found,
        Err(fault) => {
            let refused = Finding::failure("runtime", runtime.to_string(), with_causes(&fault));
            let version = view.host.version(runtime.name());
            return check_effective(view, runtime, version.as_ref())
                .into_iter()
                .chain(hidden_files::run_checks(view, runtime))
                .chain([refused.fix(REFUSED)])
                .collect();
        }
    };
    let programs = programs(&found);
    let subject = format!("{runtime}{programs}");
    // A copy of the CA may be all that is left, or all that settings by hand need.
    let is_set_up = entries.iter().any(|(path, _)| !path.ends_with(CA_FILE));
    let mut findings = if !is_set_up {
        vec![check_manual_setup(view, &found, options, subject)]
    } else {
        check_written_files(view, &entries, mirror, &subject)
    };
    findings.extend(check_effective(view, runtime, found.version()));
    let repeated = with_written_authority(view, options, &entries);
    if let Ok(Some(next)) = runtime.find(view, &repeated) {
        findings.extend(check_nerdctl(view, &next, &repeated.mirror));
        // Until the next run, Docker's classic store goes on using its entry, which has a finding
        // of its own.
        let is_in_use = runtime == RuntimeFamily::Docker
            && docker::unverified_entry(view.host, mirror).is_some();
        let warnings = next
            .warnings
            .into_iter()
            .filter(|_| is_set_up && !is_in_use);
        findings
            .extend(warnings.map(|text| Finding::warning("runtime", runtime.to_string(), text)));
    }
    findings.extend(hidden_files::run_checks(view, runtime));
    findings.extend(check_logins(view, &found, options));
    let notes = found.notes.iter();
    findings.extend(notes.map(|note| Finding::note("runtime", runtime.to_string(), note)));
    let named = entries.iter().map(|(_, entry)| entry.mirror.as_str());
    let named: BTreeSet<_> = named.filter(|mirror| !mirror.is_empty()).collect();
    findings.extend(check_remote_mirrors(&named, &runtime));
    let mut mirrors: Vec<_> = if named.is_empty() {
        vec![mirror]
    } else {
        named.into_iter().collect()
    };
    let of_classic_store = outside_loopback(&secured(options).mirror);
    let daemon_json = view.host.text(docker::FILE).unwrap_or_default();
    if runtime == RuntimeFamily::Docker && daemon_json.contains(&of_classic_store) {
        mirrors.push(&of_classic_store);
    }
    findings.extend(proxies::run_checks(view.host, runtime, &mirrors));
    findings.extend(fallback::run_checks(view, &found, options));
    findings
}

/// The options of another `darner setup` that finds the CA which the runtime has now.
fn with_written_authority(
    view: HostView<'_>,
    options: &SetupOptions,
    entries: &[(&PathBuf, &JournalEntry)],
) -> SetupOptions {
    let mut copies = entries.iter().filter(|(path, _)| path.ends_with(CA_FILE));
    let read = |path| authority::read(Some(&view.host.resolve(path)), view.host).ok();
    match copies.find_map(|(path, _)| read(path)) {
        Some(ca) => SetupOptions {
            ca: Some(ca),
            ..secured(options)
        },
        None => options.clone(),
    }
}

/// Settings because of which the runtime does not read what was written for it, or does not start.
fn check_effective(
    view: HostView<'_>,
    runtime: RuntimeFamily,
    version: Option<&ProgramVersion>,
) -> Option<Finding> {
    let fault = match runtime {
        RuntimeFamily::Containerd => containerd::fault(view, version),
        RuntimeFamily::Docker | RuntimeFamily::Containers | RuntimeFamily::K3s => None,
    };
    let (found, fix) = fault?;
    Some(Finding::failure("runtime", runtime.to_string(), found).fix(fix))
}

fn check_logins(
    view: HostView<'_>,
    found: &FoundRuntime,
    options: &SetupOptions,
) -> Option<Finding> {
    if found.runtime != RuntimeFamily::Containerd {
        return None;
    }
    let registries = containerd::resolved_without_login(view, found.version(), options);
    (!registries.is_empty()).then(|| {
        let text = format!(
            "has a login for {}, but the mirror resolves those tags without it, and may serve other images",
            registries.join(", ")
        );
        Finding::warning("runtime", found.runtime.to_string(), text).fix(format!(
            "`darner setup containerd`, or list only the mirror's path {DIGESTS} in those registries' hosts.toml"
        ))
    })
}

fn entries_of(
    journal: &SetupJournal,
    runtime: RuntimeFamily,
) -> impl Iterator<Item = (&PathBuf, &JournalEntry)> {
    let files = journal.files.iter();
    files.filter(move |(_, entry)| entry.runtime == runtime.name())
}

fn programs(found: &FoundRuntime) -> String {
    let programs = found.programs.iter().map(|(name, version)| match version {
        Some(version) => format!("; {name} {}", version.text),
        None => format!("; {name}"),
    });
    programs.collect()
}

/// Checks a runtime that `darner setup` has not configured: the journal has no entry for it.
fn check_manual_setup(
    view: HostView<'_>,
    found: &FoundRuntime,
    options: &SetupOptions,
    subject: String,
) -> Finding {
    if !found.mirrored.is_empty() {
        let registries = found.mirrored.join(", ");
        let found = format!("knows the mirror for {registries}, set up by hand");
        return Finding::ok("runtime", subject, found);
    }
    if found.targets.is_empty() && found.not_mirrored.iter().any(|it| it == "docker.io") {
        return Finding::warning("runtime", subject, "does not pull through the mirror")
            .fix("`darner setup --dry-run` says why");
    }
    let by_hand = || {
        Finding::ok(
            "runtime",
            subject.clone(),
            "knows the mirror, set up by hand",
        )
    };
    match view.plan(found.runtime.name(), &found.targets, &options.mirror) {
        Ok(plan) if !changes_settings(&plan) => by_hand(),
        _ if names(view, found.runtime, &secured(options)) => by_hand(),
        Ok(_) => Finding::warning("runtime", subject, "does not pull through the mirror")
            .fix("`darner setup`; --dry-run shows what that would change"),
        Err(faults) => {
            let faults: Vec<_> = faults.iter().map(|fault| with_causes(fault)).collect();
            Finding::failure("runtime", subject, faults.join("\n")).fix(REFUSED)
        }
    }
}

fn secured(options: &SetupOptions) -> SetupOptions {
    SetupOptions {
        mirror: format!("https://{}", address(&options.mirror)),
        ..options.clone()
    }
}

/// Whether a runtime has all that `options` ask for.
fn names(view: HostView<'_>, runtime: RuntimeFamily, options: &SetupOptions) -> bool {
    let Ok(Some(found)) = runtime.find(view, options) else {
        return false;
    };
    let plan = view.plan(runtime.name(), &found.targets, &options.mirror);
    !found.targets.is_empty() && plan.is_ok_and(|plan| !changes_settings(&plan))
}

/// nerdctl's files have a check of their own.
fn changes_settings(plan: &FilePlan) -> bool {
    let mut paths = plan.changes.iter().map(|it| &it.path);
    paths.any(|path| !path.starts_with(nerdctl::ROOT))
}

/// `found` has the files that `darner setup` would write now.
fn check_nerdctl(view: HostView<'_>, found: &FoundRuntime, mirror: &str) -> Option<Finding> {
    view.host.program("nerdctl")?;
    let plan = view
        .plan(found.runtime.name(), &found.targets, mirror)
        .ok()?;
    let mut changes = plan.changes.iter();
    changes.find(|it| it.path.starts_with(nerdctl::ROOT))?;
    let mut files = view.journal.files.keys();
    let text = if files.any(|path| path.starts_with(nerdctl::ROOT)) {
        "reads copies of your hosts.toml files and certificates, which have changed since"
    } else {
        "reads containerd's hosts.toml files, at which the mirror may give it a virtual repository's public image"
    };
    Some(Finding::warning("runtime", "nerdctl", text).fix("`darner setup containerd`"))
}

/// Checks that the files written by `darner setup` are unchanged, name this mirror, and are in
/// effect.
fn check_written_files(
    view: HostView<'_>,
    entries: &[(&PathBuf, &JournalEntry)],
    mirror: &str,
    subject: &str,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, entry) in entries {
        let now = view.host.read(path).ok().flatten();
        // Operators keep their own settings in `registries.conf` too.
        let has_tables = |now: &FileState| {
            entry.kind == FileKind::RegistriesConf
                && is_named_in(&String::from_utf8_lossy(&now.bytes), address(&entry.mirror))
        };
        if now.is_none_or(|now| digest(&now.bytes) != entry.written && !has_tables(&now)) {
            let found = format!(
                "{} was changed or removed after it was set up",
                path.display()
            );
            findings.push(
                Finding::warning("runtime", subject, found)
                    .fix("`darner setup` again, or `darner teardown`"),
            );
        } else if address(&entry.mirror) != address(mirror) {
            let found = format!(
                "{} names the mirror {}, not {mirror}",
                path.display(),
                entry.mirror
            );
            findings.push(
                Finding::warning("runtime", subject, found)
                    .fix(format!("`darner setup --mirror {mirror}`")),
            );
        }
        findings.extend(stale(view.host, path, entry, subject));
    }
    if findings.is_empty() {
        let files = entries.len();
        let unit = if files == 1 { "file" } else { "files" };
        findings.push(Finding::ok(
            "runtime",
            subject,
            format!("is set up, in {files} {unit}"),
        ));
    }
    findings
}

/// Warns of mirrors on another machine: when it is off, connections time out instead of being
/// refused.
fn check_remote_mirrors(mirrors: &BTreeSet<&str>, runtime: &RuntimeFamily) -> Option<Finding> {
    let is_local = |url: &&&str| {
        let address = address(url).replace("localhost", "127.0.0.1");
        let address = address.parse::<SocketAddr>();
        address.is_ok_and(|address| address.ip().is_loopback())
    };
    let remote = mirrors.iter().find(|url| !is_local(url))?;
    let found = format!(
        "its mirror {remote} is not on loopback: when that machine is down, each connection takes 15 \
         (Docker) to 60 s (Podman) before the registry is asked"
    );
    let fix = "run a mirror on this host; or, for containerd 2.1 and later, set dial_timeout for it in \
               hosts.toml";
    Some(Finding::warning("fall-back", runtime.to_string(), found).fix(fix))
}

/// Warns if the runtime has not been restarted since its file was written.
fn stale(host: &HostRoot, path: &Path, entry: &JournalEntry, subject: &str) -> Option<Finding> {
    let ReloadMethod::Restart(command) = ReloadMethod::of(path) else {
        return None;
    };
    let name = &entry.runtime;
    let written = host.resolve(path).metadata().ok()?.modified().ok()?;
    let since = host
        .processes(name)
        .into_iter()
        .filter_map(|pid| host.started(pid));
    (since.max()? < written).then(|| {
        let found = format!(
            "has not been restarted since {} was changed",
            path.display()
        );
        Finding::warning("runtime", subject, found).fix(command)
    })
}

/// `host:port` of a mirror's URL.
pub(super) fn address(url: &str) -> &str {
    let plain = url.strip_prefix("http://");
    let rest = plain.or(url.strip_prefix("https://")).unwrap_or(url);
    rest.trim_end_matches('/')
}
