//! A version of a file according to its host, and its key in the cluster.

use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto::file::{ContentOrigin, FileLocation};
use http::{HeaderMap, StatusCode};
use url::Url;

use crate::content::service::Descriptor;
use crate::sources::upstream::files::{FileHead, Files};

/// A version that may be shared.
#[derive(Debug)]
pub(crate) struct FileVersion {
    pub(crate) content: Descriptor,
    pub(crate) headers: HeaderMap,
}

impl FileVersion {
    /// The version that `head` describes, stored by `digest` if the client gave one; `None` if it
    /// has no validator or must not be shared.
    pub(crate) fn of(
        head: FileHead,
        hosts: &Files,
        url: &Url,
        digest: Option<Digest>,
    ) -> Option<Self> {
        let size = head.size.filter(|size| *size > 0)?;
        if head.status != StatusCode::OK || !head.shared {
            return None;
        }
        let canonical = hosts.canonical(url);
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
        Some(Self {
            content: Descriptor::public(key, size, Some(ContentOrigin::File(Arc::new(located)))),
            headers: head.headers,
        })
    }
}

/// Fragments are not sent to servers.
fn without_fragment(url: &Url) -> &str {
    let text = url.as_str();
    text.split('#').next().unwrap_or(text)
}
