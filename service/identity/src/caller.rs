//! Authorises requests by the role and node id in the caller's certificate, whatever the message
//! says.

use darner_proto::id::{Host, HostId, Role};
use tonic::{Request, Status};

use super::peer::{Peer, PeerRole};
use super::stream::PeerCaller;

impl PeerCaller {
    /// The scheme by which a client without a certificate has sent the request with these
    /// extensions.
    pub fn scheme_of(extensions: &http::Extensions) -> &'static str {
        match extensions.get() {
            Some(Self::Anonymous) => "https",
            _ => "http",
        }
    }

    /// The peer that sent `request`; unauthenticated if it came over no connection of ours.
    pub fn of<T>(request: &Request<T>) -> Self {
        let caller = request.extensions().get::<Self>();
        caller.cloned().unwrap_or(Self::Anonymous)
    }

    /// Requires one of `roles`. Returns the peer, or `None` in plain text, where callers are not
    /// authenticated.
    ///
    /// # Errors
    /// The caller has no certificate, or one of another role.
    pub fn require(&self, roles: &[PeerRole]) -> Result<Option<&Peer>, Status> {
        match self {
            Self::PlainText => Ok(None),
            Self::Known(peer) if roles.contains(&peer.role) => Ok(Some(peer)),
            Self::Known(peer) => Err(Status::permission_denied(format!(
                "{} {} may not do this",
                peer.role, peer.id
            ))),
            Self::Anonymous => Err(Status::unauthenticated(
                "a certificate of this cluster is needed, one that is not revoked",
            )),
        }
    }

    /// Requires the member `id` in `role`.
    ///
    /// # Errors
    /// The caller is another member.
    pub fn require_member(&self, role: Role, id: &HostId) -> Result<(), Status> {
        match self.require(&[role.into()])? {
            Some(peer) if peer.id != *id => Err(Status::permission_denied(format!(
                "{} {} may not speak for {id}",
                peer.role, peer.id
            ))),
            _ => Ok(()),
        }
    }

    /// Requires the member `host`.
    ///
    /// # Errors
    /// The caller is another member.
    pub fn require_host(&self, host: &Host) -> Result<(), Status> {
        self.require_member(host.role, &host.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mirror() -> PeerCaller {
        PeerCaller::Known(Peer {
            id: "m-1".parse().unwrap(),
            role: Role::Mirror.into(),
            not_before: 0,
            not_after: 1,
        })
    }

    #[test]
    fn a_role_is_the_certificates_and_no_other() {
        assert!(mirror().require(PeerRole::NODES).is_ok());
        for roles in [PeerRole::SCHEDULER, PeerRole::MANAGER, &[]] {
            let status = mirror().require(roles).unwrap_err();
            assert_eq!(status.code(), tonic::Code::PermissionDenied);
        }
        let status = PeerCaller::Anonymous.require(PeerRole::NODES).unwrap_err();
        assert_eq!(status.code(), tonic::Code::Unauthenticated);
    }

    #[test]
    fn a_member_cannot_act_as_another() {
        let (me, other) = ("m-1".parse().unwrap(), "m-2".parse().unwrap());
        assert!(mirror().require_member(Role::Mirror, &me).is_ok());
        assert!(mirror().require_member(Role::Mirror, &other).is_err());
        assert!(mirror().require_member(Role::Seed, &me).is_err());
        assert!(
            PeerCaller::PlainText
                .require_member(Role::Seed, &me)
                .is_ok()
        );
    }

    #[test]
    fn a_request_without_a_connection_is_unauthenticated() {
        assert!(matches!(
            PeerCaller::of(&Request::new(())),
            PeerCaller::Anonymous
        ));
    }
}
