//! Finds other members: looks up the configured addresses, such as the name of a headless service,
//! and the endpoints of a Kubernetes service, and asks members there for all that they know.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use darner_service::backoff::Pauses;
use darner_service::telemetry::with_causes;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::client::GossipClient;
use super::{GossipHandle, pause};

/// Between rounds, while no other member is known.
const ALONE_PAUSE: Pauses = Pauses::new(Duration::from_millis(200), Duration::from_secs(5));
/// Pause once other members are known. The lookups go on, so that two parts of a cluster that were
/// separated for long find each other.
const CONNECTED_PAUSE: Duration = Duration::from_secs(30);
/// After this long without another member, the problem is reported.
const REPORT_AFTER: Duration = Duration::from_secs(15);
/// Addresses asked per round. One member knows all others.
const MAX_CONTACTED: usize = 3;

/// A service that lists the addresses of members.
pub trait MemberSource: std::fmt::Debug + Send + Sync {
    /// `host:port` of each member, or a message that says why they cannot be listed.
    fn addresses(&self) -> BoxFuture<'_, Result<Vec<String>, String>>;
}

pub(super) struct MemberDiscovery {
    pub(super) addresses: Vec<String>,
    pub(super) service: Option<Arc<dyn MemberSource>>,
    pub(super) client: GossipClient,
    pub(super) gossip: GossipHandle,
}

struct DiscoveryRound {
    /// Whether another member was known when the round began.
    has_members: bool,
    /// The error of the last address that failed.
    why: Option<String>,
}

/// Since when no other member is known; `None` if some is.
#[derive(Default)]
struct AloneSince(Option<Instant>);

impl AloneSince {
    /// The problem, once it has lasted for [`REPORT_AFTER`].
    fn after(&mut self, now: Instant, round: DiscoveryRound) -> Option<String> {
        if round.has_members {
            self.0 = None;
            return None;
        }
        let since = *self.0.get_or_insert(now);
        round
            .why
            .filter(|_| now.duration_since(since) >= REPORT_AFTER)
    }
}

impl MemberDiscovery {
    pub(super) async fn run(self) {
        let mut wait = ALONE_PAUSE.first;
        let mut alone = AloneSince::default();
        loop {
            let round = self.round().await;
            wait = if round.has_members {
                CONNECTED_PAUSE
            } else {
                ALONE_PAUSE.after(wait)
            };
            self.gossip.set_problem(alone.after(Instant::now(), round));
            pause(wait / 2).await;
        }
    }

    /// Asks addresses at which no live member is known.
    async fn round(&self) -> DiscoveryRound {
        let live = self.gossip.live().await.unwrap_or_default();
        let details = live.iter().filter_map(|member| member.details.as_ref());
        let known: BTreeSet<_> = details.map(|place| place.address.clone()).collect();
        let mut contacted = 0;
        let (addresses, mut why) = self.resolved().await;
        for address in addresses {
            if contacted == MAX_CONTACTED || known.contains(&address) {
                continue;
            }
            contacted += 1;
            match self.client.listing(&address).await {
                Ok(members) => self.gossip.introduce(members).await,
                Err(error) => {
                    let error = with_causes(&error);
                    tracing::debug!(%address, error, "no member found there");
                    why = Some(format!("{address}: {error}"));
                }
            }
        }
        DiscoveryRound {
            has_members: live.len() > 1,
            why,
        }
    }

    /// The addresses to ask, without duplicates and rotated at random, so that processes begin with
    /// different ones; and why a lookup failed.
    async fn resolved(&self) -> (Vec<String>, Option<String>) {
        let (mut found, mut why) = (BTreeSet::new(), None);
        for address in &self.addresses {
            match tokio::net::lookup_host(address).await {
                Ok(sockets) => found.extend(sockets.map(|socket: SocketAddr| socket.to_string())),
                Err(error) => {
                    tracing::debug!(%address, %error, "a name in [gossip] join cannot be looked up");
                    why = Some(format!("{address} cannot be looked up: {error}"));
                }
            }
        }
        if let Some(service) = &self.service {
            match service.addresses().await {
                Ok(addresses) => found.extend(addresses),
                Err(error) => why = Some(error),
            }
        }
        let mut found: Vec<_> = found.into_iter().collect();
        let first = super::random() as usize % found.len().max(1);
        found.rotate_left(first);
        (found, why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_stays_alone_reports_why() {
        let (started_at, mut alone) = (Instant::now(), AloneSince::default());
        let mut after = |seconds, has_members| {
            let why = Some("connection refused".to_owned());
            alone.after(
                started_at + Duration::from_secs(seconds),
                DiscoveryRound { has_members, why },
            )
        };
        assert_eq!(after(0, false), None);
        assert_eq!(after(14, false), None);
        assert!(after(15, false).is_some());
        assert_eq!(after(16, true), None);
        assert_eq!(after(40, false), None, "the timer restarts");
        assert!(after(55, false).is_some());
    }
}
