//! A client without access that asks a node for content in every way that the node offers.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::{Bytes, BytesMut};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{PATH_PREFIX, PRIVATE_PREFIX, ResolveMode, ResolveRequest, ResolveTarget};
use darner_proto::wire;
use futures_util::future::try_join_all;
use prost::Message as _;
use reqwest::{Client, Proxy, RequestBuilder};

use crate::clients::http::ACCEPT;
use crate::darner::Darner;
use crate::wait::WAIT_LIMIT;

/// Bytes of the first piece, after the headers that layers have in common.
const SAMPLE: Range<usize> = 2048..2096;

/// Content that a stranger asks for.
#[derive(Debug, Clone)]
pub struct Wanted {
    pub source: Repository,
    pub target: ResolveTarget,
    pub digest: Digest,
    pub bytes: Bytes,
    /// Its address at the registry or hub.
    pub url: String,
    /// For a file of a model: its path below a node's `/hf`.
    pub hub_path: Option<String>,
}

/// Asks one node, which must be in plain text for the pieces listener to answer.
#[derive(Debug)]
pub struct Stranger<'a> {
    node: &'a Darner,
    http: Client,
    /// `None` if the node has no proxy.
    proxied: Option<Client>,
}

impl Wanted {
    /// Whether `body` has all of a short content, or some early bytes of a long one.
    pub fn is_in(&self, body: &[u8]) -> bool {
        let sample = self.bytes.get(SAMPLE).unwrap_or(&self.bytes);
        memchr::memmem::find(body, sample).is_some()
    }
}

impl<'a> Stranger<'a> {
    pub fn new(node: &'a Darner) -> Result<Self> {
        let client = || Client::builder().no_proxy().timeout(WAIT_LIMIT);
        let proxy = node.url("proxy").ok();
        let proxied = proxy.map(|proxy| client().proxy(Proxy::all(proxy)?).build());
        Ok(Self {
            node,
            http: client().build()?,
            proxied: proxied.transpose()?,
        })
    }

    /// Whether the registry or hub itself gives the content to a client with this token, or without
    /// one.
    pub async fn gets_directly(&self, wanted: &Wanted, token: &str) -> Result<bool> {
        let request = || self.http.get(&wanted.url);
        Ok(wanted.is_in(&body(request()).await?)
            || wanted.is_in(&body(request().bearer_auth(token)).await?))
    }

    /// The ways in which the node gives the content away. `token` is one that gives no access.
    pub async fn leaks(&self, wanted: &Wanted, token: &str) -> Result<Vec<String>> {
        let Wanted {
            source,
            digest,
            url,
            ..
        } = wanted;
        let front = self.node.url("registry")?;
        let object = match &wanted.target {
            ResolveTarget::Manifest(reference) => format!("manifests/{reference}"),
            ResolveTarget::Blob(digest) => format!("blobs/{digest}"),
        };
        let file = || {
            self.http
                .get(format!("{front}/file"))
                .header("darner-url", url)
        };
        let mut requests = vec![
            (
                "registry",
                self.http.get(format!("{front}/v2/{source}/{object}")),
            ),
            ("file by URL", file()),
            (
                "file by URL and digest",
                file().header("darner-digest", digest.to_string()),
            ),
            (
                "file by digest",
                self.http.get(format!("{front}/file/{digest}")),
            ),
        ];
        requests.extend(
            self.proxied
                .iter()
                .map(|proxied| ("proxy", proxied.get(url))),
        );
        if let Some(path) = &wanted.hub_path {
            let pods = self.node.url("models")?;
            requests.push(("models", self.http.get(format!("{front}/hf/{path}"))));
            requests.push((
                "models for pods",
                self.http.get(format!("{pods}/hf/{path}")),
            ));
        }
        let mut leaks = self.leaks_to_peers(wanted).await?;
        let mut attempts = Vec::new();
        for (way, request) in requests {
            let request = request.header("accept", ACCEPT);
            let with_token = request.try_clone().context("a request without a body")?;
            attempts.push((way.to_owned(), request));
            attempts.push((format!("{way} with a token"), with_token.bearer_auth(token)));
        }
        let attempts = attempts.into_iter().map(async |(way, request)| {
            let body = body(request).await.with_context(|| way.clone())?;
            anyhow::Ok(wanted.is_in(&body).then_some(way))
        });
        leaks.extend(try_join_all(attempts).await?.into_iter().flatten());
        Ok(leaks)
    }

    /// As [`Stranger::leaks`], for the pieces listener alone.
    pub async fn leaks_to_peers(&self, wanted: &Wanted) -> Result<Vec<String>> {
        let Wanted { source, digest, .. } = wanted;
        let (pieces, size) = (self.node.url("pieces")?, wanted.bytes.len());
        let Repository {
            registry,
            name: repository,
        } = source;
        let mut leaks = Vec::new();
        for prefix in [PATH_PREFIX, PRIVATE_PREFIX] {
            let task = format!("{pieces}{prefix}/tasks/{digest}");
            // A seed starts a download for this, and ends the stream when the download ends.
            let query = format!("size={size}&registry={registry}&repository={repository}");
            body(self.http.get(format!("{task}/availability?{query}"))).await?;
            if wanted.is_in(&body(self.http.get(format!("{task}/pieces?want=0-0"))).await?) {
                leaks.push(format!("{prefix} pieces"));
            }
        }
        if let ResolveTarget::Manifest(reference) = &wanted.target {
            for reference in [reference.clone(), Reference::Digest(*digest)] {
                for mode in [ResolveMode::Held, ResolveMode::Removed, ResolveMode::Owner] {
                    let request = ResolveRequest {
                        repository: source.clone(),
                        target: ResolveTarget::Manifest(reference.clone()),
                        mode,
                        backoff: Duration::ZERO,
                        attempts: None,
                    };
                    let request = wire::ResolveRequest::from(&request).encode_to_vec();
                    let resolve = self.http.post(format!("{pieces}{PATH_PREFIX}/resolve"));
                    if wanted.is_in(&body(resolve.body(request)).await?) {
                        leaks.push(format!("resolve {reference} as {mode:?}"));
                    }
                }
            }
        }
        Ok(leaks)
    }
}

/// What arrives of a response, whatever its status, until it ends or is cut. Silence is an error:
/// it proves nothing.
async fn body(request: RequestBuilder) -> Result<Bytes> {
    let mut received = BytesMut::new();
    let read = async {
        let mut response = request.send().await?;
        while let Some(chunk) = response.chunk().await? {
            received.extend_from_slice(&chunk);
        }
        Ok::<_, reqwest::Error>(())
    };
    match read.await {
        Err(error) if error.is_timeout() || error.is_connect() || error.is_builder() => {
            Err(error.into())
        }
        _ => Ok(received.freeze()),
    }
}
