//! Where upstream has redirected a download's last request. Further ranges go there at once, which
//! saves the registry a request for each, and outlasts the client's token.
//!
//! Such a URL is a credential. It stays in the memory of its download, and is neither logged nor
//! sent to another node.
//!
//! A client that sends only the registry's token gives the mirror no way to renew it. Its private
//! blob is therefore read in parallel only from such a URL, and otherwise with one request.

use std::fmt;
use std::sync::Arc;

use http::header::{CONTENT_RANGE, RANGE};
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use reqwest::Response;
use url::Url;

use super::validate::{content_range, requested_range};

/// URLs in a row that fail at their first reuse, before no more are kept. Some are signed for one
/// request or one range.
const MAX_USELESS: u32 = 2;

/// Clones share the URL. The default belongs to no download, and keeps none.
#[derive(Clone, Default)]
pub(super) struct StorageUrl(Option<Arc<Mutex<StorageUrlState>>>);

#[derive(Default)]
struct StorageUrlState {
    /// By the URL that was requested.
    known: Option<(Url, RedirectTarget)>,
    /// The URLs that were kept since a reuse has last succeeded.
    unproven: u32,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct RedirectTarget {
    pub(super) url: Url,
    /// Whether no redirect has left the registry's own host.
    pub(super) home: bool,
}

impl fmt::Debug for StorageUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StorageUrl")
    }
}

impl StorageUrl {
    pub(super) fn of_download() -> Self {
        Self(Some(Arc::default()))
    }

    pub(super) fn is_known(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|state| state.lock().known.is_some())
    }

    /// Where a request for a range of `requested` can go.
    pub(super) fn target(&self, requested: &Url, headers: &HeaderMap) -> Option<RedirectTarget> {
        let state = self.0.as_ref()?.lock();
        let (of, target) = state.known.as_ref()?;
        (of == requested && headers.contains_key(RANGE)).then(|| target.clone())
    }

    /// A request for `requested` has ended at `target`, with this status.
    pub(super) fn record(&self, requested: &Url, target: RedirectTarget, status: StatusCode) {
        let Some(mut state) = self.0.as_ref().map(|state| state.lock()) else {
            return;
        };
        let is_new = state
            .known
            .as_ref()
            .is_none_or(|(of, known)| of != requested || known.url.origin() != target.url.origin());
        if is_new && status.is_success() && target.url != *requested && state.unproven < MAX_USELESS
        {
            state.known = Some((requested.clone(), target));
            state.unproven += 1;
        }
    }

    /// Whether the response of `target` stands: it has the range that `headers` ask for, or a rate
    /// limit. If not, the request goes to the registry.
    pub(super) fn accepts(
        &self,
        target: &RedirectTarget,
        headers: &HeaderMap,
        response: &Response,
    ) -> bool {
        let Some(mut state) = self.0.as_ref().map(|state| state.lock()) else {
            return false;
        };
        let sent = response.headers().get(CONTENT_RANGE);
        let sent = sent.and_then(|range| content_range(range.to_str().ok()?));
        match response.status() {
            StatusCode::PARTIAL_CONTENT
                if sent.map(|(range, _)| range) == requested_range(headers) =>
            {
                state.unproven = 0;
                true
            }
            StatusCode::TOO_MANY_REQUESTS => true,
            // The registry may know another host. The URL stays, since it may be the only
            // credential left.
            status if status.is_server_error() => false,
            _ => {
                state.known.take_if(|(_, known)| known == target);
                false
            }
        }
    }
}
