//! The certificate that a member has kept from an earlier start.

use darner_proto::id::HostId;
use darner_proto::trust::Trust;
use darner_service::clock::now_seconds;

use super::issued::IdentityPaths;
use super::material::{self, KeyMaterial, MaterialError};
use super::peer::{Peer, PeerRole};
use super::{IdentityError, check_owner, files, tls};

#[derive(Debug)]
pub(super) enum StoredCertificate {
    Missing,
    Usable(KeyMaterial, Trust),
    /// It has expired or is not valid yet. This machine's clock may be wrong, or the issuer's was.
    OutsideValidity(Peer),
    Damaged {
        error: MaterialError,
        /// The key and certificate, if only the authorities may be damaged.
        own: Option<KeyMaterial>,
    },
}

impl StoredCertificate {
    /// # Errors
    /// The certificate belongs to another node or role, which only an operator can settle.
    pub(super) fn read(
        paths: &IdentityPaths,
        role: PeerRole,
        me: &HostId,
    ) -> Result<Self, IdentityError> {
        if !paths.own.exists() {
            return Ok(Self::Missing);
        }
        let own = material::read(&paths.own);
        let own = match own.and_then(|own| KeyMaterial::from_pem(&own, &own, &tls::provider())) {
            Ok(own) => own,
            Err(error) => return Ok(Self::Damaged { error, own: None }),
        };
        check_owner(&paths.own, &own.peer, role, me)?;
        if !own.peer.is_within_validity(now_seconds()) {
            return Ok(Self::OutsideValidity(own.peer));
        }
        let trust = material::read(&paths.authorities).and_then(|pem| files::authorities(&pem));
        Ok(
            match trust.and_then(|trust| own.check_against(&trust).map(|()| trust)) {
                Ok(trust) => Self::Usable(own, trust),
                Err(error) => Self::Damaged {
                    error,
                    own: Some(own),
                },
            },
        )
    }
}
