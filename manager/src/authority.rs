//! The cluster's certificate authority: accepts join tokens, issues and renews certificates,
//! revokes them, and publishes which authorities are trusted.
//!
//! [`state`] has the rules, [`issue`] makes certificates, [`revoke`] revokes them, [`rpc`] serves
//! other processes and [`local`] this one. The state is one document in the database. It is
//! replaced as a whole, and only if its revision has not changed (compare and swap), so several
//! managers over one database, and an operator's commands, never overwrite each other's changes.
//! Every manager reads it every few seconds and sends changes to its members with the
//! configuration.
//!
//! In a rotation the old authority signs the new one, so that all processes trust it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_proto::id::{HostId, Role};
use darner_proto::trust::Trust;
use darner_service::clock::now_seconds;
use darner_service::shutdown::ProcessShutdown;
use darner_service_identity::issued::IssuedChain;
use darner_service_identity::peer::PeerRole;
use darner_service_identity::{Peer, ProcessIdentity};
use darner_service_kubernetes::{KubernetesError, PodTokenFault};
use darner_service_settings::Settings;
use darner_service_settings::join_token::{JoinToken, TokenFileError, TokenHash};

use crate::database::audit::AuditEntry;
use crate::database::poll::poll_every;
use crate::database::{DatabaseError, ManagerDatabase, authority as stored};
use crate::members::Members;

pub mod issue;
pub mod join_address;
mod local;
mod pods;
mod revoke;
pub mod rpc;
pub mod seal;
mod standing_tokens;
pub mod state;
#[cfg(test)]
mod tests;

use issue::{CertificateError, CertificateOrder};

use pods::PodAdmission;
pub use revoke::RevokeOutcome;
use seal::{Seal, SealError};
use standing_tokens::StandingTokens;
pub use state::AuthorityRefusal;
use state::{AuthorityState, JoinTokenSummary};

/// How often the document is read for changes by other managers. With the time a configuration
/// takes to spread, a revocation reaches every node within seconds.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Retries of a change that lost the compare and swap to another manager.
const MAX_TRIES: usize = 20;

/// The certificate authority. Clones share one state.
#[derive(Debug, Clone)]
pub struct Authority {
    shared: Arc<AuthorityShared>,
}

#[derive(Debug)]
struct AuthorityShared {
    database: ManagerDatabase,
    lifetime: Duration,
    /// Whether this manager issues certificates; `false` if they come from files.
    issues: bool,
    standing: StandingTokens,
    pods: Option<PodAdmission>,
    /// Encrypts the signing key, so that a copy of the database does not reveal it.
    seal: Option<Seal>,
}

#[derive(Debug, thiserror::Error)]
pub enum ClusterAuthorityError {
    /// The rules do not allow it.
    #[error(transparent)]
    Refused(#[from] AuthorityRefusal),
    #[error("the CA's database cannot be used")]
    Database(#[from] DatabaseError),
    /// Other managers changed the document on every retry.
    #[error("other managers are changing the CA at the same time; try again")]
    Busy,
    /// The document in the database cannot be parsed.
    #[error("the CA's state in the database is corrupt: {0}")]
    Damaged(String),
    #[error(transparent)]
    Issue(#[from] CertificateError),
    /// The signing key cannot be decrypted.
    #[error(transparent)]
    Seal(#[from] SealError),
    /// The file of standing join tokens cannot be used.
    #[error("[manager] join_tokens_file {path} {source}")]
    Tokens {
        path: PathBuf,
        #[source]
        source: TokenFileError,
    },
    /// The Kubernetes Secret of standing join tokens cannot be used.
    #[error("[manager] join_tokens_secret cannot be used")]
    Secret(#[from] KubernetesError),
    #[error("the pod's token cannot be checked")]
    Review(#[source] KubernetesError),
    /// Any client may send a token, so only the log has the `fault`.
    #[error("this token is no join token, and {fault}")]
    PodToken { role: Role, fault: PodTokenFault },
}

impl Authority {
    /// Opens the authority stored in `database`, and creates a signing key if there is none.
    ///
    /// # Errors
    /// The database or the document in it cannot be used.
    pub async fn open(
        database: ManagerDatabase,
        settings: &Settings,
    ) -> Result<Self, ClusterAuthorityError> {
        let seal = settings.manager.seal_key.as_ref().map(Seal::new);
        let authority = Self {
            shared: Arc::new(AuthorityShared {
                database,
                lifetime: settings.manager.certificate_lifetime,
                issues: settings.identity.files.is_none(),
                standing: StandingTokens::open(settings)?,
                pods: PodAdmission::of(settings),
                seal: seal.transpose()?,
            }),
        };
        authority.seal().await?;
        if authority.shared.issues {
            authority.add_signing_key(Rotation::IfUnsigned).await?;
        }
        Ok(authority)
    }

    /// Creates a join token that `expires` at a Unix time in seconds, and lets `uses` processes
    /// join (`None`: any number). The audit log names `by` as its creator.
    ///
    /// # Errors
    /// There are too many tokens, or the database is unavailable.
    pub async fn create_token_until(
        &self,
        role: Role,
        uses: Option<u32>,
        expires: u64,
        by: &str,
    ) -> Result<JoinToken, ClusterAuthorityError> {
        if !self.shared.issues {
            return Err(AuthorityRefusal::NotIssuing.into());
        }
        let token = JoinToken::generate(role).map_err(|_| ClusterAuthorityError::Busy)?;
        let now = now_seconds();
        let uses_text = uses.map_or("any number of".to_owned(), |uses| uses.to_string());
        let entry = AuditEntry {
            actor: by,
            action: "join-token.create",
            object: token.number(),
            detail: &format!("{role}, {uses_text} uses"),
        };
        let add = |state: &mut AuthorityState| Ok(state.add_token(&token, uses, now, expires)?);
        self.change(Some(entry), add).await?;
        tracing::info!(token = token.number(), %role, ?uses, "join token created");
        Ok(token)
    }

    /// All join tokens that have not expired.
    ///
    /// # Errors
    /// The database is unavailable.
    pub async fn tokens(&self) -> Result<Vec<JoinTokenSummary>, ClusterAuthorityError> {
        let mut state = self.state().await?;
        state.prune(now_seconds());
        Ok(state.tokens())
    }

    /// Revokes a join token. Returns `false` if there is none of that number.
    ///
    /// # Errors
    /// The database is unavailable.
    pub async fn remove_token(
        &self,
        number: &str,
        by: &str,
    ) -> Result<bool, ClusterAuthorityError> {
        let entry = AuditEntry {
            actor: by,
            action: "join-token.revoke",
            object: number,
            detail: "",
        };
        // Expired tokens are pruned by any change, without a line in the audit log.
        if !self.state().await?.tokens.contains_key(number) {
            return Ok(false);
        }
        let remove = |state: &mut AuthorityState| Ok(state.tokens.remove(number).is_some());
        self.change(Some(entry), remove).await
    }

    /// Replaces the signing key. The old authority stays trusted until its last certificate
    /// expires.
    ///
    /// # Errors
    /// Too many rotations within the lifetime of a certificate, or the database is unavailable.
    pub async fn rotate(&self, by: &str) -> Result<(), ClusterAuthorityError> {
        if !self.shared.issues {
            return Err(AuthorityRefusal::NotIssuing.into());
        }
        self.add_signing_key(Rotation::Requested(by)).await
    }

    /// Checks inside the compare and swap whether a signing key is needed: if several managers
    /// start over one new database, only the first creates one.
    async fn add_signing_key(&self, rotation: Rotation<'_>) -> Result<(), ClusterAuthorityError> {
        let lifetime = self.shared.lifetime;
        let entry = match rotation {
            Rotation::IfUnsigned => None,
            Rotation::Requested(by) => Some(AuditEntry {
                actor: by,
                action: "authority.rotate",
                object: "",
                detail: "",
            }),
        };
        let rotated = self.change(entry, |state| {
            if rotation == Rotation::IfUnsigned && state.signing().is_some() {
                return Ok(None);
            }
            let now = now_seconds();
            let mut new = issue::authority(state.authorities.len() + 1, now)?;
            if let Some(old) = state.signing() {
                new.cross = Some(issue::cross(&new, old)?);
            }
            let name = new.name.clone();
            state.rotate(now, lifetime, new)?;
            Ok(Some(name))
        });
        if let Some(name) = rotated.await? {
            tracing::info!(name, "a new CA signs certificates");
        }
        Ok(())
    }

    /// The trusted authorities and the revoked certificates.
    ///
    /// # Errors
    /// The database is unavailable.
    pub async fn trust(&self) -> Result<Trust, ClusterAuthorityError> {
        let mut state = self.state().await?;
        state.prune(now_seconds());
        Ok(state.trust())
    }

    /// Reads the document for changes and passes them to the members and to this process's own
    /// identity, until the process drains.
    pub async fn follow(
        self,
        members: Members,
        identity: ProcessIdentity,
        shutdown: ProcessShutdown,
    ) {
        let refresh = async || {
            let trust = self.trust().await?;
            identity.update_trust(&trust);
            members.trust(trust);
            Ok::<_, ClusterAuthorityError>(())
        };
        let error_message = "the trusted certificates cannot be read from the database";
        tokio::join!(
            poll_every(
                &self.shared.database,
                POLL_INTERVAL,
                &shutdown,
                error_message,
                refresh
            ),
            self.shared.standing.follow(&shutdown),
            self.publish_for_pods(&shutdown),
        );
    }

    /// Issues the first certificate of a process that shows a join token.
    pub(crate) async fn join(
        &self,
        token: &JoinToken,
        id: &HostId,
        role: Role,
        request: &[u8],
    ) -> Result<IssuedChain, ClusterAuthorityError> {
        if !self.shared.issues {
            return Err(AuthorityRefusal::NotIssuing.into());
        }
        let key = issue::requested_key(request)?;
        match self.shared.standing.token(token.number()).await {
            Some(standing) if !standing.hash().matches(&token.hash()) => {
                return Err(AuthorityRefusal::UnknownToken.into());
            }
            Some(standing) if standing.role() != role => {
                return Err(AuthorityRefusal::Role(standing.role()).into());
            }
            Some(_) => {
                self.change(None, |state| Ok(state.admit(id, None)?))
                    .await?
            }
            None => {
                let hash = darner_proto::digest::Digest::sha256(&key).hex();
                let redeem = |state: &mut AuthorityState| {
                    Ok(state.redeem(now_seconds(), token, id, role, &hash)?)
                };
                self.change(None, redeem).await?;
            }
        }
        let issued = self.issue(role.into(), id, &key).await?;
        tracing::info!(%id, %role, token = token.number(), "a process joined");
        Ok(issued)
    }

    /// The same for a process that shows the service account token of its pod.
    async fn join_pod(
        &self,
        token: &str,
        id: &HostId,
        role: Role,
        request: &[u8],
    ) -> Result<IssuedChain, ClusterAuthorityError> {
        let key = issue::requested_key(request)?;
        let pods = self
            .shared
            .pods
            .as_ref()
            .ok_or(AuthorityRefusal::OtherPod(role))?;
        let claimed = pods.check(token, id, role).await?;
        // A token outlasts its Node, so a revoked machine may still have one with the UID of an
        // earlier Node.
        let mut node_uid = None;
        if claimed.is_some() && self.state().await?.revoked_nodes.contains_key(id.as_str()) {
            let current = pods.node_uid(id).await;
            let current = current.map_err(ClusterAuthorityError::Review)?;
            node_uid = current.filter(|it| Some(it) == claimed.as_ref());
        }
        self.change(None, |state| Ok(state.admit(id, node_uid.as_deref())?))
            .await?;
        let issued = self.issue(role.into(), id, &key).await?;
        tracing::info!(%id, %role, "a pod joined");
        Ok(issued)
    }

    /// Renews the certificate of an authenticated process.
    async fn renew(
        &self,
        peer_certificate: &Peer,
        key: &[u8],
    ) -> Result<IssuedChain, ClusterAuthorityError> {
        // Read from the database: this manager may not know of a recent revocation yet.
        let trust = self.state().await?.trust();
        if trust.is_revoked(&peer_certificate.id, peer_certificate.not_before) {
            return Err(AuthorityRefusal::Revoked.into());
        }
        self.issue(peer_certificate.role, &peer_certificate.id, key)
            .await
    }

    async fn issue(
        &self,
        role: PeerRole,
        id: &HostId,
        key: &[u8],
    ) -> Result<IssuedChain, ClusterAuthorityError> {
        let state = self.state().await?;
        let authority = state.signing().ok_or(AuthorityRefusal::NotIssuing)?;
        let (now, lifetime) = (now_seconds(), self.shared.lifetime);
        let revoked = state.revoked.get(id.as_str()).copied();
        let order = CertificateOrder {
            role,
            id,
            not_before: issue::not_before(now, lifetime, revoked),
            not_after: now + lifetime.as_secs(),
        };
        let certificate = issue::certificate(authority, key, &order)?;
        let mut chain = vec![Bytes::from(certificate)];
        chain.extend(state.cross_certificates().cloned().map(Bytes::from));
        Ok(IssuedChain {
            chain,
            authorities: state.trust().authorities,
        })
    }

    /// The stored hash of a join token's secret.
    async fn token_hash(&self, number: &str) -> Result<Option<TokenHash>, ClusterAuthorityError> {
        match self.shared.standing.token(number).await {
            Some(standing) => Ok(Some(standing.hash())),
            None => Ok(self.state().await?.token_hash(number)),
        }
    }

    async fn state(&self) -> Result<AuthorityState, ClusterAuthorityError> {
        Ok(self.read().await?.1)
    }

    async fn read(&self) -> Result<(i64, AuthorityState), ClusterAuthorityError> {
        let (revision, stored) = self.stored().await?;
        let state = seal::opened(self.shared.seal.as_ref(), stored)?;
        Ok((revision, state))
    }

    async fn stored(&self) -> Result<(i64, AuthorityState), ClusterAuthorityError> {
        let (revision, document) = stored::read(&self.shared.database).await?;
        let state = serde_json::from_str(&document);
        Ok((
            revision,
            state.map_err(|error| ClusterAuthorityError::Damaged(error.to_string()))?,
        ))
    }

    /// Encrypts a signing key that was stored before a seal key was configured.
    async fn seal(&self) -> Result<(), ClusterAuthorityError> {
        let (revision, state) = self.stored().await?;
        let is_plain = state.authorities.iter().any(|one| one.key.is_some());
        if self.shared.seal.is_some() && is_plain {
            // If another manager was faster, it has encrypted the key with the same seal key.
            self.replace(revision, &state, None).await?;
        }
        Ok(())
    }

    async fn change<T>(
        &self,
        entry: Option<AuditEntry<'_>>,
        mut change: impl FnMut(&mut AuthorityState) -> Result<T, ClusterAuthorityError>,
    ) -> Result<T, ClusterAuthorityError> {
        for _ in 0..MAX_TRIES {
            let (revision, mut state) = self.read().await?;
            // Pruning alone writes nothing: a manager that starts with a wrong clock would drop
            // valid entries for good.
            state.prune(now_seconds());
            let mut wanted = state.clone();
            let changed = change(&mut wanted)?;
            if wanted == state || self.replace(revision, &wanted, entry).await? {
                return Ok(changed);
            }
        }
        Err(ClusterAuthorityError::Busy)
    }

    /// Writes the document unless its revision has changed; returns whether it was written.
    async fn replace(
        &self,
        revision: i64,
        state: &AuthorityState,
        entry: Option<AuditEntry<'_>>,
    ) -> Result<bool, ClusterAuthorityError> {
        let state = seal::sealed(self.shared.seal.as_ref(), state.clone())?;
        let document = serde_json::to_string(&state)
            .map_err(|error| ClusterAuthorityError::Damaged(error.to_string()))?;
        Ok(stored::replace(&self.shared.database, revision, document, entry).await?)
    }
}

/// When to create a new signing key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rotation<'a> {
    IfUnsigned,
    /// Requested by this actor.
    Requested(&'a str),
}
