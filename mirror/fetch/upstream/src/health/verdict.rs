//! What the responses to a probe say about a registry, and what each verdict allows. Pure.
//!
//! The first row that fits decides:
//!
//! | the probe meets | verdict |
//! |---|---|
//! | with `public_registry`, 401 or 403 for all manifests, two of them public | refusing everyone |
//! | at `/v2/` or the token: no connection, silence, 5xx, or an expired certificate from a trusted CA; 404 for `/v2/` | down |
//! | 403 for `/v2/` | refusing this node |
//! | 429, a proxy's own failure, another TLS error, or a web page for a manifest | failing |
//! | a manifest that is served | healthy |
//! | no connection, silence or 5xx for the token of each manifest | down, as at the token |
//! | 5xx or silence for a manifest | down |
//! | for a manifest, 401 with a challenge | healthy |
//! | for a manifest, 401 with an empty challenge, as from Harbor without its database | down |
//! | anything else | healthy |
//!
//! "Down" becomes "failing" if this node's [other requests](super::traffic) contradict it.

use std::collections::HashSet;
use std::fmt;

use darner_proto_reports::outage::knowledge::KnownManifest;
use http::StatusCode;

use crate::error::is_failure;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistryHealth {
    Healthy,
    Down(DownCause),
    RefusingEveryone,
    RefusingNode,
    /// The registry may well work for the runtime, or for other accounts.
    Failing(FailingCause),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DownCause {
    /// The name look-up, TCP or TLS has failed or timed out, or the host has ended the connection.
    NoConnection,
    /// There is a connection, and no response.
    Silence,
    ServerError,
    ExpiredCertificate,
    /// A gateway responds with 404 even for `/v2/`.
    NoRoute,
    ManifestsFail,
    ManifestsSilent,
    /// In one project, that may also be a deletion.
    EmptyChallenge {
        is_in_one_project: bool,
    },
    /// By `assume_down`.
    Assumed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailingCause {
    RateLimit,
    Certificate,
    /// A proxy, a TLS handshake, or this node's own rules for addresses.
    Connection,
    /// A maintenance page with status 200 stands in for manifests.
    WebPage,
    /// The probe fails while other requests of this node get through.
    Intermittent,
}

/// Which clients get the private images of `open_in_outage`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrivateOpening {
    Closed,
    /// The registry still checks logins, and a malformed one may fail too. So the request for the
    /// content itself must have failed.
    AfterFailedContent,
    AfterAnyFailure,
}

/// What one request of a probe has met.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeResponse {
    /// Without a challenge.
    Status(StatusCode),
    /// 401 or 403 with a challenge, or from a token service.
    Challenge,
    EmptyChallenge,
    Down(DownCause),
    /// The token for a manifest has failed.
    TokenDown(DownCause),
    Failing(FailingCause),
}

#[derive(Debug)]
pub(super) struct ProbeFindings {
    pub(super) is_public_registry: bool,
    pub(super) entry: ProbeResponse,
    pub(super) token: Option<ProbeResponse>,
    pub(super) manifests: Vec<(KnownManifest, ProbeResponse)>,
}

impl RegistryHealth {
    pub fn is_down(self) -> bool {
        matches!(self, Self::Down(_))
    }

    /// Whether requests wait in vain.
    pub fn is_silent(self) -> bool {
        matches!(
            self,
            Self::Down(DownCause::Silence | DownCause::ManifestsSilent)
        )
    }

    /// Whether held public content is served for only a day, since the registry may have withdrawn
    /// it on purpose.
    pub fn limits_stale_content(self) -> bool {
        matches!(
            self,
            Self::RefusingEveryone
                | Self::Failing(FailingCause::Certificate)
                | Self::Down(DownCause::EmptyChallenge {
                    is_in_one_project: true
                })
        )
    }

    pub fn opens_private(self) -> PrivateOpening {
        match self {
            Self::Down(DownCause::EmptyChallenge {
                is_in_one_project: true,
            }) => PrivateOpening::Closed,
            Self::Down(
                DownCause::ManifestsFail
                | DownCause::ManifestsSilent
                | DownCause::EmptyChallenge { .. },
            ) => PrivateOpening::AfterFailedContent,
            Self::Down(_) => PrivateOpening::AfterAnyFailure,
            Self::Healthy | Self::RefusingEveryone | Self::RefusingNode | Self::Failing(_) => {
                PrivateOpening::Closed
            }
        }
    }
}

/// Completes "the registry ...".
impl fmt::Display for RegistryHealth {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Healthy => "is healthy",
            Self::Down(DownCause::NoConnection) => "accepts no connection",
            Self::Down(DownCause::Silence) => "does not respond",
            Self::Down(DownCause::ServerError) => "responds with server errors",
            Self::Down(DownCause::ExpiredCertificate) => "has an expired certificate",
            Self::Down(DownCause::NoRoute) => "responds with 404 even for /v2/",
            Self::Down(DownCause::ManifestsFail) => "responds with server errors for its images",
            Self::Down(DownCause::ManifestsSilent) => "does not respond for its images",
            Self::Down(DownCause::EmptyChallenge { .. }) => {
                "responds with an empty challenge, as Harbor does without its database"
            }
            Self::Down(DownCause::Assumed) => "is in assume_down",
            Self::RefusingEveryone => "refuses its public images to everyone",
            Self::RefusingNode => "refuses this node's address with 403",
            Self::Failing(FailingCause::RateLimit) => "limits the rate of requests",
            Self::Failing(FailingCause::WebPage) => "shows a web page in place of its images",
            Self::Failing(FailingCause::Intermittent) => "fails some requests and answers others",
            Self::Failing(FailingCause::Certificate) => {
                "has a certificate that this node does not trust"
            }
            Self::Failing(FailingCause::Connection) => {
                "cannot be reached through this node's proxy or TLS settings"
            }
        })
    }
}

impl ProbeResponse {
    pub(super) fn is_served(self) -> bool {
        matches!(self, Self::Status(status) if status.is_success())
    }

    fn is_refusal(self) -> bool {
        matches!(
            self,
            Self::Challenge
                | Self::EmptyChallenge
                | Self::Status(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
        )
    }

    pub(super) fn down(self) -> Option<DownCause> {
        match self {
            Self::Down(cause) | Self::TokenDown(cause) => Some(cause),
            Self::Status(status) if is_failure(status) => Some(DownCause::ServerError),
            _ => None,
        }
    }

    fn failing(self) -> Option<FailingCause> {
        match self {
            Self::Failing(cause) => Some(cause),
            Self::Status(StatusCode::TOO_MANY_REQUESTS) => Some(FailingCause::RateLimit),
            _ => None,
        }
    }

    /// The verdict on `/v2/` or the token; `None` if the step is passed.
    fn verdict(self) -> Option<RegistryHealth> {
        let failing = || self.failing().map(RegistryHealth::Failing);
        self.down().map(RegistryHealth::Down).or_else(failing)
    }
}

/// The verdict on `/v2/` alone; `None` if the step is passed.
pub(super) fn of_entry(response: ProbeResponse) -> Option<RegistryHealth> {
    match response {
        ProbeResponse::Status(StatusCode::NOT_FOUND) => {
            Some(RegistryHealth::Down(DownCause::NoRoute))
        }
        ProbeResponse::Status(StatusCode::FORBIDDEN) => Some(RegistryHealth::RefusingNode),
        other => other.verdict(),
    }
}

impl ProbeFindings {
    pub(super) fn needs_manifests(&self) -> bool {
        match self.before_manifests() {
            None => true,
            Some(health) => health == RegistryHealth::RefusingNode && self.is_public_registry,
        }
    }

    pub(super) fn verdict(&self) -> RegistryHealth {
        let responses = || self.manifests.iter().map(|(_, response)| *response);
        let public = self.manifests.iter().filter(|(it, _)| it.is_public);
        if self.is_public_registry
            && public.count() >= 2
            && responses().all(ProbeResponse::is_refusal)
        {
            return RegistryHealth::RefusingEveryone;
        }
        let failing = || {
            responses()
                .find_map(ProbeResponse::failing)
                .map(RegistryHealth::Failing)
        };
        if let Some(health) = self.before_manifests().or_else(failing) {
            return health;
        }
        let empty = self
            .manifests
            .iter()
            .filter(|it| it.1 == ProbeResponse::EmptyChallenge);
        let projects = empty.map(|it| it.0.project()).collect::<HashSet<_>>().len();
        RegistryHealth::Down(match responses().find_map(ProbeResponse::down) {
            _ if responses().any(ProbeResponse::is_served) => return RegistryHealth::Healthy,
            // A client may own a project whose tokens fail, so one such token shows no more than a
            // failing manifest.
            Some(cause) if responses().all(|it| matches!(it, ProbeResponse::TokenDown(_))) => cause,
            Some(DownCause::Silence) => DownCause::ManifestsSilent,
            Some(_) => DownCause::ManifestsFail,
            None if projects == 0 || responses().any(|it| it == ProbeResponse::Challenge) => {
                return RegistryHealth::Healthy;
            }
            None => DownCause::EmptyChallenge {
                is_in_one_project: projects == 1,
            },
        })
    }

    fn before_manifests(&self) -> Option<RegistryHealth> {
        of_entry(self.entry).or_else(|| self.token?.verdict())
    }
}

#[cfg(test)]
mod tests {
    use PrivateOpening::{AfterAnyFailure, AfterFailedContent, Closed};

    use super::*;

    /// The words stand for `/v2/`, the token, and manifests of different projects.
    fn verdict(is_public_registry: bool, words: &str) -> RegistryHealth {
        let mut responses = words.split(' ').map(|word| match word {
            "login" => ProbeResponse::Challenge,
            "empty" => ProbeResponse::EmptyChallenge,
            "silent" => ProbeResponse::Down(DownCause::Silence),
            "token-500" => ProbeResponse::TokenDown(DownCause::ServerError),
            "refused" => ProbeResponse::Down(DownCause::NoConnection),
            "expired" => ProbeResponse::Down(DownCause::ExpiredCertificate),
            "untrusted" => ProbeResponse::Failing(FailingCause::Certificate),
            "proxy" => ProbeResponse::Failing(FailingCause::Connection),
            status => ProbeResponse::Status(status.parse().unwrap()),
        });
        let known = (0..).map(|number| KnownManifest {
            repository: format!("project-{number}/app").parse().unwrap(),
            reference: "v1".parse().unwrap(),
            is_public: true,
        });
        let findings = ProbeFindings {
            is_public_registry,
            entry: responses.next().unwrap(),
            token: responses.next(),
            manifests: responses
                .zip(known)
                .map(|(response, known)| (known, response))
                .collect(),
        };
        findings.verdict()
    }

    /// For public images and the forecast: whether holders' tags count, and whether the cover ends
    /// after a day.
    #[test]
    fn each_failure_has_one_verdict_for_public_and_private_images() {
        let (down, one_day, other) = ((true, false), (false, true), (false, false));
        for (words, is_healthy, public, private) in [
            ("refused", false, down, AfterAnyFailure),
            ("silent", false, down, AfterAnyFailure),
            ("502", false, down, AfterAnyFailure),
            ("404", false, down, AfterAnyFailure),
            ("expired", false, down, AfterAnyFailure),
            ("login 503", false, down, AfterAnyFailure),
            ("login silent", false, down, AfterAnyFailure),
            (
                "login login token-500 token-500",
                false,
                down,
                AfterAnyFailure,
            ),
            (
                "login login token-500 login",
                false,
                down,
                AfterFailedContent,
            ),
            ("login login token-500 200", true, other, Closed),
            ("403", false, other, Closed),
            ("429", false, other, Closed),
            ("login 429", false, other, Closed),
            ("login 200 500 429", false, other, Closed),
            ("proxy", false, other, Closed),
            ("untrusted", false, one_day, Closed),
            ("login login 500 200 empty", true, other, Closed),
            ("login login 502 login", false, down, AfterFailedContent),
            ("login 200 silent", false, down, AfterFailedContent),
            ("login login empty empty login", true, other, Closed),
            ("login login empty 404", false, (true, true), Closed),
            ("login login empty empty", false, down, AfterFailedContent),
            ("login 200 login login", true, other, Closed),
            ("login 404 404 412 501", true, other, Closed),
            ("200", true, other, Closed),
        ] {
            let health = verdict(false, words);
            assert_eq!(health == RegistryHealth::Healthy, is_healthy, "{words}");
            assert_eq!(
                (health.is_down(), health.limits_stale_content()),
                public,
                "{words}"
            );
            assert_eq!(health.opens_private(), private, "{words}");
        }
    }

    #[test]
    fn only_two_refused_repositories_show_that_a_public_registry_refuses_everyone() {
        for (words, health) in [
            ("login login login 403", RegistryHealth::RefusingEveryone),
            ("403 403 403 403", RegistryHealth::RefusingEveryone),
            ("403 403 403", RegistryHealth::RefusingNode),
            ("login 200 login", RegistryHealth::Healthy),
            ("login 200 login login 404", RegistryHealth::Healthy),
        ] {
            assert_eq!(verdict(true, words), health, "{words}");
        }
        assert!(RegistryHealth::RefusingEveryone.limits_stale_content());
    }
}
