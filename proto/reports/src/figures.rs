//! A node's counters and gauges for the manager. Each keep-alive carries all of them
//! (`manager.proto`).
//!
//! Counters start at 0 with the node's process: to sum them over time, compare [`Figures::run`].

use std::cmp::Reverse;

use darner_proto::invalid::Invalid;
use darner_proto::pattern::RegistryPattern;
use darner_proto::wire;
use prost::Message as _;

pub mod failed_reads;

/// Registries that always fit a keep-alive beside the reports, given [`MAX_REGISTRY`].
pub const MIN_UPSTREAMS: usize = 16;
/// Registries in one keep-alive, if their names together are within [`MAX_NAMES_BYTES`].
pub const MAX_UPSTREAMS: usize = 28;
const MAX_NAMES_BYTES: usize = 800;
/// Registries with longer names are left out.
pub const MAX_REGISTRY: usize = 128;
/// Longer versions are cut.
const MAX_VERSION: usize = 64;
/// Longer error messages are cut.
const MAX_MESSAGE: usize = 256;
/// Error messages are sent while the figures stay within this many bytes. Managers refuse
/// keep-alives above 8 KiB, and reports and shortcomings can take 6,000 bytes.
const MAX_ENCODED_BYTES: usize = 2000;
/// The names of open repositories take at most this many of those bytes.
const MAX_OPEN_BYTES: usize = 1000;
/// The end of the year 9999 as Unix time in seconds; later times cannot be printed.
const MAX_TIME: u64 = 253_402_300_799;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Figures {
    pub served: BytesBySource,
    pub requests: u64,
    /// Client requests that failed.
    pub errors: u64,
    /// Bytes of pieces sent to peers.
    pub uploaded_bytes: u64,
    pub running: u64,
    /// Bytes of the store in use.
    pub held_bytes: u64,
    /// Bytes that are read from files of the container runtime instead.
    pub shared_bytes: u64,
    pub capacity_bytes: u64,
    /// The registries that were contacted. The last ones may not fit into a keep-alive.
    pub upstreams: Vec<UpstreamFigures>,
    pub version: String,
    /// A number that is different for each process of the node.
    pub run: u64,
    /// What the node's settings open to all its clients, as `registry/pattern`.
    pub open_repositories: Vec<String>,
    /// How many more there are, which did not fit.
    pub open_unlisted: u32,
}

/// Bytes sent to clients, by where the first byte of each response came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BytesBySource {
    pub store: u64,
    pub peer: u64,
    pub seed: u64,
    pub upstream: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpstreamFigures {
    /// A host, or a pattern for those of its hosts that are not counted by themselves.
    pub registry: RegistryPattern,
    pub requests: u64,
    /// Those of the requests that got no response, or a server error. A read retries them.
    pub failed_requests: u64,
    pub bytes: u64,
    /// Reads that failed.
    pub errors: u64,
    /// Those of the errors since the last success that have not expired.
    pub errors_in_a_row: u64,
    /// Responses that show that the registry works.
    pub successes: u64,
    /// The registry's rate limit, if it sends one.
    pub limit: Option<u64>,
    /// Requests left of that limit.
    pub remaining: Option<u64>,
    /// Unix time in seconds at which a `Retry-After` ends, or 0.
    pub quiet_until: u64,
    /// Unix time in seconds at which the rate limit resets.
    pub resets_at: Option<u64>,
    /// The length of the rate limit's window.
    pub window_seconds: Option<u64>,
    pub last_error: Option<FailedRead>,
}

/// A read from a registry that failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedRead {
    /// Without URLs, repositories and credentials: every user of the console can read it.
    pub message: String,
    /// Unix time in ms.
    pub at_ms: u64,
}

impl UpstreamFigures {
    /// The figures of a registry before its first request.
    pub fn new(registry: RegistryPattern) -> Self {
        Self {
            registry,
            requests: 0,
            failed_requests: 0,
            bytes: 0,
            errors: 0,
            errors_in_a_row: 0,
            successes: 0,
            limit: None,
            remaining: None,
            quiet_until: 0,
            resets_at: None,
            window_seconds: None,
            last_error: None,
        }
    }
}

impl BytesBySource {
    pub fn total(&self) -> u64 {
        let parts = [self.store, self.peer, self.seed, self.upstream];
        parts.into_iter().fold(0, u64::saturating_add)
    }
}

impl From<&Figures> for wire::Figures {
    fn from(figures: &Figures) -> Self {
        let (mut count, mut names_bytes) = (0, 0);
        let upstreams = figures.upstreams.iter();
        let upstreams = upstreams
            .filter(|one| one.registry.as_str().len() <= MAX_REGISTRY)
            .take(MAX_UPSTREAMS)
            .take_while(|one| {
                count += 1;
                names_bytes += one.registry.as_str().len();
                count <= MIN_UPSTREAMS || names_bytes <= MAX_NAMES_BYTES
            })
            .map(|upstream| wire::UpstreamFigures {
                registry: upstream.registry.to_string(),
                requests: upstream.requests,
                bytes: upstream.bytes,
                errors: upstream.errors,
                limit: upstream.limit,
                remaining: upstream.remaining,
                quiet_until: upstream.quiet_until,
                resets_at: upstream.resets_at,
                window_seconds: upstream.window_seconds,
                failed_requests: upstream.failed_requests,
                successes: Some(upstream.successes),
                errors_in_a_row: upstream.errors_in_a_row,
                last_error: upstream.last_error.as_ref().map(|error| wire::FailedRead {
                    message: truncated(&error.message, MAX_MESSAGE),
                    at_ms: error.at_ms,
                }),
            });
        let mut encoded = Self {
            store_bytes: figures.served.store,
            peer_bytes: figures.served.peer,
            seed_bytes: figures.served.seed,
            upstream_bytes: figures.served.upstream,
            requests: figures.requests,
            errors: figures.errors,
            uploaded_bytes: figures.uploaded_bytes,
            running: figures.running,
            held_bytes: figures.held_bytes,
            shared_bytes: figures.shared_bytes,
            capacity_bytes: figures.capacity_bytes,
            upstreams: upstreams.collect(),
            version: truncated(&figures.version, MAX_VERSION),
            run: figures.run,
            open_repositories: Vec::new(),
            open_unlisted: 0,
        };
        let counters = without_errors(&encoded).encoded_len();
        let room = MAX_ENCODED_BYTES.saturating_sub(counters);
        (encoded.open_repositories, encoded.open_unlisted) =
            listed_within(&figures.open_repositories, figures.open_unlisted, room);
        drop_oldest_errors(&mut encoded);
        encoded
    }
}

fn without_errors(figures: &wire::Figures) -> wire::Figures {
    let mut figures = figures.clone();
    for upstream in &mut figures.upstreams {
        upstream.last_error = None;
    }
    figures
}

/// The first names that fit into `room` bytes, and `unlisted` plus the number of the others.
fn listed_within(names: &[String], unlisted: u32, room: usize) -> (Vec<String>, u32) {
    /// A field's number and length, or the count of the others.
    const OVERHEAD: usize = 8;
    let mut left = room.min(MAX_OPEN_BYTES).saturating_sub(OVERHEAD);
    let listed = names.iter().map_while(|name| {
        left = left.checked_sub(name.len() + OVERHEAD)?;
        Some(name.replace(char::is_control, " "))
    });
    let listed: Vec<_> = listed.collect();
    let others = u32::try_from(names.len() - listed.len()).unwrap_or(u32::MAX);
    (listed, unlisted.saturating_add(others))
}

/// Drops error messages until the figures fit their [`MAX_ENCODED_BYTES`]. The manager keeps those
/// that it has received.
fn drop_oldest_errors(figures: &mut wire::Figures) {
    while figures.encoded_len() > MAX_ENCODED_BYTES {
        let errors = figures.upstreams.iter_mut().map(|one| &mut one.last_error);
        let oldest = errors.max_by_key(|error| error.as_ref().map(|error| Reverse(error.at_ms)));
        if oldest.and_then(Option::take).is_none() {
            return;
        }
    }
}

impl TryFrom<wire::Figures> for Figures {
    type Error = Invalid;

    fn try_from(figures: wire::Figures) -> Result<Self, Invalid> {
        let (open_repositories, open_unlisted) = listed_within(
            &figures.open_repositories,
            figures.open_unlisted,
            MAX_OPEN_BYTES,
        );
        let upstreams = figures.upstreams.into_iter().take(MAX_UPSTREAMS);
        let upstreams = upstreams.map(|upstream| {
            Ok(UpstreamFigures {
                registry: upstream.registry.parse()?,
                requests: upstream.requests,
                bytes: upstream.bytes,
                errors: upstream.errors,
                limit: upstream.limit,
                remaining: upstream.remaining,
                quiet_until: upstream.quiet_until.min(MAX_TIME),
                resets_at: upstream.resets_at.map(|at| at.min(MAX_TIME)),
                window_seconds: upstream.window_seconds,
                failed_requests: upstream.failed_requests,
                successes: upstream.successes.unwrap_or(0),
                errors_in_a_row: upstream.errors_in_a_row,
                last_error: upstream.last_error.map(|error| FailedRead {
                    // The command line prints it to a terminal.
                    message: truncated(&error.message, MAX_MESSAGE).replace(char::is_control, " "),
                    at_ms: error.at_ms.min(MAX_TIME * 1000),
                }),
            })
        });
        Ok(Self {
            served: BytesBySource {
                store: figures.store_bytes,
                peer: figures.peer_bytes,
                seed: figures.seed_bytes,
                upstream: figures.upstream_bytes,
            },
            requests: figures.requests,
            errors: figures.errors,
            uploaded_bytes: figures.uploaded_bytes,
            running: figures.running,
            held_bytes: figures.held_bytes,
            shared_bytes: figures.shared_bytes,
            capacity_bytes: figures.capacity_bytes,
            upstreams: upstreams.collect::<Result<_, Invalid>>()?,
            version: truncated(&figures.version, MAX_VERSION),
            run: figures.run,
            open_repositories,
            open_unlisted,
        })
    }
}

fn truncated(text: &str, bytes: usize) -> String {
    text[..text.floor_char_boundary(bytes)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_survive_the_wire() {
        let figures = Figures {
            served: BytesBySource {
                store: 1,
                peer: 2,
                seed: 3,
                upstream: u64::MAX,
            },
            requests: 5,
            errors: 6,
            uploaded_bytes: 7,
            running: 8,
            held_bytes: 9,
            shared_bytes: 15,
            open_repositories: vec!["r.test/team/*".to_owned()],
            open_unlisted: 19,
            capacity_bytes: 10,
            upstreams: vec![UpstreamFigures {
                registry: "docker.io".parse().unwrap(),
                requests: 11,
                bytes: 12,
                errors: 13,
                errors_in_a_row: 2,
                successes: 1,
                limit: Some(100),
                remaining: None,
                quiet_until: 14,
                resets_at: Some(16),
                window_seconds: Some(17),
                failed_requests: 18,
                last_error: Some(FailedRead {
                    message: "it rains".to_owned(),
                    at_ms: 19,
                }),
            }],
            version: "0.1.0".to_owned(),
            run: 15,
        };
        let decoded = Figures::try_from(wire::Figures::from(&figures)).unwrap();
        assert_eq!(decoded, figures);
        assert_eq!(decoded.served.total(), u64::MAX);
    }

    #[test]
    fn the_latest_errors_are_sent_if_not_all_fit() {
        let upstreams = (0..16).map(|at_ms| UpstreamFigures {
            last_error: Some(FailedRead {
                message: "x".repeat(1000),
                at_ms,
            }),
            ..UpstreamFigures::new(format!("r{at_ms}.test").parse().unwrap())
        });
        let encoded = wire::Figures::from(&Figures {
            upstreams: upstreams.collect(),
            ..Figures::default()
        });
        assert!(encoded.encoded_len() <= MAX_ENCODED_BYTES);
        assert_eq!(encoded.upstreams.len(), MIN_UPSTREAMS);
        let errors = encoded.upstreams.into_iter().flat_map(|one| one.last_error);
        let times: Vec<_> = errors.map(|error| error.at_ms).collect();
        assert_eq!(times, [10, 11, 12, 13, 14, 15]);
    }

    #[test]
    fn more_registries_are_sent_if_their_names_are_short() {
        for (length, sent) in [(10, MAX_UPSTREAMS), (60, MIN_UPSTREAMS)] {
            let name = format!("{}.test", "r".repeat(length));
            let encoded = wire::Figures::from(&Figures {
                upstreams: vec![UpstreamFigures::new(name.parse().unwrap()); 100],
                ..Figures::default()
            });
            assert_eq!(encoded.upstreams.len(), sent);
        }
    }

    #[test]
    fn open_repositories_that_do_not_fit_are_counted() {
        let names = (0..500).map(|number| format!("r.test/team/app-{number}"));
        let encoded = wire::Figures::from(&Figures {
            open_repositories: names.collect(),
            ..Figures::default()
        });
        assert!(encoded.encoded_len() <= MAX_OPEN_BYTES);
        let decoded = Figures::try_from(encoded).unwrap();
        assert_eq!(decoded.open_repositories[0], "r.test/team/app-0");
        let listed = decoded.open_repositories.len();
        assert_eq!(listed + decoded.open_unlisted as usize, 500);
    }

    #[test]
    fn reported_figures_are_bounded() {
        let upstream = wire::UpstreamFigures {
            registry: "r.test".to_owned(),
            resets_at: Some(u64::MAX),
            last_error: Some(wire::FailedRead {
                message: "\x1b".repeat(2 * MAX_MESSAGE),
                at_ms: u64::MAX,
            }),
            ..Default::default()
        };
        let long = wire::Figures {
            upstreams: vec![upstream; 2 * MAX_UPSTREAMS],
            version: "é".repeat(MAX_VERSION),
            ..Default::default()
        };
        let decoded = Figures::try_from(long).unwrap();
        assert_eq!(decoded.upstreams.len(), MAX_UPSTREAMS);
        assert_eq!(decoded.version, "é".repeat(MAX_VERSION / 2));
        let error = FailedRead {
            message: " ".repeat(MAX_MESSAGE),
            at_ms: MAX_TIME * 1000,
        };
        assert_eq!(decoded.upstreams[0].last_error, Some(error));
        assert_eq!(decoded.upstreams[0].resets_at, Some(MAX_TIME));
        let nameless = wire::Figures {
            upstreams: vec![wire::UpstreamFigures::default()],
            ..Default::default()
        };
        assert!(Figures::try_from(nameless).is_err());
    }
}
