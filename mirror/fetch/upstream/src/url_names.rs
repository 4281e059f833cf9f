//! Finds the repositories, tags and digests that a request by URL reads, so that rules about them
//! also apply to files.

use darner_proto::digest::Digest;
use darner_proto::hub::{REGISTRY, Revision};
use darner_proto::name::{Reference, Repository, Tag};
use http::header::AsHeaderName;
use http::{HeaderMap, Method};
use percent_encoding::percent_decode_str;
use url::Url;

use super::Upstreams;
use super::hub::request::{self, ModelObject};
use super::hub::{COMMIT, LINKED_ETAG};
use super::validate::CONTENT_DIGEST;

/// One of the names of the content at a URL.
#[derive(Debug)]
pub enum NameInUrl {
    Repository(Repository),
    Tag(Repository, Tag),
    Digest(Digest),
}

impl Upstreams {
    /// The names in `url` and in the headers of its `response`; none unless the request reads
    /// content of an upstream.
    pub fn names_in(
        &self,
        method: &Method,
        url: &Url,
        response: &HeaderMap,
    ) -> impl Iterator<Item = NameInUrl> {
        let of_image = self.names_of_image(method, url, response);
        let of_model = self.names_of_model(method, url, response);
        of_image.into_iter().chain(of_model).flatten()
    }

    /// Whether a redirect from `url` has names that the final response lacks, as the hub's has a
    /// file's commit and hash.
    pub fn has_names_in_redirect(&self, url: &Url) -> bool {
        self.revision_at(&Method::HEAD, url).is_some()
    }

    fn names_of_image(
        &self,
        method: &Method,
        url: &Url,
        response: &HeaderMap,
    ) -> Option<Vec<NameInUrl>> {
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
            registry: self.any_registry_at(url)?,
            name: name.parse().ok()?,
        };
        let requested = match reference.parse().ok()? {
            Reference::Tag(tag) => NameInUrl::Tag(repository.clone(), tag),
            Reference::Digest(digest) => NameInUrl::Digest(digest),
        };
        let mut names = vec![requested, NameInUrl::Repository(repository)];
        let digest = text(response, CONTENT_DIGEST).parse();
        names.extend(digest.map(NameInUrl::Digest));
        Some(names)
    }

    fn names_of_model(
        &self,
        method: &Method,
        url: &Url,
        response: &HeaderMap,
    ) -> Option<Vec<NameInUrl>> {
        let revision = self.revision_at(method, url)?;
        let commit = Some(revision.at(text(response, COMMIT))).filter(Revision::is_commit);
        let repositories = commit.iter().chain([&revision]).filter_map(|revision| {
            Some(NameInUrl::Repository(Repository {
                registry: REGISTRY.parse().ok()?,
                name: revision.name()?,
            }))
        });
        let hash = text(response, LINKED_ETAG).trim_matches('"');
        let digest = Digest::from_hex("sha256", hash).map(NameInUrl::Digest);
        Some(repositories.chain(digest).collect())
    }

    /// `None` unless the request reads a repository of the hub.
    fn revision_at(&self, method: &Method, url: &Url) -> Option<Revision> {
        let base = self.get(&REGISTRY.parse().ok()?)?.at_hub("")?;
        let path = if url.origin() == base.origin() {
            url.path().strip_prefix(base.path().trim_end_matches('/'))?
        } else {
            (url.host_str() == Some(REGISTRY)).then_some(url.path())?
        };
        let request = request::parse(method, path, url.query().unwrap_or_default())?;
        (request.object != ModelObject::Write).then_some(request.revision)
    }
}

/// The value of a header; empty if it is missing or no text.
fn text(headers: &HeaderMap, name: impl AsHeaderName) -> &str {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default()
}
