use futures_util::StreamExt as _;

use super::*;

fn request(path: &str) -> RegistryRequest {
    let mut headers = HeaderMap::new();
    for (name, value) in [
        ("accept", "a/b"),
        ("authorization", "Bearer client-token"),
        ("range", "bytes=0-1"),
        ("cookie", "x=1"),
        ("x-forwarded-for", "10.0.0.1"),
    ] {
        headers.insert(name, value.parse().unwrap());
    }
    let (rest, last) = path.rsplit_once('/').unwrap();
    let (repository, kind) = rest.rsplit_once('/').unwrap();
    let object = match kind {
        "manifests" => RequestedObject::Manifest(last.parse().unwrap()),
        "blobs" => RequestedObject::Blob(last.parse().unwrap()),
        "referrers" => RequestedObject::Referrers(last.parse().unwrap()),
        _ => RequestedObject::Tags,
    };
    RegistryRequest {
        query: Some("n=2&last=a".to_owned()),
        headers,
        ..RegistryRequest::get(&repository.parse().unwrap(), object)
    }
}

#[tokio::test]
async fn a_client_is_passed_on_as_itself() {
    let registry = MockServer::start(|_| {
        let headers = [
            ("content-type", "application/json"),
            ("link", "</v2/team/app/tags/list?last=b>; rel=\"next\""),
            ("set-cookie", "x=1"),
            ("server", "x"),
        ];
        answer(200, &headers, "{}")
    });
    let upstream = configured(&registry);
    let forwarded = upstream
        .forward(request("team/app/tags/list"))
        .await
        .unwrap();
    assert_eq!(forwarded.status, 200);
    let mut names: Vec<_> = forwarded.headers.keys().map(|name| name.as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["content-length", "content-type", "link"]);
    assert_eq!(text(forwarded).await, "{}");
    let seen = &registry.seen()[0];
    assert_eq!(
        (seen.path.as_str(), seen.query.as_str()),
        ("/v2/team/app/tags/list", "n=2&last=a&ns=r.example")
    );
    assert_eq!(seen.header("authorization"), "Bearer client-token");
    assert_eq!(seen.header("range"), "bytes=0-1");
    assert_eq!(seen.header("accept"), "a/b");
    assert!(seen.header("cookie").is_empty() && seen.header("x-forwarded-for").is_empty());
}

#[tokio::test]
async fn refusals_are_passed_back_with_vetted_challenges_only() {
    for (challenge, passed) in [
        (
            r#"Bearer realm="http://127.0.0.1:1/token",service="x""#,
            true,
        ),
        (r#"Basic realm="x""#, true),
        (
            r#"Bearer realm="https://auth.example/token",service="x""#,
            true,
        ),
        (
            r#"Basic realm="x", Bearer realm="https://169.254.0.1/token""#,
            false,
        ),
        ("Bearer", false),
        ("Negotiate", false),
        ("\"", false),
    ] {
        let registry = MockServer::start(move |_| {
            answer(401, &[("www-authenticate", challenge)], "{\"errors\":[]}")
        });
        // The operator's credentials never stand in for the client's.
        let upstream = configured(&registry);
        let forwarded = upstream
            .forward(request("team/app/manifests/latest"))
            .await
            .unwrap();
        assert_eq!(forwarded.status, 401);
        let found = forwarded.headers.get("www-authenticate");
        assert_eq!(
            found.is_some_and(|found| found == challenge),
            passed,
            "{challenge}"
        );
        assert_eq!(text(forwarded).await, "{\"errors\":[]}");
        assert_eq!(registry.seen().len(), 1);
    }
}

#[tokio::test]
async fn redirects_are_followed_without_the_clients_credentials() {
    let storage = MockServer::start(|_| answer(206, &[("content-range", "bytes 0-1/9")], "01"));
    let location = storage.url_as_localhost();
    let registry = MockServer::start(move |_| answer(307, &[("location", &location)], ""));
    let path = format!("team/app/blobs/{}", Digest::sha256(b"x"));
    let forwarded = plain(&registry).forward(request(&path)).await.unwrap();
    assert_eq!(forwarded.status, 206);
    assert_eq!(forwarded.headers["content-range"], "bytes 0-1/9");
    assert_eq!(text(forwarded).await, "01");
    let seen = &storage.seen()[0];
    assert_eq!(
        (seen.header("authorization"), seen.header("range")),
        ("", "bytes=0-1")
    );
}

#[tokio::test]
async fn heads_keep_the_length_of_what_they_leave_out() {
    const MANIFEST: &str = r#"{"layers":[]}"#;
    const TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
    for declared in [TYPE, "application/json", ""] {
        let registry = MockServer::start(move |seen| {
            let digest = Digest::sha256(MANIFEST.as_bytes()).to_string();
            match (declared, &seen.method) {
                ("", &Method::HEAD) => answer(405, &[], ""),
                _ => answer(
                    200,
                    &[
                        ("content-type", declared),
                        ("docker-content-digest", &digest),
                    ],
                    MANIFEST,
                ),
            }
        });
        let mut request = request("team/app/manifests/latest");
        request.is_head = true;
        let forwarded = plain(&registry).forward(request).await.unwrap();
        assert_eq!(forwarded.headers["content-length"], "13", "{declared}");
        assert_eq!(forwarded.headers["content-type"], TYPE, "{declared}");
        assert!(forwarded.headers.contains_key("docker-content-digest"));
        assert_eq!(text(forwarded).await, "");
    }
}

#[tokio::test]
async fn a_page_is_no_manifest_for_a_client_either() {
    let registry = MockServer::start(|_| answer(200, &[("content-type", "text/html")], "<html>"));
    let forwarded = plain(&registry);
    for method in [Method::GET, Method::HEAD] {
        let mut request = request("team/app/manifests/latest");
        request.is_head = method == Method::HEAD;
        let error = forwarded.forward(request).await.unwrap_err();
        assert_eq!(error.kind(), UpstreamErrorKind::Invalid);
    }
}

#[tokio::test]
async fn forwarded_429_and_5xx_become_errors() {
    for status in [429, 500] {
        let registry = MockServer::start(move |_| answer(status, &[], ""));
        let forwarded = plain(&registry);
        let error = forwarded
            .forward(request("team/app/manifests/latest"))
            .await
            .unwrap_err();
        assert_eq!(error.kind(), UpstreamErrorKind::Unavailable);
        assert_eq!(error.status(), Some(status));
    }
}

#[tokio::test]
async fn a_list_is_signed_in_for_with_the_scope_that_its_challenge_names() {
    const SCOPE: &str = "repository:team/app:metadata_read";
    let registry = MockServer::start(|seen| match seen.path.as_str() {
        "/token"
            if seen.parameter("scope").as_deref() == Some(SCOPE)
                && !seen.header("authorization").is_empty() =>
        {
            answer(200, &[], r#"{"token":"lists"}"#)
        }
        _ if seen.header("authorization") == "Bearer lists" => answer(200, &[], "{}"),
        _ => {
            let challenge = format!(
                r#"Bearer realm="http://{}/token",scope="{SCOPE}""#,
                seen.header("host")
            );
            answer(401, &[("www-authenticate", &challenge)], "")
        }
    });
    for (account, status) in [(None, 401), (RegistryAccount::new("me", CANARY), 200)] {
        let list = request("team/app/tags/list").authorized(None, account.as_ref());
        assert_eq!(plain(&registry).forward(list).await.unwrap().status, status);
    }
}

async fn text(forwarded: ForwardedResponse) -> String {
    let mut body = forwarded.body;
    let mut bytes = Vec::new();
    while let Some(chunk) = body.next().await {
        bytes.extend_from_slice(&chunk.unwrap());
    }
    String::from_utf8(bytes).unwrap()
}
