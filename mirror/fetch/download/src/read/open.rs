//! Opens a range upstream, with the credential that the content needs.

use std::ops::Range;
use std::time::Duration;

use darner_mirror_name_lookup::access::credentials::CredentialCache;
use darner_mirror_name_lookup::access::is_basic;
use darner_mirror_name_lookup::access::renewal::RenewalFailure;
use darner_mirror_name_lookup::lifetimes::GRANT_LIFETIME;
use darner_mirror_piece_planner::download::LaterRequests;
use darner_mirror_upstream::{
    BlobBody, RegistryRequest, RequestedObject, Upstream, UpstreamError, UpstreamErrorKind,
    Upstreams, parts,
};
use darner_proto::digest::Digest;
use darner_proto::file::ContentOrigin;
use darner_proto::name::Repository;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _};
use http::{HeaderValue, header};
use tokio::time::Instant;

use super::ReadError;
use crate::context::DownloadContext;

/// Whether the download can send more than one request to `origin`. Passwords do not expire as
/// tokens do.
pub(crate) async fn later_requests(
    context: &DownloadContext,
    origin: Option<&ContentOrigin>,
) -> LaterRequests {
    let Some(credentials) = &context.credentials else {
        return LaterRequests::Accepted;
    };
    let digest = context.shared.digest;
    let Some(repository) = origin.and_then(ContentOrigin::repository) else {
        let headers = credentials.file(&digest).unwrap_or_default();
        return match headers.get(header::AUTHORIZATION) {
            Some(sent) if is_basic(sent) => LaterRequests::Accepted,
            _ => LaterRequests::Doubtful,
        };
    };
    if !credentials.logins().of(repository, digest).is_empty()
        || credentials.get(repository).iter().any(is_basic)
    {
        return LaterRequests::Accepted;
    }
    let checked = credentials.checked(repository, &digest).await;
    let upstream = context.upstreams.get(&repository.registry);
    if checked.is_some_and(|it| it.is_from_storage)
        || upstream.is_some_and(|it| it.always_redirects())
    {
        LaterRequests::AtStorage
    } else {
        LaterRequests::Doubtful
    }
}

/// How long the registry took to send this node the sample from the end of a private blob.
pub(crate) async fn sample_delay(
    context: &DownloadContext,
    origin: Option<&ContentOrigin>,
) -> Option<Duration> {
    let (credentials, repository) = (context.credentials.as_ref()?, origin?.repository()?);
    let checked = credentials
        .checked(repository, &context.shared.digest)
        .await?;
    (checked.offset > 0).then_some(checked.delay)
}

/// What a request is to its download.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestRole {
    /// A registry that sends the blob itself is asked for all of it.
    Plain,
    NeededRange,
    /// Other reads of the download are open.
    FurtherRange,
}

impl RequestRole {
    fn mark(self, request: RegistryRequest) -> RegistryRequest {
        match self {
            Self::Plain => request.plain(true),
            Self::NeededRange => request,
            Self::FurtherRange => request.further_range(),
        }
    }
}

/// Like [`open_blob`], for a blob or a file.
pub(super) async fn open_origin(
    upstreams: &Upstreams,
    credentials: Option<&CredentialCache>,
    origin: &ContentOrigin,
    digest: &Digest,
    (range, size): (Range<u64>, u64),
    role: RequestRole,
) -> Result<BlobBody, ReadError> {
    let located = match origin {
        ContentOrigin::File(located) => located.clone(),
        ContentOrigin::Repository(repository) => {
            let request = BlobRangeRequest::new(upstreams, repository, digest, (range, size))?;
            let request = BlobRangeRequest { role, ..request };
            return request.open(upstreams, credentials).await;
        }
    };
    let credential = credentials.map(|all| all.file(digest).ok_or(ReadError::NoCredential));
    let file = (upstreams.files().clone(), located, credential.transpose()?);
    let opened = parts::open(range, size, move |part| {
        let (files, located, credential) = file.clone();
        async move {
            match &credential {
                None => files.read(&located, part, size).await,
                Some(credential) => files.read_as(&located, (part, size), credential).await,
            }
        }
        .boxed()
    });
    opened.await.map_err(ReadError::Upstream)
}

/// Requests the bytes `range` of a blob of `size` bytes. With `credentials` it is private, and read
/// with a client's credential that upstream recently accepted.
pub fn open_blob<'a>(
    upstreams: &'a Upstreams,
    credentials: Option<&'a CredentialCache>,
    repository: &'a Repository,
    digest: &'a Digest,
    (range, size): (Range<u64>, u64),
) -> BoxFuture<'a, Result<BlobBody, ReadError>> {
    Box::pin(async move {
        let request = BlobRangeRequest::new(upstreams, repository, digest, (range, size))?;
        request.open(upstreams, credentials).await
    })
}

#[derive(Clone)]
struct BlobRangeRequest {
    upstream: Upstream,
    repository: Repository,
    digest: Digest,
    range: Range<u64>,
    size: u64,
    role: RequestRole,
}

impl BlobRangeRequest {
    fn new(
        upstreams: &Upstreams,
        repository: &Repository,
        digest: &Digest,
        (range, size): (Range<u64>, u64),
    ) -> Result<Self, ReadError> {
        let upstream = upstreams.get(&repository.registry);
        let upstream = upstream
            .ok_or_else(|| ReadError::Upstream(UpstreamError::unknown(&repository.registry)))?;
        Ok(Self {
            upstream,
            repository: repository.clone(),
            digest: *digest,
            range,
            size,
            role: RequestRole::NeededRange,
        })
    }

    async fn open(
        &self,
        upstreams: &Upstreams,
        credentials: Option<&CredentialCache>,
    ) -> Result<BlobBody, ReadError> {
        let Some(credentials) = credentials else {
            return self.as_node().await.map_err(ReadError::Upstream);
        };
        if let Some(checked) = credentials.checked(&self.repository, &self.digest).await
            && checked.range() == self.range
        {
            return Ok(BlobBody {
                ranged: self.range != (0..self.size),
                range: self.range.clone(),
                is_direct: false,
                is_cache_miss: false,
                stream: futures_util::stream::iter([Ok(checked.bytes)]).boxed(),
            });
        }
        Box::pin(self.as_any_client(credentials, upstreams.knows_storage())).await
    }

    async fn as_node(&self) -> Result<BlobBody, UpstreamError> {
        let request = self.clone();
        parts::open(self.range.clone(), self.size, move |part| {
            let it = request.clone();
            async move {
                let blob = RegistryRequest::public_blob(&it.repository.name, &it.digest);
                it.upstream
                    .download(it.role.mark(blob), part, it.size)
                    .await
            }
            .boxed()
        })
        .await
    }

    async fn as_client(&self, credential: Option<HeaderValue>) -> Result<BlobBody, UpstreamError> {
        let request = self.clone();
        parts::open(self.range.clone(), self.size, move |part| {
            let blob = RegistryRequest::get(
                &request.repository.name,
                RequestedObject::Blob(request.digest),
            )
            .authorized(credential.clone(), None);
            let it = request.clone();
            async move {
                it.upstream
                    .download(it.role.mark(blob), part, it.size)
                    .await
            }
            .boxed()
        })
        .await
    }

    /// Tries the credentials that clients have sent, and then new ones from their logins. Clients
    /// of one repository may each be shown other content.
    async fn as_any_client(
        &self,
        credentials: &CredentialCache,
        knows_storage: bool,
    ) -> Result<BlobBody, ReadError> {
        let began_at = Instant::now();
        let mut sent: Vec<_> = credentials
            .get(&self.repository)
            .into_iter()
            .map(Some)
            .collect();
        if sent.is_empty() && knows_storage {
            sent.push(None);
        }
        let mut failure = ReadError::NoCredential;
        for credential in sent {
            match self.as_client(credential.clone()).await {
                Err(error) if is_refusal(&error) => {
                    if let Some(refused) = credential.filter(|_| error.is_about_credentials()) {
                        credentials.drop_refused(&self.repository, &refused);
                    }
                    failure = ReadError::Upstream(error);
                }
                opened => return opened.map_err(ReadError::Upstream),
            }
        }
        for login in credentials.logins().of(&self.repository, self.digest) {
            match login.renew(&self.upstream, began_at).await {
                Ok(credential) => {
                    credentials.put(&self.repository, &credential, GRANT_LIFETIME);
                    match self.as_client(Some(credential)).await {
                        Err(error) if is_refusal(&error) => {}
                        opened => return opened.map_err(ReadError::Upstream),
                    }
                }
                Err(RenewalFailure::Unavailable) => failure = ReadError::NoToken,
                Err(RenewalFailure::Refused) => {}
            }
        }
        Err(failure)
    }
}

fn is_refusal(error: &UpstreamError) -> bool {
    matches!(
        error.kind(),
        UpstreamErrorKind::Denied | UpstreamErrorKind::NotFound
    )
}
