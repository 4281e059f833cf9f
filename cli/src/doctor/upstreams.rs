//! Checks the registries with the mirror's own client: reachability, credentials and remaining rate limit. Also
//! compares the clock with theirs.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use darner_mirror::sources::upstream::{
    Access, Upstream, UpstreamError, UpstreamErrorKind, Upstreams,
};
use darner_proto::id::Role;
use darner_proto::name::{Reference, RegistryName, RepositoryName};
use darner_proto::oci::ImageName;
use darner_service::cloud;
use darner_service::config::{HUB, KNOWN, of_unlisted};
use darner_service::metrics::MetricsRegistry;
use darner_service::settings::{self, Settings};
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use futures_util::future::join_all;
use reqwest::header::DATE;
use reqwest::{StatusCode, Url};
use tokio::time::timeout;

use super::finding::{Finding, Level};

/// Longer than clients of the mirror are kept waiting.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Short, because the date of one registry is enough.
const DATE_TIMEOUT: Duration = Duration::from_secs(5);
/// Signed tokens and certificates are good for minutes; a request takes seconds.
const WARNING_SKEW: Duration = Duration::from_secs(30);
const FAILURE_SKEW: Duration = Duration::from_secs(300);
/// With fewer requests left, a rollout may not get through.
const LOW_RATE_LIMIT: u64 = 20;
/// The image to probe with. Any registry can answer 404 for it, and Docker Hub has it.
const PROBE: (&str, &str) = ("library/hello-world", "latest");

/// Checks all registries concurrently. Built-in ones may be unreachable without harm.
pub(super) async fn run_checks(settings: &Settings, images: &[ImageName]) -> Vec<Finding> {
    let metrics = MetricsRegistry::default();
    let upstreams = Upstreams::new(&settings.upstreams, &metrics, &ProcessShutdown::default());
    let (role, serves_unnamed) = (
        settings.mirror.role,
        settings.registry.serves_unnamed(settings.mirror.role),
    );
    let upstreams = upstreams.and_then(|all| all.with_clouds(role));
    let upstreams = match upstreams.and_then(|all| {
        if serves_unnamed {
            all.with_unnamed(role)
        } else {
            Ok(all)
        }
    }) {
        Ok(upstreams) => upstreams,
        Err(error) => {
            return vec![
                Finding::failure("upstream", "", with_causes(&error))
                    .fix("correct the [[upstream]] of that name"),
            ];
        }
    };
    let configured = named(&settings.upstreams, images, serves_unnamed).into_iter();
    let configured = configured.filter_map(|(name, given)| Some((given, upstreams.get(&name)?)));
    let configured: Vec<_> = configured.collect();
    let probes = configured.iter();
    let probes = probes.map(|(given, upstream)| check_upstream(given, upstream, images));
    let mut findings: Vec<_> = join_all(probes).await.into_iter().flatten().collect();
    merge_unreachable(&mut findings);
    if !serves_unnamed {
        findings.extend(unconfigured(&settings.upstreams, images));
    }
    findings.extend(settings.upstreams.iter().filter_map(open_repositories));
    findings.extend(left(&metrics.encode().unwrap_or_default()));
    findings.push(clock(configured.iter().map(|(_, upstream)| upstream.api())).await);
    findings
}

/// Merges the warnings about unreachable registries into one. Without internet, every built-in registry has one.
fn merge_unreachable(findings: &mut Vec<Finding>) {
    let is_unreachable = |finding: &Finding| {
        finding.level == Level::Warning && finding.fix.as_deref() == Some(UNREACHABLE)
    };
    let offline: Vec<_> = findings
        .extract_if(.., |finding| is_unreachable(finding))
        .collect();
    let names = offline
        .iter()
        .map(|finding| finding.subject.split(' ').next());
    let names: Vec<_> = names.flatten().collect();
    findings.extend(match &offline[..] {
        [] | [_] => offline.first().cloned(),
        [first, ..] => {
            let found = format!("cannot be reached; the first: {}", first.found);
            Some(Finding::warning("upstream", names.join(", "), found).fix(UNREACHABLE))
        }
    });
}

/// The fix for a registry that is not configured.
pub(super) fn add_upstream_fix(registry: &RegistryName) -> String {
    format!(
        "add an [[upstream]] for {registry} to the settings, as docs/how-to/registries.md shows"
    )
}

/// The registries named in the settings, or by an image that the mirror would serve.
fn named(
    upstreams: &[settings::UpstreamSettings],
    images: &[ImageName],
    serves_unnamed: bool,
) -> BTreeMap<RegistryName, settings::UpstreamSettings> {
    // Most clusters need no models: the hub is checked only if its settings were changed.
    let is_set =
        |given: &&settings::UpstreamSettings| (given.name.as_str(), given.url.as_str()) != HUB;
    let listed = upstreams.iter().filter(is_set);
    let listed = listed.filter_map(|given| given.name.single_registry());
    let names = listed.chain(images.iter().map(|image| image.repository.registry.clone()));
    names
        .filter_map(|name| {
            let unnamed = || serves_unnamed.then(|| of_unlisted(Role::Mirror).of(&name));
            Some((
                name.clone(),
                settings_of(upstreams, &name).or_else(unnamed)?,
            ))
        })
        .collect()
}

/// The settings that apply to a registry; `None` if it is neither configured nor built in.
fn settings_of(
    upstreams: &[settings::UpstreamSettings],
    name: &RegistryName,
) -> Option<settings::UpstreamSettings> {
    let covering = upstreams.iter().filter(|given| given.name.covers(name));
    match covering.max_by_key(|given| given.name.specificity()) {
        Some(closest) => Some(closest.of(name)),
        None => cloud::is_registry(name.as_str()).then(|| of_unlisted(Role::Mirror).of(name)),
    }
}

fn open_repositories(given: &settings::UpstreamSettings) -> Option<Finding> {
    let names = given.open_repositories.join(", ");
    let found = format!("every client of this node may read {names}");
    (!names.is_empty()).then(|| Finding::note("upstream", subject(given), found))
}

/// Whether it is a built-in registry with its default URL and no credentials.
fn is_built_in(given: &settings::UpstreamSettings) -> bool {
    let (name, url) = (given.name.as_str(), given.url.as_str());
    KNOWN.contains(&(name, url)) && !given.has_credentials()
}

/// Checks one registry: the given images, or else whether it responds at all.
async fn check_upstream(
    given: &settings::UpstreamSettings,
    upstream: &Upstream,
    images: &[ImageName],
) -> Vec<Finding> {
    let own_images = images
        .iter()
        .filter(|image| image.repository.registry == *upstream.name());
    let mut findings = Vec::new();
    for image in own_images {
        let (repository, reference) = (&image.repository.name, &image.reference);
        let response = head(upstream, repository, reference).await;
        let is_there = matches!(response, Some(Ok(())));
        findings.push(match refused(given, upstream, repository).await {
            Some(error) if is_there => credentials_finding(given, image, &error),
            _ => image_finding(given, image, response),
        });
    }
    if findings.is_empty() {
        let (repository, tag) = PROBE;
        let (Ok(repository), Ok(tag)) = (repository.parse(), tag.parse()) else {
            return findings;
        };
        let response = head(upstream, &repository, &Reference::Tag(tag)).await;
        let mut finding = registry_finding(given, response);
        if finding.level == Level::Ok
            && let Ok(status) = upstream.ping().await
        {
            // Any HTTP server answers 404 for the probe, so check `/v2/` too.
            finding = ping_finding(given, &upstream.api(), status).unwrap_or(finding);
        }
        findings.push(finding);
    }
    findings
}

/// `None` on timeout.
type UpstreamProbeResult = Option<Result<(), UpstreamError>>;

async fn head(
    upstream: &Upstream,
    repository: &RepositoryName,
    reference: &Reference,
) -> UpstreamProbeResult {
    let head = upstream.head_manifest(repository, reference, Access::Configured);
    let response = timeout(REQUEST_TIMEOUT, head).await.ok()?;
    Some(response.map(drop))
}

/// The error, if the configured credentials do not work. Reading a public image would not reveal it.
async fn refused(
    given: &settings::UpstreamSettings,
    upstream: &Upstream,
    repository: &RepositoryName,
) -> Option<UpstreamError> {
    let credential = upstream.own_credential(repository);
    let credential = given.has_credentials().then_some(credential)?;
    timeout(REQUEST_TIMEOUT, credential).await.ok()?.err()
}

fn credentials_finding(
    given: &settings::UpstreamSettings,
    image: &ImageName,
    error: &UpstreamError,
) -> Finding {
    let found = format!(
        "has {image} without credentials, but {}",
        with_causes(error)
    );
    Finding::warning("upstream", subject(given), found).fix(
        "correct the credentials of the [[upstream]]: private images and higher limits need them",
    )
}

fn subject(given: &settings::UpstreamSettings) -> String {
    format!("{} ({})", given.name, given.url)
}

fn image_finding(
    given: &settings::UpstreamSettings,
    image: &ImageName,
    response: UpstreamProbeResult,
) -> Finding {
    let subject = subject(given);
    let Some(response) = response else {
        return unreachable(Finding::failure("upstream", subject, timeout_message()));
    };
    let with = if given.has_credentials() {
        "with the configured credentials"
    } else {
        "without credentials"
    };
    let Err(error) = response else {
        return Finding::ok("upstream", subject, format!("has {image}, read {with}"));
    };
    let found = format!("{image}, asked {with}: {}", with_causes(&error));
    let failed = Finding::failure("upstream", subject, found);
    match error.kind() {
        UpstreamErrorKind::Denied if !error.is_about_credentials() => misconfigured(failed),
        // Normal for private images: each client brings its own credentials.
        UpstreamErrorKind::Denied if !given.has_credentials() => Finding::note(
            "upstream",
            failed.subject,
            format!("{}; callers with credentials of their own get it", failed.found),
        ),
        UpstreamErrorKind::Denied => failed.fix(
            "correct the credentials of the [[upstream]]; callers with credentials of their own get it \
             nevertheless",
        ),
        UpstreamErrorKind::NotFound => failed.fix("check the spelling of the image"),
        _ if error.is_of_own_credentials() => misconfigured(failed),
        UpstreamErrorKind::Unavailable => unreachable(failed),
        UpstreamErrorKind::Invalid => misconfigured(failed),
    }
}

fn registry_finding(given: &settings::UpstreamSettings, response: UpstreamProbeResult) -> Finding {
    let subject = subject(given);
    let found = match response {
        None => timeout_message(),
        Some(Ok(())) => return Finding::ok("upstream", subject, "answers"),
        Some(Err(error)) => match error.kind() {
            UpstreamErrorKind::NotFound => return Finding::ok("upstream", subject, "answers"),
            UpstreamErrorKind::Denied if !error.is_about_credentials() => {
                return misconfigured(unusable(given, with_causes(&error)));
            }
            UpstreamErrorKind::Denied if !given.has_credentials() => {
                return Finding::ok("upstream", subject, "answers, and asks for credentials");
            }
            UpstreamErrorKind::Denied => {
                let found = format!("answers, and refuses: {}", with_causes(&error));
                return Finding::warning("upstream", subject, found)
                    .fix("name an image that the credentials may read with --image, to be sure");
            }
            UpstreamErrorKind::Unavailable if !error.is_of_own_credentials() => with_causes(&error),
            UpstreamErrorKind::Invalid | UpstreamErrorKind::Unavailable => {
                return misconfigured(unusable(given, with_causes(&error)));
            }
        },
    };
    unreachable(unusable(given, found))
}

/// A built-in registry may be unused, so a problem with it is only a warning.
fn unusable(given: &settings::UpstreamSettings, found: String) -> Finding {
    if is_built_in(given) {
        Finding::warning("upstream", subject(given), found)
    } else {
        Finding::failure("upstream", subject(given), found)
    }
}

/// Checks the status of `/v2/`, which the specification requires to be 200 or 401.
fn ping_finding(
    given: &settings::UpstreamSettings,
    api: &Url,
    status: StatusCode,
) -> Option<Finding> {
    let subject = subject(given);
    let found = format!("answers {status} at {api}, but a registry returns 200 or 401");
    let finding = match status {
        StatusCode::OK | StatusCode::UNAUTHORIZED => return None,
        // Some registries forbid anonymous requests, or serve only image paths.
        StatusCode::FORBIDDEN => Finding::warning("upstream", subject, found),
        _ if is_built_in(given) => Finding::warning("upstream", subject, found),
        _ => Finding::failure("upstream", subject, found),
    };
    Some(finding.fix(
        "check its url: no registry may be there. Some serve images and nothing at /v2/: name one that \
         it has with --image, and that is asked for instead",
    ))
}

fn timeout_message() -> String {
    format!("did not answer within {} s", REQUEST_TIMEOUT.as_secs())
}

/// The registry responds, but not as its settings imply.
fn misconfigured(finding: Finding) -> Finding {
    finding.fix("correct its [[upstream]]")
}

fn unreachable(finding: Finding) -> Finding {
    finding.fix(UNREACHABLE)
}

const UNREACHABLE: &str = "check its url, DNS, the firewall, HTTPS_PROXY and NO_PROXY, ca_file if it has a \
     certificate of its own, and client_cert_file if it asks for one";

/// Reports images whose registry is not configured.
fn unconfigured(upstreams: &[settings::UpstreamSettings], images: &[ImageName]) -> Vec<Finding> {
    let unknown = images
        .iter()
        .filter(|image| settings_of(upstreams, &image.repository.registry).is_none());
    unknown
        .map(|image| {
            let registry = image.repository.registry.as_str();
            Finding::failure(
                "upstream",
                registry,
                "is not configured, so it is never asked",
            )
            .fix(add_upstream_fix(&image.repository.registry))
        })
        .collect()
}

/// The registries' remaining rate limits, read from the upstream client's metrics.
fn left(metrics: &str) -> Vec<Finding> {
    let lines = metrics.lines();
    let reported =
        lines.filter_map(|line| line.strip_prefix("darner_upstream_rate_limit_remaining{"));
    reported
        .filter_map(|line| {
            let (labels, value) = line.split_once("} ")?;
            let left: u64 = value.trim().parse().ok()?;
            let registry = labels.split('"').nth(1)?;
            let found = format!("{left} requests left");
            Some(if left == 0 {
                Finding::failure("rate-limit", registry, found).fix(RATE_LIMIT_FIX)
            } else if left < LOW_RATE_LIMIT {
                Finding::warning("rate-limit", registry, found).fix(RATE_LIMIT_FIX)
            } else {
                Finding::ok("rate-limit", registry, found)
            })
        })
        .collect()
}

const RATE_LIMIT_FIX: &str = "give the [[upstream]] credentials of an account with a higher limit, or wait; \
     mirrors keep serving cached content";

async fn clock(registries: impl Iterator<Item = Url>) -> Finding {
    let dates = join_all(registries.map(date)).await;
    match dates.into_iter().flatten().next() {
        Some(skew) => skewed(skew),
        None => Finding::note("clock", "", "not compared: no registry sent a Date header"),
    }
}

/// How far a registry's clock is from ours.
async fn date(api: Url) -> Option<Duration> {
    let http = reqwest::Client::builder()
        .timeout(DATE_TIMEOUT)
        .build()
        .ok()?;
    let response = http.get(api).send().await.ok()?;
    let reported = httpdate::parse_http_date(response.headers().get(DATE)?.to_str().ok()?).ok()?;
    let now = SystemTime::now();
    let ahead = now.duration_since(reported);
    Some(ahead.unwrap_or_else(|behind| behind.duration()))
}

fn skewed(skew: Duration) -> Finding {
    let found = format!("within {} s of a registry's", skew.as_secs() + 1);
    let fix = "synchronise it (`timedatectl set-ntp true`): tokens and certificates are refused";
    if skew > FAILURE_SKEW {
        Finding::failure("clock", "", found).fix(fix)
    } else if skew > WARNING_SKEW {
        Finding::warning("clock", "", found).fix(fix)
    } else {
        Finding::ok("clock", "", found)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn the_remaining_rate_limit_is_read_from_metrics() {
        let text = "# TYPE x gauge\ndarner_upstream_rate_limit_remaining{registry=\"docker.io\"} 7\n\
            darner_upstream_rate_limit_remaining{registry=\"a\"} 0\n\
            darner_upstream_rate_limit_remaining{registry=\"b\"} 90\n";
        let levels: Vec<_> = left(text).iter().map(|finding| finding.level).collect();
        assert_eq!(levels, [Level::Warning, Level::Failure, Level::Ok]);
        assert_eq!(left(text)[0].subject, "docker.io");
    }

    #[test]
    fn a_ping_status_other_than_200_or_401_is_reported() {
        let name = "reg.example".parse().unwrap();
        let given = settings::UpstreamSettings::new(name, "http://reg.example:5000", 1);
        let api = Url::parse("http://reg.example:5000/v2/").unwrap();
        let level = |status| ping_finding(&given, &api, status).map(|finding| finding.level);
        assert_eq!(level(StatusCode::OK), None);
        assert_eq!(level(StatusCode::UNAUTHORIZED), None);
        assert_eq!(level(StatusCode::FORBIDDEN), Some(Level::Warning));
        assert_eq!(level(StatusCode::NOT_FOUND), Some(Level::Failure));
        let (name, url) = KNOWN[0];
        let known = settings::UpstreamSettings::new(name.parse().unwrap(), url, 1);
        let level = ping_finding(&known, &api, StatusCode::NOT_FOUND).map(|finding| finding.level);
        assert_eq!(level, Some(Level::Warning));
    }

    #[test]
    fn a_pattern_is_checked_for_the_registries_of_given_images() {
        let covering = "*.r.example".parse().unwrap();
        let upstreams = [settings::UpstreamSettings::new(covering, "https://*", 1)];
        let images = ["a.r.example/b:c", "other.example/b:c", "b.azurecr.io/c"]
            .map(|image| image.parse().unwrap());
        let named = named(&upstreams, &images, false);
        let urls: Vec<_> = named.values().map(|given| given.url.as_str()).collect();
        assert_eq!(urls, ["https://a.r.example", "https://b.azurecr.io"]);
        assert_eq!(unconfigured(&upstreams, &images).len(), 1);
    }

    #[test]
    fn without_internet_known_registries_share_a_line() {
        let offline = |name: &str| unreachable(Finding::warning("upstream", name, "no such host"));
        let own = unreachable(Finding::failure("upstream", "r.example", "no such host"));
        let fine = Finding::ok("upstream", "quay.io (https://quay.io)", "answers");
        let mut findings = vec![
            offline("docker.io (https://registry-1.docker.io)"),
            fine.clone(),
            offline("ghcr.io (https://ghcr.io)"),
            own.clone(),
        ];
        merge_unreachable(&mut findings);
        let [one, other, merged] = &findings[..] else {
            panic!("{findings:?}");
        };
        assert_eq!((one, other), (&fine, &own));
        assert_eq!(merged.subject, "docker.io, ghcr.io");
        assert!(merged.found.contains("no such host"), "{merged}");
    }

    /// The finding for an image of a registry that gives this response to every request.
    async fn finding_for_response(response: String) -> Finding {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let shutdown = ProcessShutdown::default();
        shutdown.spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.read(&mut [0; 4096]).await;
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        let given = settings::UpstreamSettings::new("r.example".parse().unwrap(), url, 1);
        let settings = std::slice::from_ref(&given);
        let upstreams = Upstreams::new(settings, &MetricsRegistry::default(), &shutdown).unwrap();
        let upstream = upstreams.get(&"r.example".parse().unwrap()).unwrap();
        let images = ["r.example/a:v1".parse().unwrap()];
        check_upstream(&given, &upstream, &images).await.remove(0)
    }

    #[tokio::test]
    async fn an_html_page_is_not_accepted_as_a_manifest() {
        let manifest = "application/vnd.oci.image.manifest.v1+json";
        for (media_type, body, level) in [
            ("text/html", "<html></html>", Level::Failure),
            (manifest, r#"{"layers":[]}"#, Level::Ok),
        ] {
            let length = body.len();
            let finding = finding_for_response(format!(
                "HTTP/1.1 200 OK\r\nContent-Type: {media_type}\r\nContent-Length: {length}\r\n\
                 Connection: close\r\n\r\n{body}"
            ));
            let finding = finding.await;
            assert_eq!(finding.level, level, "{finding}");
        }
    }

    #[test]
    fn a_clock_may_be_off_by_seconds() {
        for (seconds, level) in [(0, Level::Ok), (40, Level::Warning), (4000, Level::Failure)] {
            assert_eq!(
                skewed(Duration::from_secs(seconds)).level,
                level,
                "{seconds}"
            );
        }
    }
}
