//! Gives nerdctl its own directory of hosts.toml files.
//!
//! By default nerdctl reads the kubelet's files, at which the mirror resolves every tag with the
//! client's credentials. But nerdctl sends a mirror none, and would get a virtual repository's
//! public image. Its own files leave those tags to it. They are written even before it is
//! installed, since operators add it to a host at any time.
//!
//! The new directory hides those that nerdctl has read so far, so it repeats the operator's files
//! in them. `darner doctor` reports a copy that is out of date.

use std::path::{Path, PathBuf};

use darner_service::telemetry::with_causes;
use darner_service_settings::config::KNOWN;

use super::host_directories::{RegistryDirectory, in_effect};
use super::host_files::{HostFilePlanner, foreign};
use super::{CERTS_DIR, DOCKER_CERTS_DIR, HEADING};
use crate::edit::nerdctl;
use crate::host::HostRoot;
use crate::options::SetupOptions;
use crate::plan::{Edit, HostView, TargetFile};

/// Contains all files of nerdctl.
pub(crate) const ROOT: &str = "/etc/nerdctl";
pub(super) const CONFIG: &str = "/etc/nerdctl/nerdctl.toml";
const DIRECTORY: &str = "/etc/nerdctl/darner-certs.d";

/// The files that keep nerdctl from the kubelet's directory `kubelets`; none if it does not read
/// that.
///
/// # Errors
/// A warning for the user, if nerdctl has to go on reading it.
pub(super) fn targets(
    view: HostView<'_>,
    options: &SetupOptions,
    kubelets: &Path,
) -> Result<Vec<TargetFile>, String> {
    let warning = |why: String| {
        format!(
            "nerdctl reads the kubelet's hosts.toml files, and may get a virtual repository's public image: {why}. \
             Set `hosts_dir` in {CONFIG} to a directory without the mirror"
        )
    };
    let earlier = earlier_dirs(view).map_err(warning)?;
    let real = |path: &Path| view.host.trace(path).map(|(real, _)| real);
    if earlier.iter().all(|it| real(it) != real(kubelets)) {
        return Ok(Vec::new());
    }
    // `_default` serves the other registries. As for Docker, a held tag could replace a newer image
    // that the mirror cannot see.
    let mut covered = options.names(KNOWN.iter().map(|(name, _)| *name));
    covered.retain(|name| {
        options.held_tags || options.same_for_all.iter().any(|it| it.as_str() == *name)
    });
    let theirs = in_effect(earlier.iter().map(|root| foreign(view, root)));
    let planner = HostFilePlanner {
        view,
        options,
        covered: &covered,
        logins: &[],
        hosts_dir: Path::new(DIRECTORY),
        later: &[],
        heading: HEADING,
        fields: options.host_fields(""),
        sends_credentials: false,
    };
    let plan = planner.plan_repeating(&theirs);
    let is_written =
        |place: &RegistryDirectory| plan.files.iter().any(|it| it.path == place.file());
    if let Some((_, obstacle)) = plan.left.iter().find(|(place, _)| !is_written(place)) {
        return Err(warning(obstacle.to_string()));
    }
    let directories = [vec![PathBuf::from(DIRECTORY)], earlier].concat();
    let text = nerdctl::set_hosts_dirs(&operators_config(view).map_err(warning)?, &directories);
    let config = TargetFile {
        path: CONFIG.into(),
        edit: Edit::NerdctlConfig(text.map_err(|why| warning(format!("{CONFIG}: {why}")))?),
    };
    let ca = options.ca_in(Path::new(DIRECTORY));
    Ok(ca.into_iter().chain(plan.files).chain([config]).collect())
}

/// The config file without darner's lines, which remain in it if the journal was lost.
fn operators_config(view: HostView<'_>) -> Result<String, String> {
    let text = view.base_text(Path::new(CONFIG));
    let text = text.map_err(|error| with_causes(&error))?;
    let left = nerdctl::strip(&text.unwrap_or_default());
    Ok(left
        .map_err(|why| format!("{CONFIG}: {why}"))?
        .unwrap_or_default())
}

/// The directories that nerdctl reads without darner's changes.
fn earlier_dirs(view: HostView<'_>) -> Result<Vec<PathBuf>, String> {
    let named = nerdctl::hosts_dirs(&operators_config(view)?);
    let named = named.map_err(|why| format!("{CONFIG}: {why}"))?;
    Ok(named.unwrap_or_else(|| vec![CERTS_DIR.into(), DOCKER_CERTS_DIR.into()]))
}

/// The directories that nerdctl's config file names now.
pub(crate) fn hosts_dirs(host: &HostRoot) -> Vec<PathBuf> {
    let named = nerdctl::hosts_dirs(&host.text(CONFIG).unwrap_or_default());
    named.ok().flatten().unwrap_or_default()
}
