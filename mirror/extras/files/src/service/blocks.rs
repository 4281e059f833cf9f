//! Checks requests for files against the operator's [blocks](darner_mirror_name_lookup::blocked).

use darner_mirror_name_lookup::blocked::ContentBlocked;
use darner_mirror_upstream::NameInUrl;
use darner_proto::digest::Digest;
use http::{HeaderMap, Method};
use url::Url;

use super::FileService;

impl FileService {
    pub(crate) fn check_digest(&self, digest: &Digest) -> Result<(), ContentBlocked> {
        self.0.blocked.check_digest(digest)
    }

    /// Checks a request by URL, which may name content of an upstream. `response` has the host's
    /// headers once it has answered, since only they tell what a tag or a branch means.
    pub fn check_url(
        &self,
        method: &Method,
        url: &Url,
        response: &HeaderMap,
    ) -> Result<(), ContentBlocked> {
        let blocked = &self.0.blocked;
        let mut names = self.0.upstreams.names_in(method, url, response);
        let is_blocked = names.any(|name| match name {
            NameInUrl::Repository(repository) => blocked.repository(&repository),
            NameInUrl::Tag(repository, tag) => blocked.tag(&repository, &tag),
            NameInUrl::Digest(digest) => blocked.digest(&digest),
        });
        if is_blocked {
            return Err(ContentBlocked);
        }
        Ok(())
    }

    /// For a URL whose redirects this node follows. Where only the first response names the
    /// content, that is requested if there are any blocks. A failure is left to the request that
    /// follows.
    pub async fn check_redirect(&self, url: &Url) -> Result<(), ContentBlocked> {
        if self.0.blocked.is_empty() || !self.0.upstreams.has_names_in_redirect(url) {
            return Ok(());
        }
        let head = self.0.upstreams.files().head(url, false).await;
        head.map_or(Ok(()), |head| {
            self.check_url(&Method::HEAD, url, &head.headers)
        })
    }
}
