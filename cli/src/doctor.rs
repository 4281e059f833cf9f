//! `darner doctor`: checks everything that a mirror on this host needs, and changes nothing. Each
//! line is a finding; problems come with their cause and a fix.
//!
//! ```text
//! doctor --> mirror      the running mirror, its settings and its view of registries
//!        |--> machine     ports, disk, whether a closed port refuses
//!        |--> state       what a running mirror lacks
//!        |--> upstreams   each registry, its credentials, its rate limit, the clock
//!        '--> tls         whether runtimes can authenticate the mirror
//! ```
//!
//! [`darner_setup`] checks the runtimes' files.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::ValueEnum;
use darner_api::pulls::views::count_text;
use darner_cli_client::output;
use darner_cli_client::output::OutputFormat;
use darner_cli_images::pull::{MirrorApi, PullError};
use darner_mirror::local_api::diagnosis::HostSettings;
use darner_proto::name::RegistryName;
use darner_proto::oci::ImageName;
use darner_service::kubernetes::NodeStatus;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use darner_service_kubernetes::{KubernetesApi, node_status};
use darner_service_settings::Settings;
use darner_service_settings::config::{self, ProcessCommand};
use darner_setup::{
    Finding, HostRoot, Level, RuntimeFamily, SetupOptions, check_host, check_node,
    check_parallel_unpacking, suggest_fast_unpack,
};

mod machine;
mod mirror;
pub(crate) mod state;
mod tls;
mod upstreams;

use crate::run::RoleArgs;
use crate::setup::test_pull::{self, MirrorProbeError};
use crate::setup::{authorities, mirror_upstreams};
use mirror::{FoundMirror, RegistryChecker};
use upstreams::RegistryFindings;

const NAME_AN_IMAGE: &str = "name an image that this host can get with --image";

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit status: 0 nothing is broken, 1 something is, 2 wrong usage or settings."
)]
pub(crate) struct Doctor {
    /// The command that runs the mirror on this host; a running mirror tells its own settings
    #[arg(default_value = "up")]
    role: DoctorRoleArg,
    /// An image to test the pull with, such as a private one; may be repeated [default:
    /// hello-world of Docker Hub]
    #[arg(long, value_name = "IMAGE")]
    image: Vec<ImageName>,
    /// Output format
    #[arg(long, short, value_name = "FORM", default_value = "text")]
    output: OutputFormat,
    /// Ask no registry and no relay
    #[arg(long)]
    offline: bool,
    /// The root directory of the host whose runtimes are looked at
    #[arg(long, value_name = "DIR", default_value = "/", hide = true)]
    root: PathBuf,
    #[command(flatten)]
    args: RoleArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum DoctorRoleArg {
    Up,
    Mirror,
}

/// Runs the checks and prints the findings.
pub(crate) async fn run(doctor: Doctor) -> ExitCode {
    let command = match doctor.role {
        DoctorRoleArg::Up => ProcessCommand::Up,
        DoctorRoleArg::Mirror => ProcessCommand::Mirror,
    };
    let sources = doctor.args.clone().sources();
    let load = |command| config::check(command, &sources, |_| Vec::new());
    let wrong_settings = |fault: config::ConfigError| {
        output::say_lines(format_args!("{fault}"));
        ExitCode::from(output::USAGE)
    };
    // After `darner join` no file has the settings that a mirror needs. Those of `darner up` are
    // enough to find it.
    let (checked, fault) = match load(command) {
        Ok(checked) => (checked, None),
        Err(fault) => match load(ProcessCommand::Up) {
            Ok(checked) => (checked, Some(fault)),
            Err(_) => return wrong_settings(fault),
        },
    };
    let found = FoundMirror::find(&checked.settings).await;
    if let Some(fault) = fault.filter(|_| found.description.is_none()) {
        return wrong_settings(fault);
    }
    if doctor.role == DoctorRoleArg::Up
        && found.connection.is_none()
        && darner_cli_admin::local_socket().is_some()
    {
        output::say(format_args!(
            "a manager runs here, but no mirror responds. Run this on the affected node, or in its mirror's pod: darner doctor mirror --config /etc/darner/mirror.toml"
        ));
        return ExitCode::from(output::USAGE);
    }
    let warnings = crate::config::warnings(command, &checked).into_iter();
    let mut findings: Vec<_> = warnings
        .map(|found| Finding::warning("settings", "", found))
        .collect();
    findings.extend(doctor.run_checks(command, &checked.settings, &found).await);
    let text = match doctor.output {
        OutputFormat::Text => {
            let lines: String = findings.iter().map(Finding::to_string).collect();
            format!("{lines}\nVerdict: {}\n", verdict(&findings))
        }
        OutputFormat::Json => format!("{}\n", json(&findings)),
    };
    let exit_code = output::result(format_args!("{text}"));
    let broken = findings
        .iter()
        .any(|finding| finding.level == Level::Failure);
    if broken { ExitCode::FAILURE } else { exit_code }
}

impl Doctor {
    async fn run_checks(
        &self,
        command: ProcessCommand,
        given: &Settings,
        found: &FoundMirror,
    ) -> Vec<Finding> {
        let listen = found.listen;
        let mirror = format!("http://{listen}");
        let host = HostRoot::new(self.root.clone());
        let is_up = found.connection.is_some();
        let mut options = SetupOptions::new(&mirror);
        let settings = &match &found.description {
            Some(description) => {
                options.upstreams = mirror_upstreams::from_descriptions(&description.registries);
                description.settings.clone()
            }
            None => HostSettings::of(command, given),
        };
        let mut findings = found.findings.clone();
        findings.extend(machine::ports(settings, is_up));
        findings.extend(machine::advertised(settings));
        findings.push(machine::disk(settings));
        findings.extend(machine::closed_port(listen, is_up));
        if is_up {
            findings.extend(state::run_checks(settings).await);
        }
        match &settings.host_root {
            Some(root) if host.is_running() => {
                let node = status_of_node(given, &settings.node)
                    .await
                    .unwrap_or_default();
                let description = found.description.as_ref();
                let is_asked = description.is_some_and(|it| it.runtime_idle_seconds.is_some());
                findings.extend(check_node(root, &node, &mirror, is_asked));
                findings.extend(check_parallel_unpacking(&HostRoot::new(root.clone())));
                findings.extend(
                    suggest_fast_unpack(
                        &HostRoot::new(root.clone()),
                        "set fastUnpack.enabled in the Helm chart",
                    )
                    .filter(|_| !settings.has_fast_unpack),
                );
            }
            _ => {
                findings.extend(check_host(&host, &options, settings.intercepting_proxy));
                findings.extend(
                    suggest_fast_unpack(&host, "`darner setup --fast-unpack`")
                        .filter(|_| !settings.has_fast_unpack),
                );
                findings.extend(tls::run_checks(&host, settings, &mirror, is_up).await);
            }
        }
        if self.offline {
            findings.push(Finding::note("upstream", "", "not asked: --offline"));
            return findings;
        }
        let registries = self.check_registries(given, found).await;
        findings.extend(registries.findings);
        findings.extend(found.check_relay(given).await);
        findings.extend(upstreams::open_repositories(settings));
        if let Some(connection) = &found.connection {
            findings.extend(self.round_trip(connection, &registries.unreachable).await);
        }
        findings
    }

    async fn check_registries(&self, given: &Settings, found: &FoundMirror) -> RegistryFindings {
        let checker = if let (Some(connection), Some(description)) =
            (&found.connection, &found.description)
        {
            Ok(RegistryChecker::Mirror(connection, description))
        } else {
            let authorities = Some(authorities::of_node(given));
            darner_mirror::server::upstreams(
                given,
                authorities,
                &MetricsRegistry::default(),
                &ProcessShutdown::default(),
            )
            .map(|upstreams| RegistryChecker::Local(upstreams.into()))
        };
        match checker {
            Ok(checker) => upstreams::run_checks(&checker, &self.image).await,
            Err(error) => RegistryFindings {
                findings: vec![
                    Finding::failure("upstream", "", with_causes(&error))
                        .fix("correct the [[upstream]] of that name"),
                ],
                ..RegistryFindings::default()
            },
        }
    }

    /// Requests each image the way each kind of runtime does.
    async fn round_trip(&self, mirror: &MirrorApi, unreachable: &[RegistryName]) -> Vec<Finding> {
        let mut images = self.image.clone();
        if images.is_empty() {
            images.extend(test_pull::image());
        }
        let mut findings = Vec::new();
        for image in &images {
            let subject = image.to_string();
            // The mirror would count the request as a failed pull, although no client may need that
            // registry.
            if self.image.is_empty() && unreachable.contains(&image.repository.registry) {
                let found = "not tried, since its registry cannot be reached";
                findings.push(Finding::warning("round-trip", subject, found).fix(NAME_AN_IMAGE));
                continue;
            }
            let probed = test_pull::ask(mirror, image, &RuntimeFamily::ALL).await;
            findings.push(match probed {
                Ok(_) => Finding::ok("round-trip", subject, "the mirror has it for every runtime"),
                Err(_) if matches!(mirror.serves(&image.repository.registry).await, Ok(false)) => {
                    let registry = &image.repository.registry;
                    let found = format!("the mirror does not know the registry {registry}: it is pulled from directly");
                    Finding::failure("round-trip", subject, found).fix(upstreams::add_upstream_fix(registry))
                }
                Err(MirrorProbeError::Refused(error)) if matches!(*error, PullError::Private { .. }) => {
                    Finding::note("round-trip", subject, "private: anonymous requests get 401 Unauthorized")
                }
                Err(MirrorProbeError::Refused(error))
                    if matches!(*error, PullError::Denied { .. } | PullError::TokenService { .. }) =>
                {
                    Finding::note("round-trip", subject, error.full_message())
                }
                Err(error) if self.image.is_empty() => {
                    Finding::warning("round-trip", subject, error.to_string())
                        .fix(NAME_AN_IMAGE)
                }
                Err(error) => Finding::failure("round-trip", subject, error.to_string()).fix(
                    "see the upstream check for its registry, and the mirror's log",
                ),
            });
        }
        findings
    }
}

/// What the kubelet of `node` reports, if the service account may read that.
async fn status_of_node(settings: &Settings, node: &str) -> Option<NodeStatus> {
    let api = KubernetesApi::of(&settings.gossip);
    if !api.has_account() {
        return None;
    }
    node_status(&api, node).await.ok()
}

/// Counts the failures and the warnings, and names their checks.
fn verdict(findings: &[Finding]) -> String {
    let summary = |level, noun| {
        let found = findings.iter().filter(|it| it.level == level);
        let count = found.clone().count() as u64;
        let checks = Vec::from_iter(found.map(|it| it.check).collect::<BTreeSet<_>>());
        (count > 0).then(|| format!("{} ({})", count_text(count, noun), checks.join(", ")))
    };
    match (
        summary(Level::Failure, "fault"),
        summary(Level::Warning, "warning"),
    ) {
        (None, None) => "no problems found.".to_owned(),
        (None, Some(warnings)) => format!("nothing is broken, but see {warnings}."),
        (Some(faults), None) => format!("broken. Fix {faults}."),
        (Some(faults), Some(warnings)) => format!("broken. Fix {faults}, then see {warnings}."),
    }
}

/// All findings as JSON, with the numbers of failures and warnings.
fn json(findings: &[Finding]) -> String {
    let count = |level| {
        findings
            .iter()
            .filter(|finding| finding.level == level)
            .count()
    };
    let report = serde_json::json!({
        "broken": count(Level::Failure),
        "warnings": count(Level::Warning),
        "findings": findings,
    });
    serde_json::to_string_pretty(&report).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verdict_names_the_checks_that_need_attention() {
        let findings = [
            Finding::note("upstream", "", ""),
            Finding::warning("runtime", "", ""),
            Finding::failure("port", "a", ""),
            Finding::failure("port", "b", ""),
        ];
        assert_eq!(verdict(&findings[..1]), "no problems found.");
        assert_eq!(
            verdict(&findings[..2]),
            "nothing is broken, but see 1 warning (runtime)."
        );
        assert_eq!(
            verdict(&findings),
            "broken. Fix 2 faults (port), then see 1 warning (runtime)."
        );
    }
}
