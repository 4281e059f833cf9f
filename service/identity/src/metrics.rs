use std::fmt;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use super::peer::{Peer, PeerRole};

darner_service::metrics! {
    /// Clones share the metrics; a process has one for all its roles.
    #[derive(Debug, Clone)]
    pub struct IdentityMetrics {
        expiry: Family<CertificateLabel, Gauge> = (
            "identity_certificate_expiry_timestamp_seconds",
            "Unix time at which this process's certificate expires, by role"
        ),
        refused: Family<RefusalLabel, Counter> = (
            "identity_handshakes_refused",
            "Connections refused because the other side's certificate was missing or not valid, by reason"
        ),
        renewals: Family<CertificateLabel, Counter> = ("identity_renewals", "Renewals of this process's certificate, by role"),
        insecure: Gauge = ("identity_insecure", "1 if [identity] insecure is set and processes talk in plain text"),
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CertificateLabel {
    role: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RefusalLabel {
    reason: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerRefusal {
    /// No TLS 1.3, or no valid certificate that a trusted authority signed.
    Handshake,
    Timeout,
    /// The certificate names no process of Darner.
    Name,
    /// The certificate is revoked, or expired since the TLS session began.
    Revoked,
    /// The role of the peer is not served here.
    Role,
}

impl PeerRefusal {
    fn label(self) -> &'static str {
        match self {
            Self::Handshake => "handshake",
            Self::Timeout => "timeout",
            Self::Name => "name",
            Self::Revoked => "revoked",
            Self::Role => "role",
        }
    }
}

impl fmt::Display for PeerRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.label())
    }
}

impl IdentityMetrics {
    pub(super) fn refused(&self, reason: PeerRefusal) {
        let reason = reason.label();
        let counter = self.refused.get_or_create_owned(&RefusalLabel { reason });
        counter.inc();
    }

    pub(super) fn holds(&self, peer: &Peer) {
        let until = i64::try_from(peer.not_after).unwrap_or(i64::MAX);
        let gauge = self.expiry.get_or_create_owned(&label(peer.role));
        gauge.set(until);
    }

    pub(super) fn renewed(&self, role: PeerRole) {
        self.renewals.get_or_create_owned(&label(role)).inc();
    }

    pub(super) fn insecure(&self) {
        self.insecure.set(1);
    }
}

fn label(role: PeerRole) -> CertificateLabel {
    CertificateLabel {
        role: role.to_string(),
    }
}
