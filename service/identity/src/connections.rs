//! The open TLS connections of a process. Each is closed when the certificate of its peer expires
//! or is revoked, and connections to the manager also when this process has renewed a certificate
//! that the manager refused.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use darner_proto::trust::Trust;
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::peer::{Peer, PeerRole};

/// Clones share the same connections.
#[derive(Debug, Clone, Default)]
pub(super) struct OpenConnections {
    shared: Arc<ConnectionTable>,
}

#[derive(Debug, Default)]
struct ConnectionTable {
    next: AtomicU64,
    connections: Mutex<HashMap<u64, (Peer, CancellationToken)>>,
}

/// One open connection; dropping it removes the entry.
#[derive(Debug)]
pub(super) struct ConnectionEntry {
    number: u64,
    token: CancellationToken,
    connections: OpenConnections,
}

impl OpenConnections {
    pub(super) fn add(&self, peer: &Peer) -> ConnectionEntry {
        let number = self.shared.next.fetch_add(1, Ordering::Relaxed);
        let token = CancellationToken::new();
        let entry = (peer.clone(), token.clone());
        self.shared.connections.lock().insert(number, entry);
        ConnectionEntry {
            number,
            token,
            connections: self.clone(),
        }
    }

    /// Closes the connections that `trust` does not allow at `now`, and returns how many.
    pub(super) fn close_untrusted(&self, trust: &Trust, now: u64) -> usize {
        let connections = self.shared.connections.lock();
        let ended = connections
            .values()
            .filter(|(peer, token)| !token.is_cancelled() && !is_trusted(peer, trust, now));
        ended.map(|(_, token)| token.cancel()).count()
    }

    /// Closes the connections to peers of `role`.
    pub(super) fn close_role(&self, role: PeerRole) {
        let connections = self.shared.connections.lock();
        let ended = connections.values().filter(|(peer, _)| peer.role == role);
        ended.for_each(|(_, token)| token.cancel());
    }
}

/// Whether the certificate of `peer` is neither expired nor revoked at `now`. A revocation names a
/// host and does not apply to a manager there: managers revoke, and issue their own next
/// certificate.
pub(super) fn is_trusted(peer: &Peer, trust: &Trust, now: u64) -> bool {
    let is_revoked = peer.role != PeerRole::Manager && trust.is_revoked(&peer.id, peer.not_before);
    now <= peer.not_after && !is_revoked
}

impl ConnectionEntry {
    /// Completes when the connection has to be closed.
    pub(super) fn closed(&self) -> WaitForCancellationFutureOwned {
        self.token.clone().cancelled_owned()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.token.is_cancelled()
    }
}

impl Drop for ConnectionEntry {
    fn drop(&mut self) {
        self.connections
            .shared
            .connections
            .lock()
            .remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use darner_proto::id::Role;

    use super::*;

    fn peer(id: &str) -> Peer {
        Peer {
            id: id.parse().unwrap(),
            role: Role::Mirror.into(),
            not_before: 100,
            not_after: 200,
        }
    }

    #[test]
    fn connections_end_with_their_certificate_or_its_revocation_and_no_others() {
        let connections = OpenConnections::default();
        let (one, two) = (connections.add(&peer("one")), connections.add(&peer("two")));
        let revoked = Trust {
            revoked: [("one".parse().unwrap(), 100)].into(),
            ..Trust::default()
        };
        assert_eq!(connections.close_untrusted(&Trust::default(), 200), 0);
        assert_eq!(connections.close_untrusted(&revoked, 200), 1);
        assert!(one.is_closed() && !two.is_closed());
        assert_eq!(connections.close_untrusted(&revoked, 201), 1);
        assert!(two.is_closed());
        drop((one, two));
        assert!(connections.shared.connections.lock().is_empty());
    }
}
