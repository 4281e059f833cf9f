//! What is counted during a run.

use crate::exchange::Exchange;

#[derive(Debug, Default, Clone)]
pub(crate) struct SimCounters {
    /// Hosts whose pull is measured and not over.
    pub(crate) unfinished: usize,
    pub(crate) from_upstream: u64,
    pub(crate) from_seeds: u64,
    pub(crate) from_peers: u64,
    pub(crate) cross_zone: u64,
    pub(crate) upstream_requests: u64,
    pub(crate) pieces: u64,
    pub(crate) busy: u64,
    pub(crate) timeouts: u64,
    /// Wrong pieces that were noticed.
    pub(crate) wrong_pieces: u64,
    /// Wrong pieces that went unnoticed.
    pub(crate) wrong_accepted: u64,
    /// Downloads whose whole digest did not match.
    pub(crate) mismatches: u64,
    pub(crate) corruption_reports: u64,
    pub(crate) untrusted: u64,
    pub(crate) sessions_closed: u64,
    pub(crate) seeds_lost: u64,
}

impl SimCounters {
    /// Counts the bytes received for an exchange.
    pub(crate) fn bytes_arrived(&mut self, exchange: &Exchange, bytes: u64) {
        let from = match exchange.parent {
            None => &mut self.from_upstream,
            Some(_) if exchange.from_seed => &mut self.from_seeds,
            Some(_) => &mut self.from_peers,
        };
        *from += bytes;
        if exchange.crosses_zones {
            self.cross_zone += bytes;
        }
    }
}
