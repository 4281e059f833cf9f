//! Requests for a file: to a mirror, or to the file's own server.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use darner_cli_client::mirror_connection::{MirrorConnection, configured};
use darner_cli_client::output::say;
use darner_cli_client::transfer::{
    MAX_RETRIES, RecoveryStep, ResumePoint, TransferResponse, back_off, next_chunk,
};
use darner_mirror_files::local;
use darner_mirror_upstream::settled_date;
use darner_proto::digest::Digest;
use darner_proto::link::next_target;
use darner_service_settings::config::HUB;
use futures_util::future::BoxFuture;
use reqwest::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CONTENT_TYPE, COOKIE, HeaderMap, HeaderName, HeaderValue,
    IF_MODIFIED_SINCE, IF_RANGE, LINK, LOCATION, RANGE,
};
use reqwest::{Method, Response, StatusCode, Url, redirect};
use tokio::time::timeout;

use super::listing::ListingEntry;
use super::objects::{ObjectVersion, Objects};
use super::{GetArgs, GetError, GetTarget};

/// Some servers generate a file before they send its first byte.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(300);
/// A mirror that waits for a file still answers a ping within this time.
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// As many as wget follows.
const MAX_REDIRECTS: usize = 20;
/// The Hugging Face Hub's header with the SHA-256 of a large file, in the response that redirects
/// to the file.
const LINKED_TAG: HeaderName = HeaderName::from_static("x-linked-etag");
/// The length of a range for a server that wants ranges. CDNs send at most some tens of GB at once.
const PART_LENGTH: u64 = 4 << 30;
/// How much of an error response's body is shown.
const MAX_DETAIL: usize = 300;

/// Where a file is requested from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GetRoute {
    /// At the mirror.
    Mirror,
    /// At the origin server.
    Server,
}

#[derive(Debug)]
pub(super) struct GetClient {
    mirror: MirrorConnection,
    /// Made when it is needed, because reading the system's CA certificates costs more than a small
    /// download.
    origin: OnceLock<reqwest::Client>,
    /// For each [`GetRoute`], whether its server has responded since the client last gave up on it.
    has_responded: [AtomicBool; 2],
    /// Takes the place of the public hub.
    hub: Option<Url>,
    headers: HeaderMap,
    /// What the user has named. Only its host gets `headers`, wherever redirects and listings lead.
    named: GetTarget,
    expected: Option<Digest>,
    only_mirror: bool,
    objects: Objects,
}

/// The range and the condition of a request.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct GetConditions<'a> {
    pub(super) resume: Option<ResumePoint<'a>>,
    /// `If-Modified-Since`.
    pub(super) since: Option<SystemTime>,
    /// Whether the range ends after [`PART_LENGTH`].
    pub(super) in_parts: bool,
}

impl GetConditions<'_> {
    fn range(&self) -> Option<String> {
        let at = self.resume.map_or(0, |resume| resume.at);
        if self.in_parts {
            Some(format!("bytes={at}-{}", at + PART_LENGTH - 1))
        } else {
            self.resume.map(|_| format!("bytes={at}-"))
        }
    }

    /// Whether a response with `status` answers a request with these conditions.
    fn allow(&self, status: StatusCode) -> bool {
        match status {
            // 203 marks a response that a proxy has modified.
            StatusCode::OK | StatusCode::NON_AUTHORITATIVE_INFORMATION => true,
            StatusCode::PARTIAL_CONTENT if self.in_parts => true,
            StatusCode::PARTIAL_CONTENT | StatusCode::RANGE_NOT_SATISFIABLE => {
                self.resume.is_some()
            }
            StatusCode::NOT_MODIFIED => self.since.is_some(),
            _ => false,
        }
    }
}

/// A response with content, or one that a request's conditions allow.
#[derive(Debug)]
pub(super) struct GetResponse {
    pub(super) content: TransferResponse,
    /// The URL after redirects; `None` for a file requested by digest.
    pub(super) url: Option<Url>,
}

impl GetClient {
    pub(super) fn new(args: &GetArgs, expected: Option<Digest>) -> Result<Self, GetError> {
        Ok(Self {
            mirror: MirrorConnection::with_options(&args.via, None, tolerant)
                .map_err(GetError::Client)?,
            origin: OnceLock::new(),
            has_responded: Default::default(),
            hub: None,
            headers: args.headers.iter().cloned().collect(),
            named: args.what.clone(),
            expected,
            only_mirror: args.only_mirror,
            objects: Objects::new(args.profile.clone()),
        })
    }

    fn origin(&self) -> Result<&reqwest::Client, GetError> {
        if let Some(client) = self.origin.get() {
            return Ok(client);
        }
        // Of the user's headers, the library withholds only these from another host.
        let mut names = self.headers.keys();
        let has_other_headers = names.any(|name| name != AUTHORIZATION && name != COOKIE);
        // `send_request` follows the redirects that would take them there, and the hub's, which
        // have the hash of the file.
        let redirects = redirect::Policy::custom(move |attempt| {
            let leaves = |from: &Url| has_other_headers && from.origin() != attempt.url().origin();
            if attempt
                .previous()
                .last()
                .is_some_and(|from| is_hub_url(from) || leaves(from))
            {
                attempt.stop()
            } else {
                redirect::Policy::limited(MAX_REDIRECTS).redirect(attempt)
            }
        });
        let client = tolerant(configured(reqwest::Client::builder())).redirect(redirects);
        let client = client.build().map_err(GetError::Client)?;
        Ok(self.origin.get_or_init(|| client))
    }

    pub(super) fn with_hub(self, hub: Option<Url>) -> Self {
        Self { hub, ..self }
    }

    /// What follows `error`, the last of these consecutive `failures`.
    pub(super) fn next_step(
        &self,
        route: GetRoute,
        target: &GetTarget,
        error: &GetError,
        failures: u32,
    ) -> RecoveryStep {
        if failures <= self.max_retries(route, target, error) {
            RecoveryStep::Retry
        } else if self.falls_back(route, target, error) {
            RecoveryStep::FallBack
        } else {
            RecoveryStep::Fail
        }
    }

    /// How many consecutive retries without progress are allowed after `error`.
    fn max_retries(&self, route: GetRoute, target: &GetTarget, error: &GetError) -> u32 {
        let last = !self.has_fallback(route, target, error);
        match error {
            // A server that has never responded is unlikely to be restarting.
            GetError::Unreachable { .. }
                if !self.has_responded[route as usize].load(Ordering::Relaxed) =>
            {
                0
            }
            // A restarting mirror refuses connections. A timeout means that it hangs, so fall back.
            GetError::Unreachable { source, .. } if !last && source.is_timeout() => 0,
            GetError::Status { .. } if !last => 0,
            GetError::Interrupted { .. } if !last => 1,
            error if error.is_transient() => MAX_RETRIES,
            _ => 0,
        }
    }

    /// Whether the origin server is next, once the retries for `error` are used up.
    fn falls_back(&self, route: GetRoute, target: &GetTarget, error: &GetError) -> bool {
        if error.is_unreachable() {
            self.has_responded[route as usize].store(false, Ordering::Relaxed);
        }
        self.has_fallback(route, target, error) && error.is_request_error()
    }

    fn has_fallback(&self, route: GetRoute, target: &GetTarget, error: &GetError) -> bool {
        let has_server = match target {
            GetTarget::Digest(_) => false,
            // A mirror that answers speaks for the hub: it may block the model, or stand for
            // another hub.
            GetTarget::Url(url) if is_hub_url(url) => error.is_unreachable(),
            GetTarget::Url(_) | GetTarget::Object(_) => true,
        };
        route == GetRoute::Mirror && has_server && !self.only_mirror
    }

    /// Requests all of `target` and gives the response to `read`. It retries and falls back as the
    /// download of a file does.
    pub(super) async fn fetch<T>(
        &self,
        target: &GetTarget,
        read: impl AsyncFn(GetResponse) -> Result<T, GetError>,
    ) -> Result<T, GetError> {
        let attempt = async |route: GetRoute| {
            let response = self.open(route, target, GetConditions::default()).await?;
            read(response).await
        };
        let (mut route, mut failures) = (GetRoute::Mirror, 0);
        loop {
            let error = match attempt(route).await {
                Ok(read) => return Ok(read),
                Err(error) => error,
            };
            failures += 1;
            match self.next_step(route, target, &error, failures) {
                RecoveryStep::Retry => back_off(failures).await,
                RecoveryStep::FallBack => (route, failures) = (GetRoute::Server, 0),
                RecoveryStep::Fail => return Err(error),
            }
        }
    }

    /// What a directory of a storage has.
    pub(super) async fn objects_in(&self, directory: &Url) -> Result<Vec<ListingEntry>, GetError> {
        self.objects.list(directory).await
    }

    /// Requests the file or a part of it. If the URL is refused and the digest is known, asks the
    /// cluster for that digest instead.
    pub(super) async fn open(
        &self,
        route: GetRoute,
        target: &GetTarget,
        part: GetConditions<'_>,
    ) -> Result<GetResponse, GetError> {
        let opened = self.send_request(route, target, part).await;
        let (Err(error @ GetError::Status { .. }), Some(digest)) = (&opened, self.expected) else {
            return opened;
        };
        if route != GetRoute::Mirror || matches!(target, GetTarget::Digest(_)) {
            return opened;
        }
        match self
            .send_request(route, &GetTarget::Digest(digest), part)
            .await
        {
            Ok(held) => {
                say(format_args!("{error}; the cluster holds it by its digest"));
                Ok(held)
            }
            Err(_) => opened,
        }
    }

    fn send_request<'a>(
        &'a self,
        route: GetRoute,
        target: &'a GetTarget,
        part: GetConditions<'a>,
    ) -> BoxFuture<'a, Result<GetResponse, GetError>> {
        Box::pin(async move {
            let object = match target {
                GetTarget::Object(url) => Some(self.objects.request(url).await?),
                _ => None,
            };
            let unsigned = object.as_ref().and_then(|object| object.unsigned.clone());
            if let Some(why) = unsigned.filter(|_| route == GetRoute::Mirror) {
                return Err(GetError::CannotSign(why));
            }
            let signed = object
                .as_ref()
                .map(|object| GetTarget::Url(Box::new(object.url.clone())));
            let (named, target) = (target, signed.as_ref().unwrap_or(target));
            let (mut current, mut digest) = (target.clone(), None);
            for _ in 0..=MAX_REDIRECTS {
                let (request, server_name) = self.request(route, &current)?;
                let mut request = request.header(ACCEPT_ENCODING, "identity");
                if has_same_host(signed.as_ref().unwrap_or(&self.named), &current) {
                    request = request.headers(self.headers.clone());
                    if let Some(token) = object.as_ref().and_then(|one| one.bearer_token.as_ref()) {
                        request = request.bearer_auth(token);
                    }
                }
                if let Some(since) = part.since {
                    request = request.header(IF_MODIFIED_SINCE, httpdate::fmt_http_date(since));
                }
                if let Some(range) = part.range() {
                    request = request.header(RANGE, range);
                }
                if let Some(validator) = part.resume.and_then(|resume| resume.if_range) {
                    request = request.header(IF_RANGE, validator);
                }
                let sent = match route {
                    GetRoute::Mirror => self.send_to_mirror(request).await,
                    GetRoute::Server => request.send().await,
                };
                let response = sent.map_err(|source| GetError::Unreachable {
                    server_name: server_name.clone(),
                    source: source.without_url(),
                })?;
                self.has_responded[route as usize].store(true, Ordering::Relaxed);
                let url = match (&current, route) {
                    (GetTarget::Digest(_), _) => None,
                    (_, GetRoute::Server) => Some(response.url().clone()),
                    (GetTarget::Url(url) | GetTarget::Object(url), GetRoute::Mirror) => {
                        Some((**url).clone())
                    }
                };
                if let Some(url) = &url {
                    digest = digest.or_else(|| linked_digest(url, response.headers()));
                    // The mirror passes on redirects for files that it does not share.
                    if let Some(next) = redirected(url, route, &response) {
                        current = GetTarget::Url(Box::new(next));
                        continue;
                    }
                }
                if !part.allow(response.status()) {
                    let refusal = RefusingResponse::read(response).await;
                    if let Some(object) = &object
                        && self.objects.follow_region(&object.url, &refusal).await
                    {
                        return self.send_request(route, named, part).await;
                    }
                    return Err(refusal_error(&refusal, server_name));
                }
                if let GetTarget::Object(url) = named
                    && let Some(version) = ObjectVersion::of(url)
                    && response.status().is_success()
                    && !version.is_confirmed_by(response.headers())
                {
                    let id = version.id;
                    return Err(GetError::OtherVersion { server_name, id });
                }
                let content = TransferResponse { response, digest };
                return Ok(GetResponse { content, url });
            }
            Err(GetError::Redirects(MAX_REDIRECTS))
        })
    }

    /// Sends a request to the mirror, which may wait long for the origin server. Pings it
    /// meanwhile, to notice sooner if it hangs.
    async fn send_to_mirror(
        &self,
        request: reqwest::RequestBuilder,
    ) -> Result<Response, reqwest::Error> {
        let sent = request.send();
        tokio::pin!(sent);
        loop {
            if let Ok(result) = timeout(PING_TIMEOUT, &mut sent).await {
                return result;
            }
            let ping = self.mirror.request(Method::GET, "/v2/");
            ping.timeout(PING_TIMEOUT).send().await?;
        }
    }

    fn request(
        &self,
        route: GetRoute,
        target: &GetTarget,
    ) -> Result<(reqwest::RequestBuilder, String), GetError> {
        let mirror = format!("the mirror at {}", self.mirror.url());
        let at_mirror = |path: &str| self.mirror.request(Method::GET, path);
        Ok(match (route, target) {
            (GetRoute::Server, GetTarget::Url(url)) => {
                let hub = self.hub.as_ref().filter(|_| is_hub_url(url));
                let mut at = hub.map_or((**url).clone(), |hub| {
                    let mut at = hub.clone();
                    let path = url.path().trim_start_matches('/');
                    at.set_path(&format!("{}/{path}", hub.path().trim_end_matches('/')));
                    at
                });
                at.set_query(url.query());
                let host = format!("the host {}", at.host_str().unwrap_or_default());
                (self.origin()?.get(at), host)
            }
            (_, GetTarget::Digest(digest)) => (at_mirror(&format!("/file/{digest}")), mirror),
            (_, GetTarget::Url(url)) if is_hub_url(url) => {
                let query = url.query().map(|it| format!("?{it}")).unwrap_or_default();
                (at_mirror(&format!("/hf{}{query}", url.path())), mirror)
            }
            (_, GetTarget::Url(url) | GetTarget::Object(url)) => {
                let mut request = at_mirror("/file");
                // A URL is ASCII once it is parsed.
                if let Ok(mut value) = HeaderValue::from_str(url.as_str()) {
                    value.set_sensitive(true);
                    request = request.header(local::URL, value);
                }
                if let Some(expected) = &self.expected {
                    request = request.header(local::DIGEST, expected.to_string());
                }
                (request, mirror)
            }
        })
    }
}

/// Accepts slow servers and sloppy headers, as curl does.
fn tolerant(builder: reqwest::ClientBuilder) -> reqwest::ClientBuilder {
    builder
        .read_timeout(FIRST_BYTE_TIMEOUT)
        .http1_allow_obsolete_multiline_headers_in_responses(true)
        .http1_ignore_invalid_headers_in_responses(true)
}

/// Whether this is a Hugging Face Hub URL, which mirrors serve under `/hf`.
fn is_hub_url(url: &Url) -> bool {
    let (_, hub) = HUB;
    url.origin().ascii_serialization() == hub
}

/// Credentials are for the host that they were given for.
fn has_same_host(first: &GetTarget, now: &GetTarget) -> bool {
    match (first, now) {
        (GetTarget::Url(first), GetTarget::Url(now)) if first.scheme() == "hf" => is_hub_url(now),
        (GetTarget::Url(first), GetTarget::Url(now)) => first.origin() == now.origin(),
        _ => true,
    }
}

/// The digest that the hub states for the file at `url`.
fn linked_digest(url: &Url, headers: &HeaderMap) -> Option<Digest> {
    let is_file = is_hub_url(url) && url.path().contains("/resolve");
    let tag = text(headers, &LINKED_TAG).filter(|_| is_file)?;
    Digest::from_hex("sha256", tag.trim_matches('"')).ok()
}

fn redirected(url: &Url, route: GetRoute, response: &Response) -> Option<Url> {
    let redirects = matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308);
    let location = str::from_utf8(response.headers().get(LOCATION)?.as_bytes()).ok()?;
    // The mirror serves the hub's paths under `/hf`.
    let is_hub_path = route == GetRoute::Mirror && is_hub_url(url);
    let own = location.strip_prefix("/hf").filter(|_| is_hub_path);
    let next = url.join(own.unwrap_or(location)).ok()?;
    let is_safe = url.scheme() == "http" || next.scheme() == "https";
    (redirects && is_safe).then_some(next)
}

impl GetResponse {
    fn headers(&self) -> &HeaderMap {
        self.content.response.headers()
    }

    /// Whether it is an HTML page. That of a 416 is the server's explanation, not the content.
    pub(super) fn is_page(&self) -> bool {
        let has_content = self.content.response.status().is_success();
        has_content && text(self.headers(), &CONTENT_TYPE).is_some_and(is_html)
    }

    /// Whether it is at the URL of a directory.
    pub(super) fn is_of_directory(&self) -> bool {
        let url = self.url.as_ref();
        url.is_some_and(|url| url.path().ends_with('/'))
    }

    /// Whether the response is 304 Not Modified.
    pub(super) fn is_unchanged(&self) -> bool {
        self.content.response.status() == StatusCode::NOT_MODIFIED
    }

    /// `Last-Modified`, unless the file can still change within that second.
    pub(super) fn modified(&self) -> Option<SystemTime> {
        settled_date(self.headers())
    }

    /// The next page of a list.
    pub(super) fn next_page(&self) -> Option<Url> {
        let lines = self.headers().get_all(LINK).into_iter();
        let target = lines
            .filter_map(|line| line.to_str().ok())
            .find_map(next_target)?;
        self.content.response.url().join(target).ok()
    }

    /// The body of a list.
    pub(super) async fn list(mut self, limit: usize) -> Result<Vec<u8>, GetError> {
        let mut body = Vec::new();
        while let Some(chunk) = next_chunk(&mut self.content.response).await? {
            body.extend_from_slice(&chunk);
            if body.len() > limit {
                return Err(GetError::ListTooLarge { limit });
            }
        }
        Ok(body)
    }
}

/// Whether this is the media type of pages for people.
fn is_html(media_type: &str) -> bool {
    let essence = media_type.split(';').next().unwrap_or_default().trim();
    let pages = ["text/html", "application/xhtml+xml"];
    pages.iter().any(|page| essence.eq_ignore_ascii_case(page))
}

/// A response that has no content.
#[derive(Debug)]
pub(super) struct RefusingResponse {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    /// The first chunk of its body.
    pub(super) start: bytes::Bytes,
}

impl RefusingResponse {
    async fn read(mut response: Response) -> Self {
        Self {
            status: response.status(),
            headers: response.headers().clone(),
            start: response.chunk().await.ok().flatten().unwrap_or_default(),
        }
    }
}

/// The error for a response that has no content, with the first line of its body or a storage's
/// error code.
pub(crate) async fn refused(response: Response, server_name: String) -> GetError {
    refusal_error(&RefusingResponse::read(response).await, server_name)
}

fn refusal_error(refusal: &RefusingResponse, server_name: String) -> GetError {
    let (status, words) = (refusal.status, String::from_utf8_lossy(&refusal.start));
    let code = words
        .split_once("<Code>")
        .and_then(|(_, rest)| rest.split_once('<'));
    let words = code.map_or(&*words, |(code, _)| code);
    let line = words.lines().next().unwrap_or_default();
    let line = line.trim().trim_start_matches("darner: ");
    let is_page = line.starts_with('<');
    let is_unprintable =
        |letter: char| letter.is_control() || letter == char::REPLACEMENT_CHARACTER;
    let is_text = !line.contains(is_unprintable);
    let line: String = line.chars().take(MAX_DETAIL).collect();
    let detail = if line.is_empty() || is_page || !is_text {
        String::new()
    } else {
        format!(": {line}")
    };
    GetError::Status {
        server_name,
        status,
        detail,
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn html_is_detected_by_media_type() {
        for (media_type, is_page) in [
            ("text/html", true),
            ("Text/HTML; charset=utf-8", true),
            ("application/xhtml+xml;charset=utf-8", true),
            ("text/plain", false),
            ("", false),
        ] {
            assert_eq!(is_html(media_type), is_page, "{media_type}");
        }
    }
}
