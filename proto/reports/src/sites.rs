//! What a relay knows about each of its sites. It sends this to the manager with its reports of
//! pulls (`pulls.proto`).

use std::time::Duration;

use darner_proto::id::HostId;
use darner_proto::invalid::Invalid;
use darner_proto::wire;

/// Sites that a relay lists. It serves further ones too.
pub const MAX_SITES: usize = 10_000;
/// Sites in one report. The others follow in the next reports.
pub const MAX_REPORTED_SITES: usize = 500;
/// A relay repeats its sites this often, since the manager keeps them only in memory.
pub const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Longer reasons are cut.
const MAX_REASON: usize = 512;

/// Counters start at 0 with the relay's process. Times are Unix time in ms, or 0 for never.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SiteFigures {
    pub last_contact_ms: u64,
    /// Bytes of patches and whole layers on the link.
    pub sent_bytes: u64,
    /// The bytes of layers that those stand for.
    pub layer_bytes: u64,
    pub refusals: u64,
    pub last_refusal_ms: u64,
    /// The reason and its remedy. It names no repository, since viewers read it.
    pub last_refusal: String,
}

impl SiteFigures {
    /// Sums the counters, and keeps the later contact and refusal.
    pub fn merge(&mut self, other: &Self) {
        self.last_contact_ms = self.last_contact_ms.max(other.last_contact_ms);
        self.sent_bytes = self.sent_bytes.saturating_add(other.sent_bytes);
        self.layer_bytes = self.layer_bytes.saturating_add(other.layer_bytes);
        self.refusals = self.refusals.saturating_add(other.refusals);
        if other.refusals > 0 && other.last_refusal_ms >= self.last_refusal_ms {
            self.last_refusal_ms = other.last_refusal_ms;
            self.last_refusal = bounded(&other.last_refusal);
        }
    }

    pub fn to_wire(&self, site: &HostId) -> wire::SiteFigures {
        wire::SiteFigures {
            site: site.to_string(),
            last_contact_ms: self.last_contact_ms,
            sent_bytes: self.sent_bytes,
            layer_bytes: self.layer_bytes,
            refusals: self.refusals,
            last_refusal_ms: self.last_refusal_ms,
            last_refusal: bounded(&self.last_refusal),
        }
    }

    /// # Errors
    /// The site's name is not valid.
    pub fn from_wire(received: &wire::SiteFigures) -> Result<(HostId, Self), Invalid> {
        let figures = Self {
            last_contact_ms: received.last_contact_ms,
            sent_bytes: received.sent_bytes,
            layer_bytes: received.layer_bytes,
            refusals: received.refusals,
            last_refusal_ms: received.last_refusal_ms,
            last_refusal: bounded(&received.last_refusal),
        };
        Ok((received.site.parse()?, figures))
    }
}

fn bounded(reason: &str) -> String {
    reason[..reason.floor_char_boundary(MAX_REASON)].replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_survives_the_wire_and_its_reason_is_bounded() {
        let site: HostId = "shop".parse().unwrap();
        let figures = SiteFigures {
            last_contact_ms: 1,
            sent_bytes: 2,
            layer_bytes: 3,
            refusals: 4,
            last_refusal_ms: 5,
            last_refusal: "no account".to_owned(),
        };
        let mut sent = figures.to_wire(&site);
        assert_eq!(SiteFigures::from_wire(&sent), Ok((site, figures)));
        sent.last_refusal = "\x1b".repeat(2 * MAX_REASON);
        let (_, received) = SiteFigures::from_wire(&sent).unwrap();
        assert_eq!(received.last_refusal, " ".repeat(MAX_REASON));
    }
}
