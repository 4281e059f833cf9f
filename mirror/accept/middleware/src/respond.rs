//! Answers a `GET` or `HEAD` for a blob or a file: conditions, ranges and the status, once for all
//! front ends.

pub mod conditions;
mod multipart;
pub mod range;

use std::ops::Range;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header};
use axum::response::IntoResponse;
use darner_mirror_content::observer::ObservedRequest;
use darner_mirror_content::{
    ClientKind, ContentBody, ContentService, Descriptor, OpenError, ServedFrom,
};
use darner_mirror_listeners::BodyOutlet;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use multipart::Multipart;
use range::{WantedRange, wanted};

/// Names the source of the first byte.
pub const SOURCE: HeaderName = HeaderName::from_static("x-darner-source");

/// A client's request for content.
#[derive(Debug, Clone, Copy)]
pub struct ContentCall<'a> {
    pub method: &'a Method,
    pub headers: &'a HeaderMap,
    pub client: ClientKind,
    /// Whether several ranges are answered in parts. Otherwise the client gets the whole content,
    /// as the specification allows.
    pub multipart: bool,
    /// Whether the client starts anew if it requests the rest of a content and gets all of it.
    /// Others would join the two.
    pub can_restart: bool,
    /// The time by which the client gets a response.
    pub deadline: Instant,
    pub outlet: &'a BodyOutlet,
    /// `None` for a file.
    pub pull: Option<&'a dyn ObservedRequest>,
}

/// A response without the headers that all responses of a front end have.
#[derive(Debug)]
pub struct Reply {
    pub response: Response<Body>,
    /// The source of its content, if it has any.
    pub source: Option<ServedFrom>,
}

impl From<Response<Body>> for Reply {
    fn from(response: Response<Body>) -> Self {
        Self {
            response,
            source: None,
        }
    }
}

impl IntoResponse for Reply {
    fn into_response(mut self) -> Response<Body> {
        if let Some(source) = self.source {
            self.response.extensions_mut().insert(source);
        }
        self.response
    }
}

/// The response with `content`: 200, 206, 304 or 416. `described` has its headers, with the
/// validators.
pub fn respond<'a>(
    service: &'a ContentService,
    call: ContentCall<'a>,
    content: &'a Descriptor,
    described: &'a HeaderMap,
) -> BoxFuture<'a, Result<Reply, OpenError>> {
    Box::pin(async move {
        service.check(content)?;
        let empty = || with_headers(Body::empty(), described);
        if conditions::is_known(call.headers, described) {
            return Ok(conditions::not_modified(empty()).into());
        }
        if call.method == Method::HEAD {
            return Ok(Reply {
                response: with_content(empty(), content, WantedRange::Whole),
                source: (service.is_stored(content) && !service.lacks_proof(content))
                    .then_some(ServedFrom::Store),
            });
        }
        let error = match respond_with_bytes(service, call, content, described).await {
            Err(error @ (OpenError::Mismatch | OpenError::NoSource | OpenError::TimedOut)) => error,
            reply => return reply,
        };
        // The manifest may state a wrong size.
        match service.remeasure(content, call.deadline).await {
            Ok(content) => respond_with_bytes(service, call, &content, described).await,
            Err(Some(cause)) if error == OpenError::NoSource => Err(OpenError::Upstream(cause)),
            Err(_) => Err(error),
        }
    })
}

async fn respond_with_bytes(
    service: &ContentService,
    call: ContentCall<'_>,
    content: &Descriptor,
    described: &HeaderMap,
) -> Result<Reply, OpenError> {
    let size = content.size;
    let mut wanted = match wanted(call.headers, size, conditions::validator(described)) {
        WantedRange::Parts(_) if !call.multipart => WantedRange::Whole,
        wanted => wanted,
    };
    let Some(ranges) = wanted.ranges(size) else {
        return Ok(range_not_satisfiable(size).into());
    };
    let open = |ranges: Vec<_>| {
        call.pull.inspect(|pull| pull.read(content, &ranges));
        service.open(content, ranges, call.client, call.deadline)
    };
    let (bytes, source) = match open(ranges).await {
        Err(OpenError::CannotResume) if call.can_restart || always_restarts(call.headers) => {
            wanted = WantedRange::Whole;
            open(vec![0..size]).await?
        }
        opened => opened?,
    };
    let response = with_headers(body(bytes, call.outlet), described);
    Ok(Reply {
        response: with_content(response, content, wanted),
        source: Some(source),
    })
}

/// `If-Range` asks for the whole content in place of a range that cannot be joined, and
/// `darner get` expects the same.
fn always_restarts(request: &HeaderMap) -> bool {
    let agent = request.get(header::USER_AGENT);
    request.contains_key(header::IF_RANGE)
        || agent.is_some_and(|agent| agent.as_bytes().starts_with(b"darner/"))
}

pub fn body(bytes: ContentBody, outlet: &BodyOutlet) -> Body {
    match bytes {
        ContentBody::Spans(spans) => Body::from_stream(outlet.clone().body(spans)),
        ContentBody::Chunks(chunks) => Body::from_stream(chunks),
        ContentBody::Manifest(bytes) => Body::from(bytes),
    }
}

fn with_headers(body: Body, headers: &HeaderMap) -> Response<Body> {
    let mut response = Response::new(body);
    *response.headers_mut() = headers.clone();
    response
}

/// Completes a response whose body has the `wanted` bytes of `content`.
fn with_content(
    mut response: Response<Body>,
    content: &Descriptor,
    wanted: WantedRange,
) -> Response<Body> {
    let headers = response.headers_mut();
    headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    match wanted {
        WantedRange::Part(part) => describe_part(&mut response, &part, content.size),
        WantedRange::Parts(parts) => {
            let parts = Multipart::new(&content.digest, content.size, &parts);
            insert(headers, header::CONTENT_TYPE, parts.content_type());
            headers.insert(header::CONTENT_LENGTH, HeaderValue::from(parts.length()));
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            return response.map(|body| parts.body(body));
        }
        WantedRange::Whole | WantedRange::Outside => {
            headers.insert(header::CONTENT_LENGTH, HeaderValue::from(content.size));
        }
    }
    response
}

/// Makes `response` one with `part` of content that has `size` bytes.
pub fn describe_part(response: &mut Response<Body>, part: &Range<u64>, size: u64) {
    *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_LENGTH,
        HeaderValue::from(part.end - part.start),
    );
    let range = format!("bytes {}-{}/{size}", part.start, part.end - 1);
    insert(headers, header::CONTENT_RANGE, range);
}

fn range_not_satisfiable(size: u64) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::RANGE_NOT_SATISFIABLE;
    insert(
        response.headers_mut(),
        header::CONTENT_RANGE,
        format!("bytes */{size}"),
    );
    response
}

/// Sets a header whose value should always be valid.
pub fn insert(headers: &mut HeaderMap, name: HeaderName, value: String) {
    match HeaderValue::try_from(value) {
        Ok(value) => {
            headers.insert(name, value);
        }
        Err(_) => tracing::error!(%name, "a header's value is invalid"),
    }
}
