//! The quirks. If there is a public report, the comment names the registry.

use std::io::Write as _;
use std::time::Duration;

use darner_mock::MockResponse;
use darner_proto::digest::Digest;
use flate2::Compression;
use flate2::write::GzEncoder;

use super::Quirk;
use super::gates;
use super::request::QuirkRequest;

/// For layers that are read with one request.
pub(super) const SMALL: usize = 100_000;
/// For layers that are read in parts.
const LARGE: usize = 24 << 20;

pub const LIST: &[Quirk] = &[
    quirk("plain", |_, normal| normal),
    quirk("head-404", |request, normal| no_head(request, normal, 404)),
    quirk("head-403", |request, normal| no_head(request, normal, 403)),
    quirk("head-405", |request, normal| no_head(request, normal, 405)),
    quirk("head-500", |request, normal| no_head(request, normal, 500)),
    quirk("head-429", |request, normal| no_head(request, normal, 429)),
    quirk("head-json", head_json),
    quirk("head-typeless", head_typeless),
    quirk("type-of-files", type_of_files),
    quirk("no-digest", no_digest),
    quirk("head-other-digest", head_other_digest),
    quirk("other-digest", other_digest),
    large(quirk("ranges-400", |request, normal| {
        no_ranges(request, normal, 400)
    })),
    large(quirk("ranges-501", |request, normal| {
        no_ranges(request, normal, 501)
    })),
    large(quirk("ranges-some", ranges_some)),
    large(quirk("ranges-third-ignored", |request, normal| {
        ranges_ignored(request, normal, |earlier| earlier == 2)
    })),
    large(quirk("ranges-half-ignored", |request, normal| {
        ranges_ignored(request, normal, |earlier| earlier % 2 == 1)
    })),
    large(quirk("ranges-then-ignored", |request, normal| {
        ranges_ignored(request, normal, |earlier| earlier > 0)
    })),
    quirk("no-length", no_length),
    quirk("many-headers", many_headers),
    quirk("odd-encoding", odd_encoding),
    quirk("always-gzip", always_gzip),
    quirk("relative-redirect", relative_redirect),
    quirk("long-way", many_redirects),
    quirk("any-letters", non_ascii_redirect),
    quirk("storage", storage),
    quirk("other-registry", other_registry),
    quirk("other-tokens", other_tokens),
    quirk("ping-tokens", ping_tokens),
    quirk("moved-tokens", moved_tokens),
    quirk("limited-once", limited_once),
    quirk("comma-at-end", |request, normal| {
        tokens(request, normal, r#"Bearer realm="{}/token",service="r","#)
    }),
    quirk("no-comma", |request, normal| {
        tokens(request, normal, r#"Bearer realm="{}/token" service="r""#)
    }),
    quirk("no-quotes", |request, normal| {
        tokens(
            request,
            normal,
            r#"Bearer realm="{}/token",service=r.example,scope="""#,
        )
    }),
    quirk("two-spaces", |request, normal| {
        tokens(request, normal, r#"Bearer  realm="{}/token",service="r""#)
    }),
    quirk("accents", |request, normal| {
        let challenge = r#"Bearer realm="{}/token",service="r",error_description="refusé""#;
        tokens(request, normal, challenge)
    }),
    quirk("life-of-zero", |request, normal| {
        short_lived(request, normal, r#"{"token":"t","expires_in":0}"#)
    }),
    quirk("life-below-zero", |request, normal| {
        short_lived(request, normal, r#"{"access_token":"t","expires_in":-1}"#)
    }),
    quirk("expired-400", |request, normal| {
        expired(request, normal, 400)
    }),
    quirk("expired-401", |request, normal| {
        expired(request, normal, 401)
    }),
    quirk("expired-403", |request, normal| {
        expired(request, normal, 403)
    }),
    slow(quirk("late-layers", late_layers)),
    slow(quirk("late-manifests", late_manifests)),
    slow(quirk("paused-layers", paused_layers)),
];

pub(super) const fn quirk(
    name: &'static str,
    change: fn(&QuirkRequest, MockResponse) -> MockResponse,
) -> Quirk {
    Quirk {
        name,
        change,
        gate: gates::challenge,
        layer: SMALL,
        is_slow: false,
    }
}

const fn large(quirk: Quirk) -> Quirk {
    Quirk {
        layer: LARGE,
        ..quirk
    }
}

const fn slow(quirk: Quirk) -> Quirk {
    Quirk {
        is_slow: true,
        ..quirk
    }
}

/// Refuses `HEAD` for manifests: Nexus (404), registry.centos.org (403), others (405).
fn no_head(request: &QuirkRequest, normal: MockResponse, status: u16) -> MockResponse {
    if request.is_head() && request.is_manifest() {
        MockResponse::refusal(status)
    } else {
        normal
    }
}

/// Answers `HEAD` for a manifest with `application/json` (Katello).
fn head_json(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    if request.is_head() && request.is_manifest() {
        normal.with("content-type", "application/json")
    } else {
        normal
    }
}

fn head_typeless(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    if request.is_head() && request.is_manifest() {
        normal.without("content-type")
    } else {
        normal
    }
}

/// A file server derives the media type from the end of the tag.
fn type_of_files(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    if request.is_manifest() {
        normal.with("content-type", "text/plain; charset=utf-8")
    } else {
        normal
    }
}

fn no_digest(_: &QuirkRequest, normal: MockResponse) -> MockResponse {
    normal.without("docker-content-digest")
}

/// Answers `HEAD` with the digest of another form of the manifest, which cannot be requested.
fn head_other_digest(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    if request.is_head() && request.is_manifest() {
        normal.with("docker-content-digest", Digest::sha256(b"").to_string())
    } else {
        normal
    }
}

/// Names the digest that the manifest had before the registry converted it.
fn other_digest(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    if request.is_manifest() {
        normal.with("docker-content-digest", Digest::sha256(b"").to_string())
    } else {
        normal
    }
}

/// Refuses `Range` (Artifactory).
fn no_ranges(request: &QuirkRequest, normal: MockResponse, status: u16) -> MockResponse {
    if request.has_range() {
        MockResponse::refusal(status)
    } else {
        normal
    }
}

/// Some of the servers behind one name refuse range requests with 416.
fn ranges_some(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    if normal.status == 206 && request.before.is_multiple_of(2) {
        return MockResponse::refusal(416);
    }
    normal
}

/// Some of the hosts behind one name answer a range with the whole blob (Docker Hub's CDNs, caches
/// before Harbor). `ignores` gets the number of earlier requests for ranges of this blob. The first
/// response is cut, so that later ones arrive while earlier pieces are missing.
fn ranges_ignored(
    request: &QuirkRequest,
    normal: MockResponse,
    ignores: fn(usize) -> bool,
) -> MockResponse {
    match (normal.status, request.earlier_ranges) {
        (206, 0) => normal.cut_after(LARGE / 4),
        (206, earlier) if ignores(earlier) => request.without_range(),
        _ => normal,
    }
}

fn no_length(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    MockResponse {
        is_chunked: request.is_blob(),
        ..normal
    }
}

/// More headers than many libraries accept by default.
fn many_headers(_: &QuirkRequest, mut normal: MockResponse) -> MockResponse {
    for number in 0..150 {
        let name = format!("x-policy-{number}").parse();
        let value = "p".repeat(200).parse();
        if let (Ok(name), Ok(value)) = (name, value) {
            normal.headers.insert::<http::HeaderName>(name, value);
        }
    }
    normal
}

/// An object store returns the encoding with which a blob was uploaded.
fn odd_encoding(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    if request.is_blob() {
        normal.with("content-encoding", "aws-chunked")
    } else {
        normal
    }
}

/// A cache sends the answer that it stored for another client.
fn always_gzip(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    if !request.is_manifest() || request.is_head() {
        return normal;
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    match encoder
        .write_all(&normal.body)
        .and_then(|()| encoder.finish())
    {
        Ok(compressed) => MockResponse {
            body: compressed.into(),
            ..normal.with("content-encoding", "gzip")
        },
        Err(_) => MockResponse::refusal(500),
    }
}

fn relative_redirect(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    match request.path.strip_prefix("/v2/team/") {
        Some(rest) if request.before.is_multiple_of(2) => {
            MockResponse::typed(307, "text/html", "").with("location", format!("/v2/team/{rest}"))
        }
        _ => normal,
    }
}

/// Eight redirects to a blob. Go's clients follow ten.
fn many_redirects(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    let steps = request.path.split('/').filter(|part| *part == "on").count();
    match request.path.strip_prefix("/v2/team/app/") {
        Some(rest) if request.is_blob() && steps < 8 => {
            let next = format!("/v2/team/app/on/{rest}");
            MockResponse::typed(307, "text/html", "").with("location", next)
        }
        _ => normal,
    }
}

/// The URL of a redirect has characters outside ASCII.
fn non_ascii_redirect(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    match request.path.strip_prefix("/v2/team/app/blobs/") {
        Some(rest) => {
            let next = format!("/v2/team/app/caf\u{e9}/blobs/{rest}");
            MockResponse::typed(307, "text/html", "").with("location", next)
        }
        None => normal,
    }
}

/// The first request of every client gets 429 with `Retry-After`.
fn limited_once(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    if request.is_blob() && !request.is_head() && !request.is_repeated {
        MockResponse::refusal(429).with("retry-after", "1")
    } else {
        normal
    }
}

/// Blobs are in a storage that accepts signed `GET` requests without credentials, and nothing else.
fn storage(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    if !request.is_blob() || normal.status == 401 {
        return normal;
    }
    match (request.is_other, request.is_head(), request.authorization()) {
        (false, ..) => redirect_to_other_host(request, &format!("?{}", gates::SIGNATURE)),
        (true, false, None) => normal,
        _ => MockResponse::typed(403, "application/xml", "<Error/>"),
    }
}

/// A company's own host name, which redirects to a registry with anonymous tokens.
fn other_registry(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    if request.is_other {
        tokens(request, normal, r#"Bearer realm="{}/token",service="r""#)
    } else {
        redirect_to_other_host(request, "")
    }
}

fn redirect_to_other_host(request: &QuirkRequest, query: &str) -> MockResponse {
    let location = format!("{}{}{query}", request.hosts[1], request.path);
    MockResponse::typed(307, "text/html", "").with("location", location)
}

/// The token server is another host, as for GitLab.
fn other_tokens(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    let challenge = format!(r#"Bearer realm="{}/token",service="r""#, request.hosts[1]);
    tokens(request, normal, &challenge)
}

/// The token server has moved, and redirects.
fn moved_tokens(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    match &*request.path {
        "/token" => MockResponse::typed(302, "text/html", "").with("location", "/tokens/new"),
        "/tokens/new" => MockResponse::typed(200, "application/json", r#"{"token":"t"}"#),
        _ => tokens(request, normal, r#"Bearer realm="{}/token",service="r""#),
    }
}

/// Only the answer for `/v2/` has a challenge.
fn ping_tokens(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    let answer = tokens(request, normal, r#"Bearer realm="{}/token",service="r""#);
    if request.path == "/v2/" {
        answer
    } else {
        answer.without("www-authenticate")
    }
}

/// Anonymous tokens. In the challenge, `{}` stands for the host.
fn tokens(request: &QuirkRequest, normal: MockResponse, challenge: &str) -> MockResponse {
    require_token(request, normal, challenge, r#"{"token":"t"}"#)
}

fn short_lived(request: &QuirkRequest, normal: MockResponse, reply: &'static str) -> MockResponse {
    require_token(
        request,
        normal,
        r#"Bearer realm="{}/token",service="r""#,
        reply,
    )
}

fn require_token(
    request: &QuirkRequest,
    normal: MockResponse,
    challenge: &str,
    reply: &'static str,
) -> MockResponse {
    if request.path == "/token" {
        return MockResponse::typed(200, "application/json", reply);
    }
    match request.authorization() {
        Some("Bearer t") => normal,
        _ => {
            let challenge = challenge.replace("{}", request.host());
            MockResponse::refusal(401).with("www-authenticate", challenge)
        }
    }
}

/// Refuses expired tokens in an unusual way: ECR Public (400), dhi.io (401 without a challenge).
fn expired(request: &QuirkRequest, normal: MockResponse, status: u16) -> MockResponse {
    let valid_token = if request.tokens_expired {
        "second"
    } else {
        "t"
    };
    if request.path == "/token" {
        let reply = format!(r#"{{"token":"{valid_token}","expires_in":3600}}"#);
        return MockResponse::typed(200, "application/json", reply);
    }
    match request
        .authorization()
        .and_then(|token| token.strip_prefix("Bearer "))
    {
        Some(token) if token == valid_token => normal,
        Some(_) => MockResponse::refusal(status),
        None => {
            let challenge = format!(r#"Bearer realm="{}/token",service="r""#, request.host());
            MockResponse::refusal(401).with("www-authenticate", challenge)
        }
    }
}

/// A cache that downloads a whole layer before it sends any of it (Nexus, Quay).
fn late_layers(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    let is_late = request.is_blob() && !request.is_head() && normal.body.len() >= SMALL / 2;
    MockResponse {
        after: Duration::from_secs(if is_late { 12 } else { 0 }),
        ..normal
    }
}

/// A balancer changes to another server during the download of a layer.
fn paused_layers(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    let is_paused = request.is_blob() && !request.is_head() && normal.body.len() >= SMALL / 2;
    MockResponse {
        pause: Duration::from_secs(if is_paused { 12 } else { 0 }),
        ..normal
    }
}

fn late_manifests(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    MockResponse {
        after: Duration::from_secs(if request.is_manifest() { 7 } else { 0 }),
        ..normal
    }
}
