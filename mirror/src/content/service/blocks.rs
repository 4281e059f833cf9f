//! Checks content against the operator's [blocks](crate::content::blocked).

use darner_mirror_upstream::hub::request::{self, ModelObject};
use darner_mirror_upstream::hub::{COMMIT, LINKED_ETAG};
use darner_proto::digest::Digest;
use darner_proto::hub::{REGISTRY, Revision};
use darner_proto::name::{Reference, Repository};
use http::{HeaderMap, Method};
use percent_encoding::percent_decode_str;
use url::Url;

use super::{ContentService, Descriptor};

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the rules of this cluster block this content")]
pub(crate) struct ContentBlocked;

impl ContentService {
    /// Whether the rules block this content, wherever it comes from.
    pub(crate) fn is_blocked(&self, digest: &Digest) -> bool {
        self.0.blocked.digest(digest)
    }

    pub(crate) fn is_repository_blocked(&self, repository: &Repository) -> bool {
        self.0.blocked.repository(repository)
    }

    /// See [`Blocklist::in_all`](crate::content::blocked::Blocklist::in_all).
    pub(crate) fn is_blocked_in_all<'a>(
        &self,
        digest: &Digest,
        repositories: impl ExactSizeIterator<Item = &'a Repository>,
    ) -> bool {
        self.0.blocked.in_all(digest, repositories)
    }

    pub(crate) fn check_digest(&self, digest: &Digest) -> Result<(), ContentBlocked> {
        if self.is_blocked(digest) {
            return Err(ContentBlocked);
        }
        Ok(())
    }

    /// A descriptor may be older than a block, so each use of one is checked.
    pub(crate) fn check(&self, content: &Descriptor) -> Result<(), ContentBlocked> {
        let repository = content.repository();
        if repository.is_some_and(|repository| self.is_repository_blocked(repository)) {
            return Err(ContentBlocked);
        }
        self.check_digest(&content.digest)
    }

    /// Checks a request by URL, which may name content of a registry or of the hub. `response` has the host's headers once
    /// it has answered, since only they tell what a tag or a branch means.
    pub(crate) fn check_url(
        &self,
        method: &Method,
        url: &Url,
        response: &HeaderMap,
    ) -> Result<(), ContentBlocked> {
        let is_blocked = self.is_image_url_blocked(method, url, response) == Some(true)
            || self.is_hub_url_blocked(method, url, response) == Some(true);
        if is_blocked {
            return Err(ContentBlocked);
        }
        Ok(())
    }

    /// For a URL whose redirects this node follows. The hub names a file's commit and hash only in its first response, so
    /// that is requested if there are any blocks. A failure is left to the request that follows.
    pub(crate) async fn check_redirect(&self, url: &Url) -> Result<(), ContentBlocked> {
        let is_of_hub = || {
            self.is_hub_url_blocked(&Method::HEAD, url, &HeaderMap::new())
                .is_some()
        };
        if self.0.blocked.is_empty() || !is_of_hub() {
            return Ok(());
        }
        let hosts = self.0.public.parts().upstreams.files();
        let head = hosts.head(url, false).await;
        head.map_or(Ok(()), |head| {
            self.check_url(&Method::HEAD, url, &head.headers)
        })
    }

    /// `None` unless the request reads a manifest or a blob of a registry.
    fn is_image_url_blocked(
        &self,
        method: &Method,
        url: &Url,
        response: &HeaderMap,
    ) -> Option<bool> {
        let path = url
            .path()
            .strip_prefix("/v2/")
            .filter(|_| method.is_safe())?;
        let path = percent_decode_str(path).decode_utf8().ok()?;
        let (rest, reference) = path.rsplit_once('/')?;
        let name = rest
            .strip_suffix("/manifests")
            .or(rest.strip_suffix("/blobs"))?;
        let repository = Repository {
            registry: self.0.public.parts().upstreams.any_registry_at(url)?,
            name: name.parse().ok()?,
        };
        let is_named = match reference.parse().ok()? {
            Reference::Tag(tag) => self.0.blocked.tag(&repository, &tag),
            Reference::Digest(digest) => self.is_blocked(&digest),
        };
        let digest = text(response, "docker-content-digest").parse();
        Some(
            is_named
                || self.is_repository_blocked(&repository)
                || digest.is_ok_and(|digest| self.is_blocked(&digest)),
        )
    }

    /// `None` unless the request reads a repository of the hub.
    fn is_hub_url_blocked(&self, method: &Method, url: &Url, response: &HeaderMap) -> Option<bool> {
        let hub = self
            .0
            .public
            .parts()
            .upstreams
            .get(&REGISTRY.parse().ok()?)?;
        let base = hub.at_hub("")?;
        let path = if url.origin() == base.origin() {
            url.path().strip_prefix(base.path().trim_end_matches('/'))?
        } else {
            Some(url.path()).filter(|_| url.host_str() == Some(REGISTRY))?
        };
        let request = request::parse(method, path, url.query().unwrap_or_default());
        let revision = request
            .filter(|it| it.object != ModelObject::Write)?
            .revision;
        let is_covered = |revision: &Revision| {
            revision.name().is_some_and(|name| {
                let registry = hub.name().clone();
                self.is_repository_blocked(&Repository { registry, name })
            })
        };
        let commit = revision.at(text(response, COMMIT.as_str()));
        let hash = text(response, LINKED_ETAG.as_str()).trim_matches('"');
        Some(
            is_covered(&revision)
                || (commit.is_commit() && is_covered(&commit))
                || Digest::from_hex("sha256", hash).is_ok_and(|digest| self.is_blocked(&digest)),
        )
    }
}

/// The value of a header; empty if it is missing or no text.
fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default()
}
