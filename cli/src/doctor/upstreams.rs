//! Judges the mirror's checks of its registries: reachability, credentials, the remaining rate
//! limit and the clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use darner_mirror::local_api::diagnosis::{HostSettings, MAX_CONCURRENT_CHECKS};
use darner_mirror_upstream::diagnosis::{
    CheckFault, CheckFaultKind, RegistryCheck, RegistryDescription,
};
use darner_proto::name::RegistryName;
use darner_proto::oci::ImageName;
use darner_service_settings::config::{HUB, KNOWN};
use darner_setup::{Finding, Level};
use futures_util::stream::{self, StreamExt as _};
use reqwest::StatusCode;

use super::mirror::RegistryChecker;
use crate::setup::test_pull;

/// Signed tokens and certificates are good for minutes; a request takes seconds.
const WARNING_SKEW: Duration = Duration::from_secs(30);
const FAILURE_SKEW: Duration = Duration::from_secs(300);
/// With fewer requests left, a rollout may not get through.
const LOW_RATE_LIMIT: u64 = 20;

#[derive(Debug, Default)]
pub(super) struct RegistryFindings {
    pub(super) findings: Vec<Finding>,
    pub(super) unreachable: Vec<RegistryName>,
}

/// Checks the given images, and whether each other registry responds at all. Built-in ones may be
/// unreachable without harm.
pub(super) async fn run_checks(
    checker: &RegistryChecker<'_>,
    images: &[ImageName],
) -> RegistryFindings {
    let probes = probes(&checker.registries(), images);
    let checks = stream::iter(probes.iter().chain(images))
        .map(async |image| (image, checker.check(image).await));
    let checks: Vec<_> = checks.buffered(MAX_CONCURRENT_CHECKS).collect().await;
    let findings = checks.iter().map(|(image, check)| {
        let registry = &image.repository.registry;
        match check {
            Ok(Some(check)) if images.contains(image) => image_finding(check, image),
            Ok(Some(check)) => registry_finding(check),
            Ok(None) => Finding::failure(
                "upstream",
                registry.as_str(),
                "is not configured, so it is never asked",
            )
            .fix(add_upstream_fix(registry)),
            Err(error) => Finding::failure("upstream", registry.as_str(), error.full_message()),
        }
    });
    let mut findings = findings.collect();
    merge_unreachable(&mut findings);
    let done = || {
        checks
            .iter()
            .filter_map(|(_, check)| check.as_ref().ok()?.as_ref())
    };
    let refusals = BTreeSet::from_iter(done().flat_map(|it| &it.cache_refusals));
    findings.extend(
        refusals
            .into_iter()
            .map(|it| Finding::warning("upstream", "mirrors", it)),
    );
    let left: BTreeMap<_, _> = done()
        .filter_map(|it| Some((&it.registry.name, it.requests_left?)))
        .collect();
    findings.extend(
        left.into_iter()
            .map(|(registry, left)| rate_limit(registry, left)),
    );
    findings.push(match done().filter_map(|it| it.skew_seconds).min() {
        Some(seconds) => skewed(Duration::from_secs(seconds)),
        None => Finding::note("clock", "", "not compared: no registry sent a Date header"),
    });
    let unreachable = checks.iter().filter_map(|(image, check)| {
        let fault = check.as_ref().ok()?.as_ref()?.fault.as_ref()?;
        (fault.kind == CheckFaultKind::Unreachable).then(|| image.repository.registry.clone())
    });
    RegistryFindings {
        findings,
        unreachable: unreachable.collect(),
    }
}

/// An image for each registry that has none in `images`. Docker Hub has it, and any other registry
/// can answer 404.
fn probes(registries: &[RegistryDescription], images: &[ImageName]) -> Vec<ImageName> {
    // Most clusters need no models: the hub is checked only if its settings were changed.
    let registries = registries
        .iter()
        .filter(|it| (it.name.as_str(), it.url.as_str()) != HUB);
    let names = registries.filter_map(|it| it.name.parse::<RegistryName>().ok());
    names
        .filter(|name| {
            images
                .iter()
                .all(|image| image.repository.registry != *name)
        })
        .filter_map(|registry| {
            let mut image = test_pull::image()?;
            image.repository.registry = registry;
            Some(image)
        })
        .collect()
}

/// Merges the warnings about unreachable registries into one. Without internet, every built-in
/// registry has one.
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

pub(super) fn open_repositories(settings: &HostSettings) -> impl Iterator<Item = Finding> {
    settings.open_repositories.iter().map(|(registry, names)| {
        let found = format!("every client of this node may read {}", names.join(", "));
        Finding::note("upstream", registry, found)
    })
}

fn subject(registry: &RegistryDescription) -> String {
    format!("{} ({})", registry.name, registry.url)
}

fn image_finding(check: &RegistryCheck, image: &ImageName) -> Finding {
    let subject = subject(&check.registry);
    let with = if check.used_credentials {
        "with the configured credentials"
    } else {
        "without credentials"
    };
    let CheckFault { kind, message } = match (&check.fault, &check.credentials_fault) {
        (Some(fault), _) => fault,
        (None, None) => {
            return Finding::ok("upstream", subject, format!("has {image}, read {with}"));
        }
        (None, Some(why)) => {
            let found = format!("has {image} without credentials, but {why}");
            let fix = "correct the credentials of the [[upstream]]: private images and higher limits need them";
            return Finding::warning("upstream", subject, found).fix(fix);
        }
    };
    let found = format!("{image}, asked {with}: {message}");
    let failed = Finding::failure("upstream", &subject, &found);
    match kind {
        CheckFaultKind::Denied if check.used_credentials => failed.fix(
            "correct the credentials of the [[upstream]]; callers with credentials of their own get it \
             nevertheless",
        ),
        CheckFaultKind::Denied | CheckFaultKind::NotFound if check.registry.has_credentials && !check.used_credentials => {
            Finding::note("upstream", subject, found).fix("run this as root to try the mirror's credentials")
        }
        // Normal for private images: each client brings its own credentials.
        CheckFaultKind::Denied => Finding::note("upstream", subject, format!("{found}; callers with credentials of their own get it")),
        CheckFaultKind::NotFound => failed.fix("check the spelling of the image"),
        CheckFaultKind::Unreachable => unreachable(failed),
        CheckFaultKind::Misconfigured => misconfigured(failed),
    }
}

fn registry_finding(check: &RegistryCheck) -> Finding {
    let registry = &check.registry;
    let found = match check
        .fault
        .as_ref()
        .map(|fault| (fault.kind, &fault.message))
    {
        None | Some((CheckFaultKind::NotFound, _)) => "answers",
        Some((CheckFaultKind::Denied, _)) if !check.used_credentials => {
            "answers, and asks for credentials"
        }
        Some((CheckFaultKind::Denied, why)) => {
            return Finding::warning(
                "upstream",
                subject(registry),
                format!("answers, and refuses: {why}"),
            )
            .fix("name an image that the credentials may read with --image, to be sure");
        }
        Some((CheckFaultKind::Unreachable, why)) => return unreachable(unusable(registry, why)),
        Some((CheckFaultKind::Misconfigured, why)) => {
            return misconfigured(unusable(registry, why));
        }
    };
    // Any HTTP server answers 404 for the probe, so check `/v2/` too.
    let status = check
        .ping_status
        .and_then(|status| StatusCode::from_u16(status).ok());
    let wrong = status.and_then(|status| ping_finding(registry, status));
    wrong.unwrap_or_else(|| Finding::ok("upstream", subject(registry), found))
}

/// A built-in registry with its default URL and no credentials may be unused, so a problem with it
/// is only a warning.
fn unusable(registry: &RegistryDescription, found: &str) -> Finding {
    if KNOWN.contains(&(registry.name.as_str(), registry.url.as_str())) && !registry.has_credentials
    {
        Finding::warning("upstream", subject(registry), found)
    } else {
        Finding::failure("upstream", subject(registry), found)
    }
}

/// Checks the status of `/v2/`, which the specification requires to be 200 or 401.
fn ping_finding(registry: &RegistryDescription, status: StatusCode) -> Option<Finding> {
    let found = format!("answers {status} at /v2/, but a registry returns 200 or 401");
    let finding = match status {
        StatusCode::OK | StatusCode::UNAUTHORIZED => return None,
        // Some registries forbid anonymous requests, or serve only image paths.
        StatusCode::FORBIDDEN => Finding::warning("upstream", subject(registry), found),
        _ => unusable(registry, &found),
    };
    Some(finding.fix(
        "check its url: no registry may be there. Some serve images and nothing at /v2/: name one that \
         it has with --image, and that is asked for instead",
    ))
}

/// The registry responds, but not as its settings imply.
fn misconfigured(finding: Finding) -> Finding {
    finding.fix("correct its [[upstream]]")
}

fn unreachable(finding: Finding) -> Finding {
    finding.fix(UNREACHABLE)
}

const UNREACHABLE: &str = "check its url, DNS, the firewall, the mirror's HTTPS_PROXY and NO_PROXY, ca_file if it has a \
     certificate of its own, and client_cert_file if it asks for one";

fn rate_limit(registry: &str, left: u64) -> Finding {
    let found = format!("{left} requests left");
    match left {
        0 => Finding::failure("rate-limit", registry, found).fix(RATE_LIMIT_FIX),
        1..LOW_RATE_LIMIT => Finding::warning("rate-limit", registry, found).fix(RATE_LIMIT_FIX),
        _ => Finding::ok("rate-limit", registry, found),
    }
}

const RATE_LIMIT_FIX: &str = "give the [[upstream]] credentials of an account with a higher limit, or wait; \
     mirrors keep serving cached content";

fn skewed(skew: Duration) -> Finding {
    let found = format!(
        "within {} s of a registry's",
        skew.as_secs().saturating_add(1)
    );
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
    use darner_mirror_upstream::Upstreams;
    use darner_service::metrics::MetricsRegistry;
    use darner_service::shutdown::ProcessShutdown;
    use darner_service_settings::UpstreamSettings;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_rate_limit_and_the_clock_are_those_that_the_registry_names() {
        for (left, level) in [(7, Level::Warning), (0, Level::Failure), (90, Level::Ok)] {
            let findings = findings_for_response(format!(
                "HTTP/1.1 404 Not Found\r\nRateLimit-Remaining: {left};w=60\r\nContent-Length: 0\r\n\
                 Date: Mon, 01 Jan 2001 00:00:00 GMT\r\nConnection: close\r\n\r\n"
            )).await;
            let found: Vec<_> = findings.iter().map(|it| (it.check, it.level)).collect();
            assert_eq!(
                found[2..],
                [("rate-limit", level), ("clock", Level::Failure)]
            );
            assert!(
                findings[1].found.contains("is not configured"),
                "{findings:?}"
            );
        }
    }

    #[test]
    fn a_ping_status_other_than_200_or_401_is_reported() {
        let level = |(name, url): (&str, &str), status| {
            let registry = RegistryDescription {
                name: name.to_owned(),
                url: url.to_owned(),
                ..RegistryDescription::default()
            };
            ping_finding(&registry, status).map(|finding| finding.level)
        };
        let own = ("reg.example", "http://reg.example:5000");
        assert_eq!(level(own, StatusCode::OK), None);
        assert_eq!(level(own, StatusCode::UNAUTHORIZED), None);
        assert_eq!(level(own, StatusCode::FORBIDDEN), Some(Level::Warning));
        assert_eq!(level(own, StatusCode::NOT_FOUND), Some(Level::Failure));
        assert_eq!(level(KNOWN[0], StatusCode::NOT_FOUND), Some(Level::Warning));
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

    /// The findings for an image of a registry that gives this response to every request, and one
    /// of an unknown registry.
    async fn findings_for_response(response: String) -> Vec<Finding> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let shutdown = ProcessShutdown::default();
        shutdown.spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.read(&mut [0; 4096]).await;
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        let given = UpstreamSettings::new("r.example".parse().unwrap(), url, 1);
        let settings = std::slice::from_ref(&given);
        let upstreams = Upstreams::new(settings, &MetricsRegistry::default(), &shutdown).unwrap();
        let images = ["r.example/a:v1", "other.example/a:v1"].map(|image| image.parse().unwrap());
        let checker = RegistryChecker::Local(upstreams.into());
        run_checks(&checker, &images).await.findings
    }

    #[tokio::test]
    async fn an_html_page_is_not_accepted_as_a_manifest() {
        let manifest = "application/vnd.oci.image.manifest.v1+json";
        for (media_type, body, level) in [
            ("text/html", "<html></html>", Level::Failure),
            (manifest, r#"{"layers":[]}"#, Level::Ok),
        ] {
            let length = body.len();
            let finding = findings_for_response(format!(
                "HTTP/1.1 200 OK\r\nContent-Type: {media_type}\r\nContent-Length: {length}\r\n\
                 Connection: close\r\n\r\n{body}"
            ));
            let finding = finding.await.remove(0);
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
