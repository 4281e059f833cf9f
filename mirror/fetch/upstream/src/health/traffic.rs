//! Decides whether this node's other requests contradict a probe that has failed. Pure.
//!
//! A client can fill a gateway's limit, so that the gateway rejects the probe. But the client's own
//! requests must pass the gateway for that, and this node sees their responses.
//!
//! | the probe fails at | that proves no outage while |
//! |---|---|
//! | `/v2/` | the registry's host serves or refuses any request |
//! | a token | tokens, manifests or blobs are served |
//! | a manifest | manifests or blobs are served |
//! | `/v2/` or a token, with silence | responses come later than a probe waits, but within 25 seconds |
//! | any step, with a server error | requests of one [class](RequestClass) partly pass and partly get 503, as at a full limit |

use std::collections::HashMap;
use std::time::Duration;

use darner_proto::timeouts::{HELD_NAME, SLOW_REGISTRY};
use http::StatusCode;
use tokio::time::Instant;

use super::verdict::DownCause;

/// A response counts this long. A limit of one request per second lets the next one pass within
/// that time.
const COUNTS_FOR: Duration = Duration::from_millis(1500);

/// A registry that fails in parts treats all requests of a class alike, except that it still
/// refuses wrong credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum RequestClass {
    Token,
    WithoutCredential,
    WithCredential,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum TrafficEvent {
    /// The registry's host has served or refused a request, but not with 404.
    HostAnswered,
    HostSent404,
    /// A request was served or refused later than a probe waits, and still in time for a client.
    AnsweredLate,
    TokenServed,
    /// The final response for a manifest or a blob, after all redirects.
    ContentServed,
    ContentRefused,
    Passed(RequestClass),
    Got503(RequestClass),
}

/// When each event has last happened.
#[derive(Debug, Default)]
pub(crate) struct RecentTraffic(HashMap<TrafficEvent, Instant>);

#[derive(Debug, Clone, Copy)]
pub(super) struct ProbeFailure {
    pub(super) cause: DownCause,
    pub(super) is_at_entry: bool,
    /// The probe before has just found an outage. If only manifests fail, its pulls bring both
    /// refusals and 503.
    pub(super) continues_outage: bool,
    /// The registry's host is still sending a response, which may hold one of a gateway's
    /// connections.
    pub(super) has_open_body: bool,
}

impl RecentTraffic {
    pub(crate) fn record(&mut self, event: TrafficEvent, now: Instant) {
        self.0.insert(event, now);
    }

    pub(crate) fn last(&self, event: TrafficEvent) -> Option<Instant> {
        self.0.get(&event).copied()
    }

    /// Records a response of the registry's own host or of a token service.
    pub(crate) fn record_response(
        &mut self,
        class: RequestClass,
        is_of_registry: bool,
        status: StatusCode,
        (sent_at, now): (Instant, Instant),
    ) {
        match status.as_u16() {
            503 => return self.record(TrafficEvent::Got503(class), now),
            408 | 429 | 500.. => return,
            404 if is_of_registry => self.record(TrafficEvent::HostSent404, now),
            _ if is_of_registry => self.record(TrafficEvent::HostAnswered, now),
            _ => {}
        }
        self.record(TrafficEvent::Passed(class), now);
        if (SLOW_REGISTRY..HELD_NAME).contains(&(now - sent_at)) {
            self.record(TrafficEvent::AnsweredLate, now);
        }
    }

    /// Until when the failure proves nothing; `None` if it stands.
    pub(super) fn contradicts(&self, failure: ProbeFailure, now: Instant) -> Option<Instant> {
        use DownCause::{EmptyChallenge, ManifestsFail, ManifestsSilent, NoRoute, ServerError};
        use RequestClass::{Token, WithCredential, WithoutCredential};
        use TrafficEvent::*;
        let events: &[_] = match failure.cause {
            NoRoute => &[HostAnswered],
            _ if failure.is_at_entry => &[HostAnswered, HostSent404],
            ManifestsFail | ManifestsSilent | EmptyChallenge { .. } => &[ContentServed],
            _ => &[ContentServed, TokenServed],
        };
        let mut times = Vec::from_iter(events.iter().map(|it| self.last(*it)));
        if matches!(failure.cause, ServerError | ManifestsFail) {
            times.push(failure.has_open_body.then_some(now));
            if !failure.continues_outage {
                let mixed_at = |class| self.last(Passed(class)).min(self.last(Got503(class)));
                times.extend([Token, WithoutCredential, WithCredential].map(mixed_at));
            }
        }
        let late_at = self
            .last(AnsweredLate)
            .filter(|_| failure.cause == DownCause::Silence);
        let until = times.into_iter().max()?.map(|at| at + COUNTS_FOR);
        let until = until.max(late_at.map(|at| at + HELD_NAME))?;
        (now < until).then_some(until)
    }
}

#[cfg(test)]
mod tests {
    use DownCause::*;

    use super::*;

    fn failure(cause: DownCause, is_at_entry: bool) -> ProbeFailure {
        ProbeFailure {
            cause,
            is_at_entry,
            continues_outage: false,
            has_open_body: false,
        }
    }

    /// A word is a class and a status. `auth` is a token service on another host.
    fn traffic(words: &str, now: Instant) -> RecentTraffic {
        let mut traffic = RecentTraffic::default();
        for word in words.split(' ') {
            let (class, status) = word.split_once(':').unwrap();
            let status: StatusCode = status.parse().unwrap();
            let (class_of_word, served) = match class {
                "token" | "auth" => (RequestClass::Token, TrafficEvent::TokenServed),
                "bare" => (RequestClass::WithoutCredential, TrafficEvent::ContentServed),
                _ => (RequestClass::WithCredential, TrafficEvent::ContentServed),
            };
            traffic.record_response(class_of_word, class != "auth", status, (now, now));
            if status.is_success() {
                traffic.record(served, now);
            }
        }
        traffic
    }

    #[test]
    fn a_registry_that_responds_within_25_seconds_is_not_silent() {
        let sent_at = Instant::now();
        for (seconds, is_contradicted) in [(1, false), (7, true), (24, true), (30, false)] {
            let (mut traffic, at) = (
                RecentTraffic::default(),
                sent_at + Duration::from_secs(seconds),
            );
            traffic.record_response(
                RequestClass::WithoutCredential,
                true,
                StatusCode::UNAUTHORIZED,
                (sent_at, at),
            );
            let until = traffic.contradicts(failure(Silence, true), at + 2 * SLOW_REGISTRY);
            assert_eq!(until.is_some(), is_contradicted, "{seconds} s");
        }
    }

    #[test]
    fn a_failure_is_contradicted_only_by_its_own_step_or_a_later_one() {
        let failures = [
            failure(NoRoute, true),
            failure(ServerError, true),
            failure(ServerError, false),
            failure(ManifestsFail, false),
        ];
        let now = Instant::now();
        for (words, expected) in [
            ("login:200", [true, true, true, true]),
            ("token:200", [true, true, true, false]),
            ("auth:200", [false, false, true, false]),
            ("bare:401 login:400", [true, true, false, false]),
            ("bare:404", [false, true, false, false]),
            ("bare:503 login:502 token:429", [false; 4]),
            // Real failures of one part.
            ("bare:401 token:503", [true, true, false, false]),
            ("bare:401 auth:200 login:503", [true, true, true, false]),
            ("login:401 login:502", [true, true, false, false]),
            // A full limit.
            ("bare:401 bare:503", [true; 4]),
            ("login:401 login:503", [true; 4]),
            ("auth:401 auth:503", [false, true, true, true]),
        ] {
            let traffic = traffic(words, now);
            let at = |time| failures.map(|it| traffic.contradicts(it, time).is_some());
            assert_eq!(at(now), expected, "{words}");
            assert_eq!(at(now + COUNTS_FOR), [false; 4], "{words}");
        }
    }

    #[test]
    fn refusals_do_not_end_an_outage_of_manifests_but_content_does() {
        let now = Instant::now();
        let failure = ProbeFailure {
            continues_outage: true,
            ..failure(ManifestsFail, false)
        };
        let contradicts = |words| traffic(words, now).contradicts(failure, now).is_some();
        assert!(!contradicts("login:401 login:503"));
        assert!(contradicts("login:200"));
    }

    #[test]
    fn a_stalled_download_does_not_hide_dropped_packets() {
        let contradicts = |cause| {
            let failure = ProbeFailure {
                has_open_body: true,
                ..failure(cause, true)
            };
            RecentTraffic::default().contradicts(failure, Instant::now())
        };
        assert!(contradicts(ServerError).is_some());
        assert!(contradicts(NoConnection).is_none());
    }
}
