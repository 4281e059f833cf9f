//! Tests the mirror with the client of `darner pull`: resolves an image as each runtime names it,
//! and pulls it.

use darner_cli_client::created::temporary_directory;
use darner_cli_client::mirror_connection::parse_mirror;
use darner_cli_images::pull::client::{PullClient, RegistryNaming};
use darner_cli_images::pull::{self, MirrorApi, PlatformChoice, PullError, progress};
use darner_proto::digest::Digest;
use darner_proto::name::RegistryName;
use darner_proto::oci::ImageName;
use darner_service::telemetry::with_causes;
use darner_setup::{FoundRuntime, ProbeFailure, ProbeReport, RuntimeFamily, SetupOptions};

/// A small public image for all platforms.
const IMAGE: &str = "docker.io/library/hello-world:latest";
const HUB: &str = "docker.io";

#[derive(Debug)]
pub(crate) enum Probe {
    /// Only check that the mirror responds.
    Ping,
    /// Also pull an image.
    Image(Box<ImageName>),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum MirrorProbeError {
    /// It refuses connections or did not respond in time.
    #[error("the mirror at {mirror} does not respond ({why})")]
    Unreachable { mirror: String, why: String },
    /// The address belongs to another program, or the mirror cannot serve the request.
    #[error("{}", .0.full_message())]
    Refused(Box<PullError>),
    /// The runtimes would get different images.
    #[error("{runtime} would get the digest {found}, but other runtimes {expected}")]
    Digest {
        runtime: RuntimeFamily,
        found: Box<Digest>,
        expected: Box<Digest>,
    },
    #[error("{image} cannot be pulled through the mirror: {why}")]
    Pull {
        image: String,
        /// With all causes.
        why: String,
        status: u8,
    },
    /// The failure is on this host.
    #[error("the pull cannot be tested: {0}")]
    Local(String),
}

impl From<PullError> for MirrorProbeError {
    fn from(error: PullError) -> Self {
        match error {
            PullError::Unreachable { via, source } => Self::Unreachable {
                mirror: via,
                why: with_causes(&source),
            },
            PullError::Client(_) => Self::Local(error.full_message()),
            error => Self::Refused(Box::new(error)),
        }
    }
}

impl From<MirrorProbeError> for ProbeFailure {
    fn from(error: MirrorProbeError) -> Self {
        Self {
            message: format!("{error}{}", advice(&error)),
            exit_status: match error {
                MirrorProbeError::Unreachable { .. } => 4,
                MirrorProbeError::Pull { status, .. } => status,
                _ => 1,
            },
        }
    }
}

fn advice(error: &MirrorProbeError) -> &'static str {
    match error {
        MirrorProbeError::Unreachable { .. } => {
            "; start it, give another URL with --mirror or another CA with --ca, or skip the test with --no-proof"
        }
        MirrorProbeError::Refused(_) => "; give an image that the mirror can pull with --probe",
        _ => "",
    }
}

impl Probe {
    /// The default test: an image of Docker Hub, if that registry is set up.
    pub(crate) fn default_for(options: &SetupOptions) -> Self {
        let has_hub = options.registries.iter().any(|name| name.as_str() == HUB);
        match IMAGE.parse() {
            Ok(image) if !options.only || has_hub => Self::Image(Box::new(image)),
            _ => Self::Ping,
        }
    }
}

/// The image that tests Docker Hub.
pub(crate) fn image() -> Option<ImageName> {
    IMAGE.parse().ok()
}

/// Runs the test for these runtimes and options.
pub(crate) async fn prove(
    options: &SetupOptions,
    probe: Option<&Probe>,
    runtimes: &[FoundRuntime],
) -> Result<ProbeReport, MirrorProbeError> {
    let mut proof = ProbeReport::default();
    let Some(probe) = probe else {
        return Ok(proof);
    };
    let mirror = &MirrorApi::new(&options.mirror, options.ca.as_deref())?;
    mirror.ping().await?;
    let answers = format!("the mirror at {} answers", mirror.url());
    proof.shown.push(answers);
    for name in &options.registries {
        if !mirror.serves(name).await? {
            proof.probe_warnings.push(format!(
                "the mirror is not configured for {name}, so runtimes fall back to the registry itself; unless that is \
                 intended, add an [[upstream]] with name = \"{name}\" to its settings"
            ));
        }
    }
    if let Probe::Image(image) = probe {
        let registry = &image.repository.registry;
        let configured = runtimes.iter().filter(|found| found.is_configured());
        let (mirrored, others): (Vec<_>, Vec<_>) =
            configured.partition(|found| found.uses_mirror_for(registry, options));
        let mirrored: Vec<_> = mirrored.iter().map(|found| found.runtime).collect();
        proof.shown.extend(ask(mirror, image, &mirrored).await?);
        proof.shown.push(pull(options, image).await?);
        let untested = others.iter().map(|found| untested(found.runtime, registry));
        proof.probe_warnings.extend(untested);
    }
    Ok(proof)
}

fn untested(runtime: RuntimeFamily, registry: &RegistryName) -> String {
    format!(
        "{runtime} was not tested, since it does not use the mirror for {registry}; give an image \
         of another registry with --probe"
    )
}

/// Resolves the image as each runtime does, and checks that all get the same digest.
pub(crate) async fn ask(
    mirror: &MirrorApi,
    image: &ImageName,
    runtimes: &[RuntimeFamily],
) -> Result<Vec<String>, MirrorProbeError> {
    let mut passed_checks = Vec::new();
    let mut first = None;
    for &runtime in runtimes {
        let naming = match runtime {
            RuntimeFamily::Containers => RegistryNaming::Path,
            RuntimeFamily::Containerd | RuntimeFamily::K3s => RegistryNaming::Parameter,
            RuntimeFamily::Docker if image.repository.registry.as_str() == HUB => {
                RegistryNaming::Implied
            }
            RuntimeFamily::Docker => continue,
        };
        let client = PullClient::new(mirror, &image.repository, naming);
        let found = client.resolve(&image.reference).await?;
        let expected = *first.get_or_insert(found);
        if found != expected {
            return Err(MirrorProbeError::Digest {
                runtime,
                found: found.into(),
                expected: expected.into(),
            });
        }
        passed_checks.push(format!("{image} is available to {runtime}"));
    }
    Ok(passed_checks)
}

async fn pull(options: &SetupOptions, image: &ImageName) -> Result<String, MirrorProbeError> {
    let directory =
        temporary_directory().map_err(|error| MirrorProbeError::Local(error.to_string()))?;
    let via = parse_mirror(&options.mirror).map_err(MirrorProbeError::Local)?;
    let request = pull::ImagePullRequest {
        image,
        via: &via,
        ca: options.ca.as_deref(),
        output: directory.path(),
        choice: PlatformChoice::Host,
    };
    match pull::pull(&request, &progress::SilentPullObserver).await {
        Ok(pulled) => Ok(format!("{image} was pulled, {} bytes", pulled.bytes)),
        Err(error @ PullError::Unreachable { .. }) => Err(error.into()),
        Err(error) => Err(MirrorProbeError::Pull {
            image: image.to_string(),
            status: error.exit_status(),
            why: error.full_message(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unreachable_mirror_fails_the_test_with_advice() {
        // The port of a listener that was just closed.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let options = SetupOptions::new(&format!("http://{}", listener.local_addr().unwrap()));
        drop(listener);
        let failed = prove(&options, Some(&Probe::Ping), &[]).await.unwrap_err();
        assert!(
            matches!(failed, MirrorProbeError::Unreachable { .. }),
            "{failed}"
        );
        let failure = ProbeFailure::from(failed);
        assert_eq!(failure.exit_status, 4);
        assert!(failure.message.ends_with("--no-proof"), "{failure:?}");
    }
}
