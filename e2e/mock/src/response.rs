//! A response, and how it is sent.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::{InjectedFault, MockLink, MockRequest};

#[derive(Debug, Clone)]
pub struct MockResponse {
    pub status: u16,
    /// `Content-Length` is added, unless it is set or the response is chunked.
    pub headers: HeaderMap,
    pub body: Bytes,
    pub is_chunked: bool,
    /// The time before anything is sent.
    pub after: Duration,
    /// The time without data in the middle of the body.
    pub pause: Duration,
    pub end: BodyEnd,
    /// The link that carries the body, and the counter of its sent bytes. Without it the body is
    /// sent at once.
    pub link: Option<(MockLink, Arc<AtomicU64>)>,
    /// Closes the connection instead of responding.
    pub disconnects: bool,
}

/// How a body ends, and after how many bytes.
#[derive(Debug, Clone, Copy)]
pub enum BodyEnd {
    Complete,
    Cut(usize),
    Stall(usize),
}

impl MockResponse {
    pub fn new(status: u16, body: impl Into<Bytes>) -> Self {
        Self {
            status,
            headers: HeaderMap::new(),
            body: body.into(),
            is_chunked: false,
            after: Duration::ZERO,
            pause: Duration::ZERO,
            end: BodyEnd::Complete,
            link: None,
            disconnects: false,
        }
    }

    pub fn typed(status: u16, media_type: &str, body: impl Into<Bytes>) -> Self {
        Self::new(status, body).with("content-type", media_type)
    }

    /// An error in the format of the distribution specification.
    pub fn refusal(status: u16) -> Self {
        let code = match status {
            401 => "UNAUTHORIZED",
            403 => "DENIED",
            404 => "NAME_UNKNOWN",
            429 => "TOOMANYREQUESTS",
            _ => "UNKNOWN",
        };
        Self::error(status, code)
    }

    pub(crate) fn error(status: u16, code: &str) -> Self {
        let body =
            format!(r#"{{"errors":[{{"code":"{code}","message":"as the test wants it"}}]}}"#);
        Self::typed(status, "application/json", body)
    }

    /// Adds or replaces a header.
    pub fn with(mut self, name: &'static str, value: impl AsRef<[u8]>) -> Self {
        let value = HeaderValue::from_bytes(value.as_ref()).expect("the header's value is valid");
        self.headers.insert(HeaderName::from_static(name), value);
        self
    }

    pub fn without(mut self, name: &str) -> Self {
        self.headers.remove(name);
        self
    }

    /// Without `Content-Length`.
    pub fn chunked(mut self) -> Self {
        self.is_chunked = true;
        self
    }

    /// Closes the connection after exactly this many bytes of the body.
    pub fn cut_after(mut self, bytes: usize) -> Self {
        self.end = BodyEnd::Cut(bytes);
        self
    }

    /// Sends this many bytes of the body, then nothing, without closing the connection.
    pub fn stall_after(mut self, bytes: usize) -> Self {
        self.end = BodyEnd::Stall(bytes);
        self
    }

    /// Changes the first byte of the body.
    pub fn corrupted(mut self) -> Self {
        let mut body = self.body.to_vec();
        body.iter_mut().take(1).for_each(|byte| *byte ^= 1);
        self.body = body.into();
        self
    }

    /// What a fault makes of this response.
    ///
    /// # Panics
    /// For a redirect, which needs a second host.
    pub fn with_fault(self, fault: Option<InjectedFault>) -> Self {
        match fault {
            // The range is removed from the request.
            None | Some(InjectedFault::IgnoreRange) => self,
            Some(InjectedFault::Status(200)) => Self::typed(200, "text/html", "<h1>Back soon</h1>"),
            Some(InjectedFault::Status(status)) => Self::refusal(status),
            Some(InjectedFault::Limited(seconds)) => {
                Self::refusal(429).with("retry-after", seconds.to_string())
            }
            Some(InjectedFault::Cut(at)) => self.cut_after(at as usize),
            Some(InjectedFault::Stall(at)) => self.stall_after(at as usize),
            Some(InjectedFault::Corrupt) => self.corrupted(),
            Some(InjectedFault::Late(seconds)) => Self {
                after: Duration::from_secs(seconds),
                ..self
            },
            Some(InjectedFault::Silent) => Self {
                after: Duration::MAX,
                ..self
            },
            Some(InjectedFault::Quota(remaining)) => self.with(
                "ratelimit",
                format!("limit=100, remaining={remaining}, reset=3600"),
            ),
            Some(InjectedFault::Redirect) => panic!("this server has no second host"),
        }
    }

    /// The part of the body that `request` asks for. `If-Range` is not evaluated.
    pub fn ranged(mut self, request: &MockRequest) -> Self {
        let size = self.body.len();
        let suffix = request.header("range").strip_prefix("bytes=-");
        let suffix =
            suffix.and_then(|length| Some((size.saturating_sub(length.parse().ok()?), size)));
        match request.range().or(suffix) {
            None => self.with("accept-ranges", "bytes"),
            Some((first, last)) if first >= size || first > last => {
                Self::new(416, "").with("content-range", format!("bytes */{size}"))
            }
            Some((first, last)) => {
                let last = last.min(size - 1);
                (self.status, self.body) = (206, self.body.slice(first..=last));
                self.with("content-range", format!("bytes {first}-{last}/{size}"))
            }
        }
    }
}
