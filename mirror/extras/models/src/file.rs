//! Serves a file as a blob of its revision's repository.
//!
//! A public file is read anonymously, for all nodes. If the hub refuses or limits that, it is read
//! with the client's token, like a file of a gated model. If no source delivers a file with its
//! hash, the client gets the hub's refusal, or 502. It is not sent on to the hub's unverified copy.
//! If the commit of a cached branch turns out missing, the file comes from the branch's new commit.

use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::http::{HeaderMap, Method, Response, StatusCode, header};
use axum::response::IntoResponse as _;
use darner_mirror_content::{ClientKind, Descriptor, OpenError, ResolveError};
use darner_mirror_files::FileRequest;
use darner_mirror_middleware::layers::access_log::RequestedName;
use darner_mirror_middleware::layers::admission::hold;
use darner_mirror_middleware::layers::metrics::{RequestFailure, RequestKind};
use darner_mirror_middleware::refusal::TextRefusal;
use darner_mirror_middleware::respond::{ContentCall, Reply, conditions, respond};
use darner_mirror_upstream::files::FILE_HEADERS_TIMEOUT;
use darner_mirror_upstream::hub::listing::HubFile;
use darner_proto::digest::Digest;
use darner_proto::hub::Revision;
use darner_proto::peer::ResolveTarget;
use darner_service::traces::TraceParent;
use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep};
use url::Url;

use crate::doubts::HubVerdict;
use crate::lists::KnownRevision;
use crate::{ModelCall, NotShared, answers, caller};

/// `huggingface_hub` reads larger files only by Xet, the hub's own transfer protocol.
const MAX_PYTHON_DOWNLOAD: u64 = 50_000_000_000;
/// Its first version with Xet.
const FIRST_WITH_XET: (u32, u32) = (0, 30);
/// After this wait for the first byte, the mirror checks whether the hub refuses anonymous clients.
const CHECK_REFUSAL_AFTER: Duration = Duration::from_secs(2);

/// One client's request for a file that has content.
struct ModelFileCall<'a> {
    call: &'a ModelCall<'a>,
    /// As the client names it.
    revision: &'a Revision,
    path: &'a str,
    known: &'a KnownRevision,
    /// As the list has it.
    listed: Descriptor,
    described: HeaderMap,
}

impl ModelCall<'_> {
    pub(crate) async fn file(
        &self,
        revision: &Revision,
        known: &KnownRevision,
        path: &str,
        file: &HubFile,
    ) -> Result<Response<Body>, NotShared> {
        let content = &self.models.content;
        let listed = file
            .digest
            .map(|digest| content.listed_blob(&known.manifest, digest, file.size));
        let listed = listed.transpose()?;
        let described = answers::of_file(&known.commit.revision, file);
        if conditions::is_known(&self.head.headers, &described) {
            return Ok(conditions::not_modified(answers::empty(described)));
        }
        if file.size == 0 {
            return Ok(answers::empty(described));
        }
        let listed = listed.ok_or(NotShared::Unknown)?;
        if self.needs_xet(file) {
            return Err(NotShared::Unknown);
        }
        if !known.manifest.is_private() {
            self.hub
                .learn_public_path(&known.commit, listed.digest, path)
                .await;
        }
        let call = ModelFileCall {
            call: self,
            revision,
            path,
            known,
            listed,
            described,
        };
        Box::pin(call.serve()).await
    }

    /// Whether the request begins a download that the client would refuse without the hub's own
    /// headers.
    fn needs_xet(&self, file: &HubFile) -> bool {
        file.size > MAX_PYTHON_DOWNLOAD
            && self.head.method == Method::HEAD
            && self.python_version() >= Some(FIRST_WITH_XET)
    }

    /// Whether the request resumes a download of the hub's Python client, which starts anew when it
    /// gets a whole file (older versions fail, since the size is wrong). The same library's file
    /// system takes any response for the range that it asked for. Only a download begins with
    /// `HEAD`, so that is remembered.
    async fn can_restart(&self, file: &Digest) -> bool {
        if let Some(key) = self.announcement(file)
            && self.head.method == Method::HEAD
        {
            self.models.announced.insert(key, ()).await;
        }
        let range = self.head.headers.get(header::RANGE);
        range.is_some_and(|range| range.as_bytes().ends_with(b"-")) && self.is_announced(file)
    }

    fn announcement(&self, file: &Digest) -> Option<(Digest, Digest)> {
        Some((*file, Digest::sha256(self.python_agent()?.as_bytes())))
    }

    fn is_announced(&self, file: &Digest) -> bool {
        let key = self.announcement(file);
        key.is_some_and(|key| self.models.announced.contains_key(&key))
    }

    /// The hub's response to a `HEAD` with these headers.
    pub(crate) async fn head_at_hub(&self, url: &Url, headers: &HeaderMap) -> Response<Body> {
        let head = FileRequest {
            method: &Method::HEAD,
            url,
            headers,
            ..self.file_request()
        };
        self.forward(&head, None).await
    }
}

impl ModelFileCall<'_> {
    async fn serve(&self) -> Result<Response<Body>, NotShared> {
        let (accounting, repository) = (&self.call.models.accounting, &self.known.repository);
        let object = format!("blobs/{}", self.listed.digest);
        TraceParent::current().text("darner.repository", repository);
        TraceParent::current().text("darner.object", &object);
        let last_attempt = Instant::now() + FILE_HEADERS_TIMEOUT;
        loop {
            let deadline = accounting.deadline();
            let permit = accounting.admit(self.call.pull).await;
            let sent = if permit.is_some() {
                self.attempt(deadline).await
            } else {
                Err(OpenError::TimedOut)
            };
            let reply = match sent {
                Ok(reply) => reply,
                Err(OpenError::Blocked) => {
                    accounting.metrics.failed(RequestFailure::Blocked);
                    self.call.blocked().into()
                }
                // A container runtime would now try the registry. These clients have no other
                // source, so they keep waiting for a slow one.
                Err(_) if (deadline..last_attempt).contains(&Instant::now()) => continue,
                Err(error) => {
                    accounting.metrics.failed(RequestFailure::Source);
                    Reply::from(match error {
                        OpenError::CannotResume => TextRefusal::from(error).into_response(),
                        _ => self.explain_failure().await?,
                    })
                }
            };
            let mut response = (Extension(RequestKind::Blob), reply).into_response();
            RequestedName::set(&mut response, &format_args!("{repository}/{object}"));
            return Ok(hold(response, self.call.outlet, permit));
        }
    }

    /// The hub's own refusal of the commit's file, if it has one. The file's bytes are never passed
    /// on, since they would not be verified.
    async fn explain_failure(&self) -> Result<Response<Body>, NotShared> {
        let (call, commit) = (self.call, &self.known.present_commit());
        let url = call.hub.at_hub(&commit.file(self.path));
        let url = url.ok_or(NotShared::Unknown)?;
        let mut response = call.head_at_hub(&url, &call.head.headers).await;
        let verdict = HubVerdict::of(&response);
        call.models.doubts.observe(commit, &verdict).await;
        // A client that has the old file's headers or first bytes would take the new file for it.
        let has_begun =
            call.is_announced(&self.listed.digest) || call.head.headers.contains_key(header::RANGE);
        if verdict == HubVerdict::Missing && !self.revision.is_commit() && !has_begun {
            return Err(NotShared::Rewritten);
        }
        if response.status().is_client_error() || response.status().is_server_error() {
            response.headers_mut().remove(header::CONTENT_LENGTH);
            return Ok(call.relocated(response));
        }
        let message = "no source delivered this file with the hash that the hub lists for it; \
            see the mirror's log";
        Ok(TextRefusal::new(StatusCode::BAD_GATEWAY, message).into_response())
    }

    async fn attempt(&self, deadline: Instant) -> Result<Reply, OpenError> {
        let (content, repository) = (&self.call.models.content, &self.known.repository);
        let send = |is_private| self.send(is_private, deadline).boxed();
        if self.listed.is_private() || self.call.authorization().is_none() {
            return send(self.listed.is_private()).await;
        }
        // The last file needed a token.
        if content.is_known_private(repository) && !content.is_stored(&self.listed) {
            match send(true).await {
                Err(OpenError::NoSource) => {}
                sent => return sent,
            }
        }
        let is_refused = async {
            sleep(CHECK_REFUSAL_AFTER).await;
            self.is_refused_anonymously().await
        };
        let error = tokio::select! {
            sent = send(false) => match sent {
                Err(error @ (OpenError::NoSource | OpenError::Upstream(_))) => Some(error),
                sent => return sent,
            },
            true = is_refused => None,
        };
        if error == Some(OpenError::NoSource)
            && !content.is_withdrawn(repository, None)
            && !self.is_refused_anonymously().await
        {
            return Err(OpenError::NoSource);
        }
        send(true).await
    }

    async fn is_refused_anonymously(&self) -> bool {
        let (call, anonymous) = (self.call, HeaderMap::new());
        let status = call.head_at_hub(call.url, &anonymous).await.status();
        matches!(status.as_u16(), 401 | 403 | 429)
    }

    async fn send(&self, is_private: bool, deadline: Instant) -> Result<Reply, OpenError> {
        let (call, digest) = (self.call, &self.listed.digest);
        let blob = match self.resolve(is_private, deadline).await {
            Ok(blob) => blob,
            Err(ResolveError::Blocked) => return Err(OpenError::Blocked),
            Err(error) => {
                tracing::warn!(source = %self.known.repository, %digest, ?error, "cannot resolve a file of a model");
                return Err(OpenError::NoSource);
            }
        };
        let request = ContentCall {
            method: &call.head.method,
            headers: &call.head.headers,
            client: ClientKind::Trusting,
            multipart: true,
            can_restart: call.can_restart(digest).await,
            deadline,
            outlet: call.outlet,
            pull: call.pull,
        };
        respond(&call.models.content, request, &blob, &self.described).await
    }

    async fn resolve(
        &self,
        is_private: bool,
        deadline: Instant,
    ) -> Result<Descriptor, ResolveError> {
        let (content, listed) = (&self.call.models.content, &self.listed);
        let target = ResolveTarget::Blob(listed.digest);
        if is_private {
            let caller = caller(self.call.authorization(), deadline);
            return content
                .resolve_with_credentials(listed, &target, caller)
                .await;
        }
        // The files of a long list have no links, so each look-up would ask the hub.
        if self.known.listing.parts.is_some() {
            return Ok(listed.clone());
        }
        content
            .resolve_listed(listed, &target, caller(None, deadline))
            .await
    }
}
