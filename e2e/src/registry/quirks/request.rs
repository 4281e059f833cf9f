//! A request to a registry with a quirk, and what the registry remembers of earlier ones.

use std::ops::Deref;

use darner_mock::{MockRequest, MockResponse, RegistryContent};
use http::header::{AUTHORIZATION, RANGE};

#[derive(Debug, Clone)]
pub struct QuirkRequest {
    pub(super) received: MockRequest,
    /// Whether the same client has sent the same request before.
    pub is_repeated: bool,
    /// How many requests for ranges of this path came before.
    pub earlier_ranges: usize,
    pub(super) content: RegistryContent,
    /// Whether the first tokens have expired.
    pub tokens_expired: bool,
    /// Whether it came to the other host rather than the registry.
    pub is_other: bool,
    /// The URLs of the registry and of the other host.
    pub hosts: [String; 2],
}

impl Deref for QuirkRequest {
    type Target = MockRequest;

    fn deref(&self) -> &MockRequest {
        &self.received
    }
}

impl QuirkRequest {
    pub fn has_range(&self) -> bool {
        self.headers.contains_key(RANGE)
    }

    /// The normal answer if the request had no range.
    pub fn without_range(&self) -> MockResponse {
        let mut request = self.received.clone();
        request.headers.remove(RANGE);
        super::content::plain(&self.content, &request)
    }

    /// The value of the `Authorization` header.
    pub fn authorization(&self) -> Option<&str> {
        self.headers.get(AUTHORIZATION)?.to_str().ok()
    }

    /// The URL of the requested host.
    pub fn host(&self) -> &str {
        &self.hosts[usize::from(self.is_other)]
    }
}
