//! A node's counters and gauges for the manager. Each keep-alive carries all of them
//! (`manager.proto`).
//!
//! Counters start at 0 with the node's process: to sum them over time, compare [`Figures::run`].

use crate::invalid::Invalid;
use crate::pattern::RegistryPattern;
use crate::wire;

/// Registries in one keep-alive: as many as fit it beside the reports, given [`MAX_REGISTRY`].
pub const MAX_UPSTREAMS: usize = 16;
/// Registries with longer names are left out.
const MAX_REGISTRY: usize = 128;
/// Longer versions are cut.
const MAX_VERSION: usize = 64;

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
    /// The registries that were contacted.
    pub upstreams: Vec<UpstreamFigures>,
    /// The program's version.
    pub version: String,
    /// A number that is different for each process of the node.
    pub run: u64,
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
    /// As configured: all registries of a pattern are counted as one.
    pub registry: RegistryPattern,
    pub requests: u64,
    pub bytes: u64,
    /// Reads that failed.
    pub errors: u64,
    /// The registry's rate limit, if it sends one.
    pub limit: Option<u64>,
    /// Requests left of that limit.
    pub remaining: Option<u64>,
    /// Unix time in seconds at which a `Retry-After` ends, or 0.
    pub quiet_until: u64,
}

impl BytesBySource {
    pub fn total(&self) -> u64 {
        let parts = [self.store, self.peer, self.seed, self.upstream];
        parts.into_iter().fold(0, u64::saturating_add)
    }
}

impl From<&Figures> for wire::Figures {
    fn from(figures: &Figures) -> Self {
        let upstreams = figures.upstreams.iter();
        let upstreams = upstreams
            .filter(|one| one.registry.as_str().len() <= MAX_REGISTRY)
            .take(MAX_UPSTREAMS)
            .map(|upstream| wire::UpstreamFigures {
                registry: upstream.registry.to_string(),
                requests: upstream.requests,
                bytes: upstream.bytes,
                errors: upstream.errors,
                limit: upstream.limit,
                remaining: upstream.remaining,
                quiet_until: upstream.quiet_until,
            });
        Self {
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
            version: shortened(&figures.version),
            run: figures.run,
        }
    }
}

impl TryFrom<wire::Figures> for Figures {
    type Error = Invalid;

    fn try_from(figures: wire::Figures) -> Result<Self, Invalid> {
        let upstreams = figures.upstreams.into_iter().take(MAX_UPSTREAMS);
        let upstreams = upstreams.map(|upstream| {
            Ok(UpstreamFigures {
                registry: upstream.registry.parse()?,
                requests: upstream.requests,
                bytes: upstream.bytes,
                errors: upstream.errors,
                limit: upstream.limit,
                remaining: upstream.remaining,
                quiet_until: upstream.quiet_until,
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
            version: shortened(&figures.version),
            run: figures.run,
        })
    }
}

fn shortened(version: &str) -> String {
    version[..version.floor_char_boundary(MAX_VERSION)].to_owned()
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
            capacity_bytes: 10,
            upstreams: vec![UpstreamFigures {
                registry: "docker.io".parse().unwrap(),
                requests: 11,
                bytes: 12,
                errors: 13,
                limit: Some(100),
                remaining: None,
                quiet_until: 14,
            }],
            version: "0.1.0".to_owned(),
            run: 15,
        };
        let told = Figures::try_from(wire::Figures::from(&figures)).unwrap();
        assert_eq!(told, figures);
        assert_eq!(told.served.total(), u64::MAX);
    }

    #[test]
    fn reported_figures_are_bounded() {
        let upstream = wire::UpstreamFigures {
            registry: "r.test".to_owned(),
            ..Default::default()
        };
        let long = wire::Figures {
            upstreams: vec![upstream; 2 * MAX_UPSTREAMS],
            version: "é".repeat(MAX_VERSION),
            ..Default::default()
        };
        let told = Figures::try_from(long).unwrap();
        assert_eq!(told.upstreams.len(), MAX_UPSTREAMS);
        assert_eq!(told.version, "é".repeat(MAX_VERSION / 2));
        let nameless = wire::Figures {
            upstreams: vec![wire::UpstreamFigures::default()],
            ..Default::default()
        };
        assert!(Figures::try_from(nameless).is_err());
    }
}
