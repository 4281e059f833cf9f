//! `darner doctor`: checks everything that a mirror on this host needs, and changes nothing. Each line is a finding;
//! problems come with their cause and a fix.
//!
//! ```text
//! doctor --> machine     ports, disk, whether a closed port refuses
//!        |--> state       what a running mirror lacks
//!        |--> upstreams   each registry, its credentials, its rate limit, the clock
//!        |--> runtimes    versions, mirror configuration
//!        |     |--> fallback    what they do without the mirror
//!        |     '--> proxies     proxies between them and the mirror
//!        |--> snapshotters   those that read layers past the mirror
//!        |--> tls         whether they can authenticate the mirror
//!        '--> finding     one line
//! ```

use std::path::PathBuf;
use std::process::ExitCode;

use clap::ValueEnum;
use darner_proto::oci::ImageName;
use darner_service::config::ProcessCommand;
use darner_service::identity::local::{AUTHORITY, DIRECTORY};
use darner_service::settings::Settings;

mod fallback;
mod finding;
mod machine;
mod proxies;
mod runtimes;
mod snapshotters;
mod state;
mod tls;
mod unpacking;
mod upstreams;

use crate::run::{self, OutputFormat, RoleArgs};
use crate::setup::test_pull::{self, MirrorProbeError};
use crate::setup::{HostRoot, RuntimeFamily};
use crate::up::reachable;
use finding::{Finding, Level};

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit status: 0 nothing is broken, 1 something is, 2 wrong usage or settings."
)]
pub(crate) struct Doctor {
    /// The command that runs the mirror on this host
    #[arg(default_value = "up")]
    role: DoctorRoleArg,
    /// An image to test the pull with, such as a private one; may be repeated [default:
    /// hello-world of Docker Hub]
    #[arg(long, value_name = "IMAGE")]
    image: Vec<ImageName>,
    /// Output format
    #[arg(long, short, value_name = "FORM", default_value = "text")]
    output: OutputFormat,
    /// Ask no registry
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
    let checked = match run::checked_settings(command, doctor.args.clone()) {
        Ok(checked) => checked,
        Err(status) => return status,
    };
    let warnings = crate::config::warnings(command, &checked).into_iter();
    let mut findings: Vec<_> = warnings
        .map(|found| Finding::warning("settings", "", found))
        .collect();
    findings.extend(doctor.run_checks(command, &checked.settings).await);
    let text = match doctor.output {
        OutputFormat::Text => findings.iter().map(Finding::to_string).collect(),
        OutputFormat::Json => format!("{}\n", finding::json(&findings)),
    };
    let exit_code = run::result(format_args!("{text}"));
    let broken = findings
        .iter()
        .any(|finding| finding.level == Level::Failure);
    if broken { ExitCode::FAILURE } else { exit_code }
}

/// Checks that the mirror responds, over plain HTTP if it accepts that.
async fn ping(settings: &Settings, mirror: &str) -> Result<(), MirrorProbeError> {
    let registry = &settings.registry;
    if !registry.tls || registry.listen.ip().is_loopback() {
        return test_pull::ping(test_pull::MirrorEndpoint::plain(mirror)).await;
    }
    let directory = settings.data_dir.join(DIRECTORY);
    let ca = std::fs::read_to_string(directory.join(AUTHORITY)).ok();
    let url = mirror.replacen("http://", "https://", 1);
    let mirror = test_pull::MirrorEndpoint {
        url: &url,
        ca: ca.as_deref(),
    };
    test_pull::ping(mirror).await
}

/// Whether the image's registry is not configured in the mirror.
async fn is_unconfigured(mirror: &str, image: &ImageName) -> bool {
    let known = test_pull::has_registry(
        test_pull::MirrorEndpoint::plain(mirror),
        &image.repository.registry,
    )
    .await;
    matches!(known, Ok(false))
}

impl Doctor {
    async fn run_checks(&self, command: ProcessCommand, settings: &Settings) -> Vec<Finding> {
        let listen = reachable(settings.registry.listen);
        let mirror = format!("http://{listen}");
        let host = HostRoot::new(self.root.clone());
        let pinged = ping(settings, &mirror).await;
        let is_up = pinged.is_ok();
        let mut findings = vec![match pinged {
            Ok(()) => Finding::ok("mirror", &mirror, "answers"),
            Err(MirrorProbeError::Unreachable { why, .. }) => {
                Finding::failure("mirror", &mirror, format!("does not answer: {why}"))
                    .fix("start it: `darner up`, or `darner mirror` as a service")
            }
            Err(error) => Finding::failure("mirror", &mirror, error.to_string())
                .fix("another program listens there; stop it, or set registry.listen"),
        }];
        findings.extend(machine::ports(command, settings, is_up));
        findings.extend(machine::advertised(settings));
        findings.push(machine::disk(settings));
        findings.extend(machine::closed_port(listen, is_up));
        if is_up {
            findings.extend(state::run_checks(settings).await);
        }
        match &settings.runtimes.host_root {
            Some(root) if host.is_running() => {
                findings.push(runtimes::of_node(root, settings, &mirror).await);
                findings.extend(snapshotters::of_node(root));
            }
            _ => {
                findings.extend(runtimes::run_checks(&host, &mirror));
                let proxy = settings
                    .proxy
                    .listen
                    .filter(|_| settings.proxy.authority.is_some());
                findings.extend(snapshotters::run_checks(&host, &mirror, proxy));
                findings.extend(unpacking::run_checks(&host));
                findings.extend(tls::run_checks(&host, settings, &mirror, is_up).await);
            }
        }
        if self.offline {
            findings.push(Finding::note("upstream", "", "not asked: --offline"));
            return findings;
        }
        findings.extend(upstreams::run_checks(settings, &self.image).await);
        if is_up {
            findings.extend(self.round_trip(&mirror).await);
        }
        findings
    }

    /// Requests each image the way each kind of runtime does.
    async fn round_trip(&self, mirror: &str) -> Vec<Finding> {
        let mut images = self.image.clone();
        if images.is_empty() {
            images.extend(test_pull::image());
        }
        let mut findings = Vec::new();
        for image in &images {
            let probed = test_pull::ask(
                test_pull::MirrorEndpoint::plain(mirror),
                image,
                &RuntimeFamily::ALL,
            )
            .await;
            let subject = image.to_string();
            findings.push(match probed {
                Ok(_) => Finding::ok("round-trip", subject, "the mirror has it for every runtime"),
                Err(MirrorProbeError::Status { status, .. })
                    if status.as_u16() == 404 && is_unconfigured(mirror, image).await =>
                {
                    let registry = &image.repository.registry;
                    let found = format!("the mirror does not know the registry {registry}: it is pulled from directly");
                    Finding::failure("round-trip", subject, found).fix(upstreams::add_upstream_fix(registry))
                }
                Err(MirrorProbeError::Status { status, .. })
                    if matches!(status.as_u16(), 401 | 403) =>
                {
                    let found = format!("private: anonymous requests get {status}");
                    Finding::note("round-trip", subject, found)
                }
                // The upstream checks already report that Docker Hub is unreachable.
                Err(error) if self.image.is_empty() => {
                    Finding::warning("round-trip", subject, error.to_string())
                        .fix("name an image that this host can get with --image")
                }
                Err(error) => Finding::failure("round-trip", subject, error.to_string()).fix(
                    "see the upstream check for its registry, and the mirror's log",
                ),
            });
        }
        findings
    }
}
