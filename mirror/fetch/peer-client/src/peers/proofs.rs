//! The child's side of the proofs for a private blob: it proves the key in each request, and takes
//! no response without the parent's proof.

use std::sync::Arc;
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_proto::digest::Digest;
use darner_proto::id::{Host, Role};
use darner_proto::name::Repository;
use darner_service_identity::TlsSessionId;
use http::Response;
use hyper::body::Incoming;

use super::{PeerError, PeerRequest, Peers};
use crate::key::{Prover, SwarmKey};

/// How many peers' sessions are remembered, and for how long.
const MAX_SESSIONS: u64 = 10_000;
const SESSION_LIFETIME: Duration = Duration::from_secs(3600);
/// A request is sent this often before the peer counts as one that keeps no session.
const MAX_ATTEMPTS: usize = 4;

/// What a client for one private blob knows.
#[derive(Debug, Clone)]
pub(super) struct PrivateBlob {
    pub(super) key: SwarmKey,
    /// What seeds are told, so that they can read it with their own credentials.
    name: Option<Arc<(Repository, Digest)>>,
}

/// The session of the HTTP/2 connection to each address. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct PeerSessions(Arc<LazyCache<String, TlsSessionId>>);

impl Default for PeerSessions {
    fn default() -> Self {
        Self(Arc::new(LazyCache::expiring(
            MAX_SESSIONS,
            SESSION_LIFETIME,
        )))
    }
}

impl PrivateBlob {
    /// The query of an availability stream from `host`, besides the size.
    pub(super) fn query_for(&self, host: &Host) -> Vec<(&'static str, String)> {
        match self.name.as_deref().filter(|_| host.role == Role::Seed) {
            Some((repository, digest)) => vec![
                ("registry", repository.registry.to_string()),
                ("repository", repository.name.to_string()),
                ("digest", digest.to_string()),
            ],
            None => Vec::new(),
        }
    }

    /// A peer that does not prove the key has nothing that counts.
    pub(super) fn check_parent<B>(&self, response: &Response<B>) -> Result<(), PeerError> {
        let is_proved = |session| {
            self.key
                .is_proved(Prover::Parent, &session, response.headers())
        };
        if session_of(response).is_some_and(is_proved) {
            Ok(())
        } else {
            Err(PeerError::NotHeld)
        }
    }
}

impl Peers {
    /// A client with the same connections, for the private blob that has this key.
    pub fn proving(&self, key: SwarmKey) -> Self {
        Self {
            private: Some(PrivateBlob { key, name: None }),
            ..self.clone()
        }
    }

    /// Asks seeds to download the private blob if they lack it.
    pub fn naming_to_seeds(mut self, repository: &Repository, digest: &Digest) -> Self {
        if let Some(private) = &mut self.private {
            private.name = Some(Arc::new((repository.clone(), *digest)));
        }
        self
    }

    /// The HTTP client chooses the connection only after the request is built. So the proof is for
    /// the session of the last response, and the request is repeated if it went over another.
    pub(super) async fn exchange_with_proof(
        &self,
        private: &PrivateBlob,
        host: &Host,
        mut request: PeerRequest,
    ) -> Result<Response<Incoming>, PeerError> {
        let mut assumed = self.sessions.0.get(&host.address).await;
        for _ in 0..MAX_ATTEMPTS {
            if let Some(session) = &assumed {
                let headers = &mut request.headers;
                private.key.add_proof(Prover::Child, session, headers);
            }
            let response = self.exchange(host, request.clone()).await?;
            let session = session_of(&response).ok_or(PeerError::NotHeld)?;
            if assumed.replace(session) == Some(session) {
                return private.check_parent(&response).map(|()| response);
            }
            self.sessions.0.insert(host.address.clone(), session).await;
        }
        Err(PeerError::NotHeld)
    }
}

fn session_of<B>(response: &Response<B>) -> Option<TlsSessionId> {
    *response.extensions().get::<Option<TlsSessionId>>()?
}
