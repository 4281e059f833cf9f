//! Gets and caches seeds' tickets for private content. The node gets a ticket by sending its client's credential, and
//! sends that only to a host with a seed's certificate.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::{Host, HostId, TaskId};
use darner_proto::invalid::Invalid;
use darner_proto::name::Repository;
use darner_proto::peer::{
    PrivateReply, PrivateRequest, RESOLVE_TIMEOUT, ResolveMode, ResolveReply, ResolveRequest,
    ResolveTarget, TICKET,
};
use darner_proto::wire;
use http::{HeaderValue, Method, Response};
use hyper::body::Incoming;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::Instant;

use super::{PeerError, PeerRequest, Peers, read_bounded};

/// A ticket is renewed when less than this is left of its lifetime.
const MARGIN: Duration = Duration::from_secs(5);
/// The limit on cached tickets; at the limit, expired ones are evicted.
const MAX_CACHED_TICKETS: usize = 10_000;

/// Returns the credential that a client last sent for a repository.
pub type Credential = Arc<dyn Fn(&Repository) -> Option<HeaderValue> + Send + Sync>;

pub(super) struct SeedTicketCache {
    pub(super) credential: Credential,
    held: Mutex<HashMap<(HostId, TaskId), CachedTicket>>,
}

#[derive(Clone)]
struct CachedTicket {
    repository: Repository,
    ticket: HeaderValue,
    until: Instant,
}

impl std::fmt::Debug for SeedTicketCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Permits")
    }
}

impl SeedTicketCache {
    pub(super) fn new(credential: Credential) -> Self {
        Self {
            credential,
            held: Mutex::default(),
        }
    }

    fn get(&self, key: &(HostId, TaskId)) -> Option<CachedTicket> {
        let held = self.held.lock();
        held.get(key).cloned()
    }

    fn put(&self, key: (HostId, TaskId), permit: CachedTicket) {
        let mut held = self.held.lock();
        if held.len() >= MAX_CACHED_TICKETS {
            let now = Instant::now();
            held.retain(|_, permit| permit.until > now);
        }
        if held.len() < MAX_CACHED_TICKETS {
            held.insert(key, permit);
        }
    }

    fn forget(&self, key: &(HostId, TaskId)) {
        let mut held = self.held.lock();
        held.remove(key);
    }
}

impl Peers {
    /// Asks a seed about private content, with the client's own credential.
    pub async fn resolve_private(
        &self,
        seed: &Host,
        request: &PrivateRequest,
    ) -> Result<PrivateReply, PeerError> {
        let body = wire::PrivateRequest::from(request).encode_to_vec();
        let peer_request = PeerRequest {
            body: body.into(),
            ..PeerRequest::new(Method::POST, "/resolve".to_owned())
        };
        let exchange = async { read_bounded(self.send(seed, peer_request).await?).await };
        let bytes = tokio::time::timeout(RESOLVE_TIMEOUT, exchange)
            .await
            .map_err(|_| PeerError::Silent)??;
        let reply = wire::PrivateReply::decode(bytes)
            .map_err(|error| Invalid::new("private reply", error.to_string()))?;
        Ok(reply.try_into()?)
    }

    /// Asks about a task, with a ticket where one is needed.
    pub(super) async fn send_for_task(
        &self,
        host: &Host,
        task: &TaskId,
        repository: Option<&Repository>,
        mut peer_request: PeerRequest,
    ) -> Result<Response<Incoming>, PeerError> {
        if let Some(ticket) = self.ticket(host, task, repository).await? {
            peer_request.headers.insert(TICKET, ticket);
        }
        let answer = self.send_with_timeout(host, peer_request).await;
        self.forget_rejected_ticket(host, task, answer)
    }

    /// Forgets a ticket that the seed has rejected: after a restart a seed accepts none of its earlier tickets.
    pub(super) fn forget_rejected_ticket<T>(
        &self,
        host: &Host,
        task: &TaskId,
        answer: Result<T, PeerError>,
    ) -> Result<T, PeerError> {
        if let (Err(PeerError::Status(403)), Some(tickets)) = (&answer, &self.tickets) {
            tickets.forget(&(host.id.clone(), *task));
        }
        answer
    }

    /// A ticket for `task` at `seed`; `None` for public content. `repository` is the repository that the client pulls from,
    /// by default that of the last ticket.
    pub(super) async fn ticket(
        &self,
        seed: &Host,
        task: &TaskId,
        repository: Option<&Repository>,
    ) -> Result<Option<HeaderValue>, PeerError> {
        let Some(tickets) = &self.tickets else {
            return Ok(None);
        };
        let key = (seed.id.clone(), *task);
        let held = tickets.get(&key);
        let fresh = |permit: &&CachedTicket| Instant::now() + MARGIN < permit.until;
        if let Some(permit) = held.as_ref().filter(fresh) {
            return Ok(Some(permit.ticket.clone()));
        }
        let repository = repository.cloned().or(held.map(|permit| permit.repository));
        let repository = repository.ok_or(PeerError::NotHeld)?;
        let permit = self.fetch_ticket(tickets, seed, task, repository).await;
        let permit = permit.inspect_err(|_| tickets.forget(&key))?;
        tickets.put(key, permit.clone());
        Ok(Some(permit.ticket))
    }

    async fn fetch_ticket(
        &self,
        tickets: &SeedTicketCache,
        seed: &Host,
        task: &TaskId,
        repository: Repository,
    ) -> Result<CachedTicket, PeerError> {
        let client_credential = (tickets.credential)(&repository).ok_or(PeerError::NotHeld)?;
        let authorization = client_credential
            .to_str()
            .map_err(|_| PeerError::NotHeld)?
            .to_owned();
        let request = PrivateRequest {
            request: ResolveRequest {
                repository: repository.clone(),
                target: ResolveTarget::Blob(*task),
                mode: ResolveMode::Owner,
                backoff: Duration::ZERO,
            },
            authorization,
        };
        let peer_request = Instant::now();
        let answer = self.resolve_private(seed, &request).await?;
        let (ResolveReply::Found(_), Some((ticket, life))) = (answer.reply, answer.ticket) else {
            return Err(PeerError::NotHeld);
        };
        let mut ticket = HeaderValue::try_from(ticket)
            .map_err(|_| Invalid::new("ticket", "is not a valid header value"))?;
        ticket.set_sensitive(true);
        Ok(CachedTicket {
            repository,
            ticket,
            until: peer_request + life,
        })
    }
}
