//! Joins a cluster: requests a first certificate from the manager with a join token, and renews it
//! with the previous one.
//!
//! A joining process knows only its token. First it asks the server at the manager's address for
//! the authorities; an HMAC with the hash of the token proves that the reply comes from the
//! manager. Then it sends the whole token, over TLS, to a manager with a certificate of these
//! authorities. With `[identity] ca` the first step is skipped. A pod shows its service account
//! token instead, and takes the authorities from Kubernetes.
//!
//! A process whose certificate is refused, because it was revoked or the manager has new
//! authorities, joins again with the token file. So does one whose stored certificate is damaged or
//! outside its validity; the files are replaced only once the manager has issued another.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use darner_proto::id::{HostId, Role};
use darner_proto::trust::{self, Trust};
use darner_proto::wire::authority_client::AuthorityClient;
use darner_proto::{PROTOCOL, timeouts, wire};
use darner_service::clock::now_seconds;
use darner_service::member_files::{certificate_of, has_joined};
use darner_service::shutdown::ProcessShutdown;
use darner_service::tcp;
use darner_service::telemetry::with_causes;
use darner_service_settings::Settings;
use darner_service_settings::join_token::{self, JoinToken, TokenFileError};
use futures_util::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::admission::{Admission, PublishedAuthorities};
use super::issued::{
    IdentityPaths, IssueError, IssueFuture, IssuedChain, Issuer, finish, pem_of, write,
};
use super::material::{self, KeyMaterial, MaterialError};
use super::peer::{Peer, PeerRole};
use super::stored::StoredCertificate;
use super::{ConnectError, IdentityError, ProcessIdentity, Protocol, files, session_name, tls};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The token file holds no usable token.
    #[error("the token file {path} {source}")]
    Token {
        path: PathBuf,
        #[source]
        source: TokenFileError,
    },
    /// The manager's address is no URL.
    #[error("[manager] address {0:?} is not https://host:port")]
    Address(String),
    /// The manager does not answer or fails; retrying may help.
    #[error("the manager cannot be reached: {0}")]
    Unreachable(String),
    /// The token is unknown, expired or revoked.
    #[error("the manager refuses: {0}")]
    Refused(String),
    /// The server did not prove that it knows the token.
    #[error(
        "the server at the manager's address does not know this token: the token is of another cluster, or the connection is intercepted"
    )]
    PlainText,
    /// The certificate or authorities that it issued cannot be used.
    #[error("the certificate that the manager issued cannot be used")]
    Unusable(#[source] MaterialError),
    /// The certificate cannot be written to disk.
    #[error("the certificate cannot be written to {path}: {why}")]
    Write { path: PathBuf, why: String },
}

/// The manager as the source of a member's first certificate.
#[derive(Debug)]
pub(super) struct ManagerSource {
    settings: Settings,
    role: Role,
    manager: String,
    endpoint: Endpoint,
    files: IdentityPaths,
    /// One key for all attempts, so that a lost response does not use up the token.
    request: (rcgen::KeyPair, Vec<u8>),
    pub(super) published: Option<Arc<dyn PublishedAuthorities>>,
}

impl ManagerSource {
    pub(super) fn new(settings: &Settings, role: PeerRole) -> Result<Self, IdentityError> {
        let (Some(manager), PeerRole::Member(role)) = (&settings.manager.address, role) else {
            return Err(IdentityError::None);
        };
        let files = IdentityPaths {
            own: certificate_of(role, &settings.data_dir),
            authorities: settings.data_dir.join(format!("authorities-{role}.pem")),
        };
        Ok(Self {
            endpoint: Endpoint::from_shared(manager.clone())
                .map_err(|_| IdentityError::Join(JoinError::Address(manager.clone())))?,
            request: material::request().map_err(|error| unusable(&files, error))?,
            settings: settings.clone(),
            manager: manager.clone(),
            role,
            files,
            published: None,
        })
    }

    pub(super) fn has_joined(&self) -> bool {
        has_joined(self.role, &self.settings.data_dir)
    }

    /// What an operator does if joining fails.
    pub(super) fn remedy(&self) -> String {
        token_remedy(self.role, &self.settings)
    }

    /// Checks that this process has a stored certificate, or a token to join with.
    pub(super) fn check(&self) -> Result<(), IdentityError> {
        match (self.stored()?, self.joining()) {
            (StoredCertificate::Usable(..), _) | (_, Ok(_)) => Ok(()),
            (StoredCertificate::OutsideValidity(held), _) if held.not_before > now_seconds() => {
                Ok(())
            }
            (StoredCertificate::Damaged { error, .. }, _) => Err(unusable(&self.files, error)),
            (_, Err(error)) => Err(error),
        }
    }

    /// Gives `identity` the stored certificate if that is usable, or else joins once. It is renewed
    /// from then on.
    pub(super) fn attempt<'a>(
        &'a self,
        identity: &'a ProcessIdentity,
        shutdown: &'a ProcessShutdown,
    ) -> BoxFuture<'a, Result<(), IdentityError>> {
        Box::pin(async move {
            let stored = self.stored()?;
            let validity = match (&stored, &identity.inner) {
                (StoredCertificate::OutsideValidity(held), Some(inner)) => {
                    inner.metrics.holds(held);
                    held.validity_fault(now_seconds())
                }
                _ => None,
            };
            let (material, trust) = self.usable(stored).await.map_err(|error| match validity {
                Some(validity) => IdentityError::OutsideValidity {
                    validity,
                    source: Box::new(error),
                },
                None => error,
            })?;
            let installed = identity.install(material, trust);
            installed.map_err(|source| unusable(&self.files, source))?;
            let connector = identity.connector(Protocol::Grpc, PeerRole::MANAGER);
            let renewing = ManagerIssuer {
                channel: self.endpoint.connect_with_connector_lazy(connector),
                identity: identity.clone(),
                settings: self.settings.clone(),
                role: self.role,
                manager: self.manager.clone(),
                published: self.published.clone(),
            };
            identity.maintain(Arc::new(renewing), Some(self.files.clone()), shutdown);
            Ok(())
        })
    }

    async fn usable(
        &self,
        stored: StoredCertificate,
    ) -> Result<(KeyMaterial, Trust), IdentityError> {
        match (stored, self.joining()) {
            (StoredCertificate::Usable(material, trust), _) => Ok((material, trust)),
            (StoredCertificate::Damaged { error, .. }, Err(_)) => Err(unusable(&self.files, error)),
            (_, Err(error)) => Err(error),
            (stored, Ok(joining)) => {
                let damage = match &stored {
                    StoredCertificate::Damaged { error, .. } => Some(with_causes(error)),
                    _ => None,
                };
                let joined = joining.run(stored, &self.request, &self.files).await;
                if let (Some(error), Ok(_)) = (damage, &joined) {
                    let path = self.files.own.display();
                    tracing::warn!(%path, error, "the stored certificate or its CA certificates were damaged, and have been replaced");
                }
                joined.map_err(IdentityError::Join)
            }
        }
    }

    fn stored(&self) -> Result<StoredCertificate, IdentityError> {
        StoredCertificate::read(&self.files, self.role.into(), &self.settings.node.id)
    }

    fn joining(&self) -> Result<ClusterJoin, IdentityError> {
        ClusterJoin::new(
            &self.settings,
            self.role,
            &self.manager,
            self.published.clone(),
        )
    }
}

fn token_remedy(role: Role, settings: &Settings) -> String {
    let create = format!("darner token join create --role {role}");
    match &settings.identity.token_file {
        Some(path) => format!("write a new token ({create}) to {}", path.display()),
        None if settings.identity.pod_token_file.is_some() => {
            format!(
                "see the manager's log; if it was revoked, register its Node again, or put a new token ({create}) in [identity] token_file"
            )
        }
        None => format!("stop this process, and run darner join with a new token ({create})"),
    }
}

fn unusable(files: &IdentityPaths, source: MaterialError) -> IdentityError {
    IdentityError::Material {
        origin: files.own.display().to_string(),
        source,
    }
}

struct ClusterJoin {
    manager: Endpoint,
    admission: Admission,
    /// The authorities from `[identity] ca`, if set.
    known: Option<Trust>,
    id: HostId,
    role: Role,
}

impl ClusterJoin {
    fn new(
        settings: &Settings,
        role: Role,
        manager: &str,
        published: Option<Arc<dyn PublishedAuthorities>>,
    ) -> Result<Self, IdentityError> {
        let admission = Admission::read(&settings.identity, role, published)?;
        let known = settings.identity.ca.as_ref().map(|path| {
            let pem = material::read(path)?;
            files::authorities(&pem)
        });
        let known = known
            .transpose()
            .map_err(|source| IdentityError::Material {
                origin: "[identity] ca".to_owned(),
                source,
            })?;
        Ok(Self {
            manager: Endpoint::from_shared(manager.to_owned())
                .map_err(|_| IdentityError::Join(JoinError::Address(manager.to_owned())))?
                .timeout(ANSWER_TIMEOUT),
            admission,
            known,
            id: settings.node.id.clone(),
            role,
        })
    }

    /// Makes one attempt to replace what is unusable of `stored`.
    async fn run(
        &self,
        stored: StoredCertificate,
        (key, request): &(rcgen::KeyPair, Vec<u8>),
        files: &IdentityPaths,
    ) -> Result<(KeyMaterial, Trust), JoinError> {
        let store = async |path: &PathBuf, text| {
            let written = write(path.clone(), text).await;
            written.map_err(|why| JoinError::Write {
                path: path.clone(),
                why,
            })
        };
        let trust = self.trust().await?;
        // This takes no use of the token, and works with one that the node has joined with before.
        if let StoredCertificate::Damaged { own: Some(own), .. } = stored
            && own.check_against(&trust).is_ok()
        {
            store(&files.authorities, pem_of(&trust.authorities)).await?;
            return Ok((own, trust));
        }
        let issued = self.request(&trust, request).await?;
        let obtained = finish(key, issued).map_err(JoinError::Unusable)?;
        store(&files.authorities, pem_of(&obtained.trust.authorities)).await?;
        store(&files.own, obtained.pem).await?;
        tracing::info!(id = %self.id, role = %self.role, "joined the cluster");
        Ok((obtained.material, obtained.trust))
    }

    async fn attempt(&self, request: &[u8]) -> Result<IssuedChain, JoinError> {
        self.request(&self.trust().await?, request).await
    }

    async fn trust(&self) -> Result<Trust, JoinError> {
        match (&self.known, &self.admission) {
            (Some(trust), _) => Ok(trust.clone()),
            (None, Admission::Token(token)) => self.authorities(token).await,
            (None, Admission::Pod(_, Some(published))) => {
                let pem = published.read().await.map_err(JoinError::Unreachable)?;
                files::authorities(&pem).map_err(JoinError::Unusable)
            }
            (None, Admission::Pod(_, None)) => Err(JoinError::Unreachable(
                "its CA certificate is not known".to_owned(),
            )),
        }
    }

    async fn request(&self, trust: &Trust, request: &[u8]) -> Result<IssuedChain, JoinError> {
        let roots = Arc::new(material::roots(trust).map_err(JoinError::Unusable)?);
        let channel = self.channel(Some(roots)).await?;
        let request = wire::JoinRequest {
            protocol: PROTOCOL,
            token: self.admission.reveal(),
            id: self.id.to_string(),
            role: wire::Role::from(self.role).into(),
            request: request.to_vec().into(),
        };
        let issued = AuthorityClient::new(channel).join(request).await;
        parse(issued.map_err(refused)?.into_inner()).map_err(JoinError::Unreachable)
    }

    async fn authorities(&self, token: &JoinToken) -> Result<Trust, JoinError> {
        let mut nonce = vec![0; 32];
        aws_lc_rs::rand::fill(&mut nonce)
            .map_err(|_| JoinError::Unreachable("the system gives no random numbers".to_owned()))?;
        let channel = self.channel(None).await?;
        let request = wire::ProveRequest {
            token: token.number().to_owned(),
            nonce: nonce.clone().into(),
        };
        let reply = AuthorityClient::new(channel).prove(request).await;
        let reply = reply.map_err(refused)?.into_inner();
        let authorities = trust::authorities(reply.authorities)
            .map_err(|invalid| JoinError::Unreachable(invalid.to_string()))?;
        if join_token::is_proved(&token.hash(), &nonce, &authorities, &reply.proof) {
            Ok(Trust {
                authorities,
                ..Trust::default()
            })
        } else {
            Err(JoinError::PlainText)
        }
    }

    async fn channel(
        &self,
        roots: Option<Arc<rustls::RootCertStore>>,
    ) -> Result<Channel, JoinError> {
        let is_known = roots.is_some();
        let config = tls::joining_client(roots, &Arc::new(tls::provider()));
        let config = config.map_err(JoinError::Unusable)?;
        let connector = tower::service_fn(move |uri: Uri| connect(uri, config.clone(), is_known));
        let channel = self.manager.connect_with_connector(connector).await;
        channel.map_err(|error| JoinError::Unreachable(with_causes(&error).to_string()))
    }
}

type Connecting = Pin<Box<dyn Future<Output = std::io::Result<JoinConnectionIo>> + Send>>;
type JoinConnectionIo = TokioIo<tokio_rustls::client::TlsStream<tcp::TcpConnection>>;

/// Connects to the manager. Once the authorities are known, its certificate must be that of a
/// manager.
fn connect(uri: Uri, config: Arc<ClientConfig>, is_known: bool) -> Connecting {
    Box::pin(async move {
        let authority = uri.authority();
        let authority = authority.ok_or_else(|| std::io::Error::other("no host"))?;
        let host = authority.host().trim_matches(['[', ']']);
        let port = authority.port_u16().unwrap_or(443);
        let tcp = tcp::connect(host, port, timeouts::HANDSHAKE).await?;
        let name = session_name(authority.as_str());
        let handshake = TlsConnector::from(config).connect(name, tcp);
        let tls = timeout(timeouts::HANDSHAKE, handshake).await??;
        let certificate = tls.get_ref().1.peer_certificates();
        let certificate = certificate.and_then(|chain| chain.first());
        let peer = certificate.and_then(|certificate| Peer::of(certificate).ok());
        if is_known && peer.is_none_or(|peer| peer.role != PeerRole::Manager) {
            return Err(std::io::Error::other("the server is not a manager"));
        }
        Ok(TokioIo::new(tls))
    })
}

/// Tells a refusal from a failure that is worth a retry.
fn refused(status: Status) -> JoinError {
    let message = status.message().to_owned();
    match status.code() {
        Code::Unauthenticated
        | Code::PermissionDenied
        | Code::InvalidArgument
        | Code::FailedPrecondition
        | Code::NotFound
        | Code::Unimplemented => JoinError::Refused(message),
        code => JoinError::Unreachable(format!("{code:?}: {message}")),
    }
}

fn parse(issued: wire::Issued) -> Result<IssuedChain, String> {
    let bad = |invalid: darner_proto::invalid::Invalid| invalid.to_string();
    Ok(IssuedChain {
        chain: trust::authorities(issued.chain).map_err(bad)?,
        authorities: trust::authorities(issued.authorities).map_err(bad)?,
    })
}

/// Whether the manager answered and it and this process do not trust each other's certificates:
/// this one's was revoked, or the manager has other authorities.
pub fn is_refusal(status: &Status) -> bool {
    let source = std::error::Error::source(status);
    let mut sources = std::iter::successors(source, |error| error.source());
    status.code() == Code::Unauthenticated
        || sources.any(|error| {
            let error = error.downcast_ref::<ConnectError>();
            error.is_some_and(ConnectError::has_untrusted_certificate)
        })
}

/// Renews at the manager with the current certificate. If that is refused or has expired, as after
/// a long suspend of the machine, it joins again with a token.
#[derive(Debug)]
struct ManagerIssuer {
    channel: Channel,
    identity: ProcessIdentity,
    settings: Settings,
    role: Role,
    manager: String,
    published: Option<Arc<dyn PublishedAuthorities>>,
}

impl Issuer for ManagerIssuer {
    fn issue(&self, request: Vec<u8>) -> IssueFuture<'_> {
        Box::pin(async move {
            let issued = match self.renew(&request).await {
                Err(status) if is_refusal(&status) || !self.identity.is_within_validity() => {
                    self.join(&request).await
                }
                Err(status) => Err(status.message().to_owned()),
                Ok(renewed) => parse(renewed),
            };
            issued.map_err(|message| IssueError { message })
        })
    }
}

impl ManagerIssuer {
    async fn renew(&self, request: &[u8]) -> Result<wire::Issued, Status> {
        let mut client = AuthorityClient::new(self.channel.clone());
        let request = wire::RenewRequest {
            request: request.to_vec().into(),
        };
        let renewed = timeout(ANSWER_TIMEOUT, client.renew(request)).await;
        let late = |_| Status::deadline_exceeded("the manager does not answer");
        Ok(renewed.map_err(late)??.into_inner())
    }

    /// Joins with the token that is in the file now.
    async fn join(&self, request: &[u8]) -> Result<IssuedChain, String> {
        let joined = match ClusterJoin::new(
            &self.settings,
            self.role,
            &self.manager,
            self.published.clone(),
        ) {
            Ok(joining) => joining.attempt(request).await.map_err(IdentityError::Join),
            Err(error) => Err(error),
        };
        joined.map_err(|error| {
            let (why, remedy) = (with_causes(&error), token_remedy(self.role, &self.settings));
            format!("the manager refuses this process's certificate, and joining again failed ({why}); {remedy}")
        })
    }
}
