//! A version of a file according to its host, and its key in the cluster.

use std::sync::Arc;
use std::time::Duration;

use darner_mirror_content::Descriptor;
use darner_mirror_upstream::files::FileHead;
use darner_proto::digest::Digest;
use darner_proto::file::{ContentOrigin, FileLocation, Validator};
use http::{HeaderMap, StatusCode};
use tokio::time::{Instant, timeout_at};
use url::Url;

use super::FileService;

/// How long a download may use a client's credentials.
const CREDENTIAL_LIFETIME: Duration = Duration::from_secs(300);

/// A version that may be shared.
#[derive(Debug)]
pub struct FileVersion {
    pub content: Descriptor,
    pub headers: HeaderMap,
}

impl FileService {
    /// The version that `head` describes, stored by `digest` if the client gave one; `None` if it
    /// has no validator or must not be shared.
    pub fn describe_version(
        &self,
        head: FileHead,
        url: &Url,
        digest: Option<Digest>,
    ) -> Option<FileVersion> {
        let size = head.size.filter(|size| *size > 0)?;
        if head.status != StatusCode::OK || !head.shared {
            return None;
        }
        let canonical = self.0.upstreams.files().canonical(url);
        // Any client that knows a digest can read the file stored by it. A file at a URL that may
        // contain a secret is therefore not stored by digest.
        let open = canonical.query().is_none() && canonical.as_str() == without_fragment(url);
        let key = match (digest, &head.validator) {
            (Some(digest), _) if open => digest,
            (_, Some(validator)) => validator.key(canonical.as_str(), size),
            (_, None) => return None,
        };
        let located = FileLocation {
            url: without_fragment(url).to_owned(),
            validator: head.validator,
        };
        Some(FileVersion {
            content: Descriptor::public(key, size, Some(ContentOrigin::File(Arc::new(located)))),
            headers: head.headers,
        })
    }

    /// The version that the host has for a client with these headers, for the private store; `None`
    /// if it cannot be cached. Only a strong entity tag promises all clients the same bytes.
    pub(crate) async fn resolve_private_version(
        &self,
        url: &Url,
        client_headers: HeaderMap,
        deadline: Instant,
    ) -> Option<FileVersion> {
        let credentials = self.0.checker.as_ref()?.access().credentials();
        // User names in a URL would be stored with the file.
        if !url.username().is_empty() || url.password().is_some() {
            return None;
        }
        let hosts = self.0.upstreams.files();
        let head = timeout_at(deadline, hosts.head_as(url, &client_headers)).await;
        let head = head.ok()?.ok()?;
        if !matches!(head.validator, Some(Validator::Tag(_))) {
            return None;
        }
        let version = self.describe_version(head, url, None)?;
        credentials.put_file(version.content.digest, client_headers, CREDENTIAL_LIFETIME);
        Some(FileVersion {
            content: version.content.into_private(),
            ..version
        })
    }
}

/// Fragments are not sent to servers.
fn without_fragment(url: &Url) -> &str {
    let text = url.as_str();
    text.split('#').next().unwrap_or(text)
}
