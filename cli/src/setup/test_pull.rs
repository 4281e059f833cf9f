//! Tests the mirror: sends the requests that the runtimes will send, and pulls an image through it.

use std::time::Duration;

use darner_proto::name::RegistryName;
use darner_proto::oci::ImageName;
use darner_service::telemetry::with_causes;
use reqwest::header::{ACCEPT, HeaderMap, WWW_AUTHENTICATE};
use reqwest::{Certificate, Client, Method, Response, StatusCode, Url};

use super::options::SetupOptions;
use super::runtimes::{FoundRuntime, RuntimeFamily};
use crate::pull::{self, MANIFEST_TYPES, PlatformChoice, PullError, progress};
use crate::run::temporary_directory;

/// A mirror sends headers or an error within ten seconds.
const TIMEOUT: Duration = Duration::from_secs(15);
/// A small public image for all platforms.
const IMAGE: &str = "docker.io/library/hello-world:latest";
const HUB: &str = "docker.io";
const PING: &str = "/v2/";
/// Part of the authentication challenge that a mirror of darner sends.
const MIRROR_CHALLENGE: &str = "service=\"darner\"";

#[derive(Debug, Clone, Copy)]
pub(crate) struct MirrorEndpoint<'a> {
    pub(crate) url: &'a str,
    /// The only certificate authority to trust, in PEM form, if the mirror uses TLS.
    pub(crate) ca: Option<&'a str>,
}

impl<'a> MirrorEndpoint<'a> {
    /// A mirror without TLS, or with a certificate that the system trusts.
    pub(crate) fn plain(url: &'a str) -> Self {
        Self { url, ca: None }
    }
}

/// The results of the test, for the user.
#[derive(Debug, Default)]
pub(crate) struct ProbeReport {
    pub(crate) shown: Vec<String>,
    /// Problems of single registries or runtimes.
    pub(crate) probe_warnings: Vec<String>,
}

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
    #[error("the request that {client_name} will send got status {status}: {request}")]
    Status {
        client_name: String,
        request: String,
        status: StatusCode,
    },
    /// The runtimes would get different images.
    #[error("{request} returned digest {found}, but other requests returned {expected}")]
    Digest {
        request: String,
        found: String,
        expected: String,
    },
    #[error("{image} cannot be pulled through the mirror: {why}")]
    Pull {
        image: String,
        /// With all causes.
        why: String,
        status: u8,
    },
    /// A signal was received.
    #[error("the run was interrupted")]
    Interrupted,
    /// The failure is on this host.
    #[error("the pull cannot be tested: {0}")]
    Local(String),
}

impl MirrorProbeError {
    pub(crate) fn exit_status(&self) -> u8 {
        match self {
            Self::Unreachable { .. } => 4,
            Self::Interrupted => 130,
            Self::Pull { status, .. } => *status,
            _ => 1,
        }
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
    let mirror = MirrorEndpoint {
        url: &options.mirror,
        ca: options.ca.as_deref(),
    };
    ping(mirror).await?;
    let answers = format!("the mirror at {} answers", mirror.url);
    proof.shown.push(answers);
    for name in &options.registries {
        if !has_registry(mirror, name).await? {
            proof.probe_warnings.push(format!(
                "the mirror is not configured for {name}, so runtimes fall back to the registry itself; unless that is \
                 intended, add an [[upstream]] with name = \"{name}\" or \"*\" to its settings"
            ));
        }
    }
    if let Probe::Image(image) = probe {
        let registry = &image.repository.registry;
        let configured = runtimes.iter().filter(|found| !found.targets.is_empty());
        let (mirrored, others): (Vec<_>, Vec<_>) =
            configured.partition(|found| found.uses_mirror_for(registry, options));
        let mirrored: Vec<_> = mirrored.iter().map(|found| found.runtime).collect();
        proof.shown.extend(ask(mirror, image, &mirrored).await?);
        proof.shown.push(pull(mirror, image).await?);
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

/// Whether the mirror is configured for a registry. It checks the registry's name before the
/// digest, which is invalid here, so it sends no request upstream.
pub(crate) async fn has_registry(
    mirror: MirrorEndpoint<'_>,
    registry: &RegistryName,
) -> Result<bool, MirrorProbeError> {
    let path = format!("{PING}any/blobs/none?ns={registry}");
    let response = MirrorClient::new(mirror)?.send(Method::GET, &path).await?;
    Ok(response.status() != StatusCode::NOT_FOUND)
}

/// Whether the mirror responds.
pub(crate) async fn ping(mirror: MirrorEndpoint<'_>) -> Result<(), MirrorProbeError> {
    let client = MirrorClient::new(mirror)?;
    let response = client.send(Method::GET, PING).await?;
    // A mirror that clients can log in to demands a token from each.
    let challenge = response.headers().get(WWW_AUTHENTICATE);
    let challenge = challenge.and_then(|value| value.to_str().ok());
    let is_ours = challenge.is_some_and(|text| text.contains(MIRROR_CHALLENGE));
    match response.status() {
        StatusCode::UNAUTHORIZED if is_ours => Ok(()),
        status => checked(status, "a runtime", format!("{} {PING}", Method::GET)),
    }
}

fn checked(status: StatusCode, client_name: &str, request: String) -> Result<(), MirrorProbeError> {
    match status {
        StatusCode::OK => Ok(()),
        status => Err(MirrorProbeError::Status {
            client_name: client_name.to_owned(),
            request,
            status,
        }),
    }
}

/// Sends the first request of a pull as each runtime does, and checks that all get the same digest.
pub(crate) async fn ask(
    mirror: MirrorEndpoint<'_>,
    image: &ImageName,
    runtimes: &[RuntimeFamily],
) -> Result<Vec<String>, MirrorProbeError> {
    let client = MirrorClient::new(mirror)?;
    let mut passed_checks = Vec::new();
    let mut expected: Option<String> = None;
    for runtime in runtimes {
        let Some((method, path)) = request(*runtime, image) else {
            continue;
        };
        let headers = client.ask(&runtime.to_string(), method, &path).await?;
        let found = headers
            .get("docker-content-digest")
            .and_then(|value| value.to_str().ok());
        let found = found.unwrap_or("of nothing").to_owned();
        let before = expected.replace(found.clone());
        if let Some(expected) = before.filter(|there| *there != found) {
            return Err(MirrorProbeError::Digest {
                request: path,
                found,
                expected,
            });
        }
        passed_checks.push(format!("{image} is available to {runtime}"));
    }
    Ok(passed_checks)
}

/// The first request of a pull; `None` if the runtime would not send it to the mirror.
fn request(runtime: RuntimeFamily, image: &ImageName) -> Option<(Method, String)> {
    let (registry, repository) = (&image.repository.registry, &image.repository.name);
    let reference = &image.reference;
    match runtime {
        RuntimeFamily::Containerd | RuntimeFamily::K3s => Some((
            Method::HEAD,
            format!("/v2/{repository}/manifests/{reference}?ns={registry}"),
        )),
        RuntimeFamily::Docker => (registry.as_str() == HUB).then(|| {
            let path = format!("/v2/{repository}/manifests/{reference}");
            (Method::HEAD, path)
        }),
        RuntimeFamily::Containers => Some((
            Method::GET,
            format!("/v2/{registry}/{repository}/manifests/{reference}"),
        )),
    }
}

async fn pull(mirror: MirrorEndpoint<'_>, image: &ImageName) -> Result<String, MirrorProbeError> {
    let local_error = |why: String| MirrorProbeError::Local(why);
    let directory = temporary_directory().map_err(|error| local_error(error.to_string()))?;
    let via: Url = mirror
        .url
        .parse()
        .map_err(|_| local_error(mirror.url.to_owned()))?;
    let request = pull::ImagePullRequest {
        image,
        via: &via,
        ca: mirror.ca,
        output: directory.path(),
        choice: PlatformChoice::Host,
    };
    match pull::pull(&request, &progress::SilentPullObserver).await {
        Ok(pulled) => Ok(format!("{image} was pulled, {} bytes", pulled.bytes)),
        Err(PullError::Unreachable { source, .. }) => Err(MirrorProbeError::Unreachable {
            mirror: mirror.url.to_owned(),
            why: with_causes(&source),
        }),
        Err(error) => Err(MirrorProbeError::Pull {
            image: image.to_string(),
            status: error.exit_status(),
            why: error.full_message(),
        }),
    }
}

struct MirrorClient<'a> {
    http: Client,
    mirror: &'a str,
}

impl<'a> MirrorClient<'a> {
    fn new(mirror: MirrorEndpoint<'a>) -> Result<Self, MirrorProbeError> {
        let local_error =
            |error: &(dyn std::error::Error + 'static)| MirrorProbeError::Local(with_causes(error));
        let mut builder = Client::builder().no_proxy().timeout(TIMEOUT);
        if let Some(ca) = mirror.ca {
            let ca =
                Certificate::from_pem_bundle(ca.as_bytes()).map_err(|error| local_error(&error))?;
            builder = builder.tls_certs_only(ca);
        }
        let http = builder.build().map_err(|error| local_error(&error))?;
        let mirror = mirror.url;
        Ok(Self { http, mirror })
    }

    async fn ask(
        &self,
        client_name: &str,
        method: Method,
        path: &str,
    ) -> Result<HeaderMap, MirrorProbeError> {
        let request = format!("{method} {path}");
        let response = self.send(method, path).await?;
        checked(response.status(), client_name, request)?;
        Ok(response.headers().clone())
    }

    async fn send(&self, method: Method, path: &str) -> Result<Response, MirrorProbeError> {
        let url = format!("{}{path}", self.mirror);
        let sent = self
            .http
            .request(method, url)
            .header(ACCEPT, MANIFEST_TYPES)
            .send()
            .await;
        sent.map_err(|error| MirrorProbeError::Unreachable {
            mirror: self.mirror.to_owned(),
            why: with_causes(&error.without_url()),
        })
    }
}
