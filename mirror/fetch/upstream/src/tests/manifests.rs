use darner_service_settings::UpstreamSettings;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const BODY: &str = r#"{"manifests":[]}"#;

fn digest_of(bytes: &str) -> String {
    Digest::sha256(bytes.as_bytes()).to_string()
}

async fn fails(response: impl Fn() -> MockResponse + Send + Sync + 'static) -> UpstreamError {
    let registry = MockServer::start(move |_| response());
    let by_digest = digest_of(BODY).parse().unwrap();
    let upstream = plain(&registry);
    let manifest = upstream
        .manifest(&repository(), &by_digest, Access::Anonymous)
        .await;
    manifest.unwrap_err()
}

#[tokio::test]
async fn a_manifest_comes_as_it_is() {
    let registry = MockServer::start(|_| {
        let digest = digest_of(BODY);
        answer(
            200,
            &[
                (
                    "content-type",
                    "application/vnd.oci.image.index.v1+json; charset=utf-8",
                ),
                ("docker-content-digest", &digest),
            ],
            BODY,
        )
    });
    let upstream = plain(&registry);
    let expected = FetchedManifest {
        digest: Digest::sha256(BODY.as_bytes()),
        media_type: INDEX.to_owned(),
        bytes: BODY.into(),
    };
    for reference in [tag(), digest_of(BODY).parse().unwrap()] {
        let manifest = upstream
            .manifest(&repository(), &reference, Access::Anonymous)
            .await;
        assert_eq!(manifest.unwrap(), expected);
        let head = upstream
            .head_manifest(&repository(), &reference, Access::Anonymous)
            .await;
        let expected = ManifestHead {
            manifest: None,
            digest: Some(expected.digest),
            media_type: INDEX.to_owned(),
            size: Some(BODY.len() as u64),
        };
        assert_eq!(head.unwrap(), expected);
    }
    let seen = registry.seen();
    assert_eq!(seen[0].path, "/v2/team/app/manifests/latest");
    assert_eq!(seen[1].method, Method::HEAD);
    assert!(seen[0].header("accept").contains(INDEX));
    assert_eq!(seen[0].header("accept-encoding"), "identity");
}

#[tokio::test]
async fn docker_hubs_short_names_are_in_its_library() {
    let registry = MockServer::start(|_| answer(200, &[("content-type", "a/b")], BODY));
    let settings = UpstreamSettings {
        name: "docker.io".parse().unwrap(),
        ..settings(registry.url())
    };
    let short = "debian".parse().unwrap();
    let upstream = client(settings).upstream;
    upstream
        .manifest(&short, &tag(), Access::Anonymous)
        .await
        .unwrap();
    assert_eq!(
        registry.seen()[0].path,
        "/v2/library/debian/manifests/latest"
    );
}

#[tokio::test]
async fn manifests_are_verified_against_the_requested_digest() {
    let error = fails(|| answer(200, &[("content-type", INDEX)], "{}")).await;
    assert_eq!(error.kind(), UpstreamErrorKind::Invalid);
    let other = digest_of("other");
    let declared = move || {
        let headers = [
            ("content-type", INDEX),
            ("docker-content-digest", other.as_str()),
        ];
        answer(200, &headers, BODY)
    };
    let registry = MockServer::start(move |_| declared());
    let upstream = plain(&registry);
    let by_tag = upstream
        .manifest(&repository(), &tag(), Access::Anonymous)
        .await;
    let expected = digest_of(BODY);
    assert_eq!(by_tag.unwrap().digest.to_string(), expected);
    let wrong = upstream
        .manifest(
            &repository(),
            &digest_of("other").parse().unwrap(),
            Access::Anonymous,
        )
        .await;
    assert_eq!(wrong.unwrap_err().kind(), UpstreamErrorKind::Invalid);
    let by_digest = expected.parse().unwrap();
    let head = upstream
        .head_manifest(&repository(), &by_digest, Access::Anonymous)
        .await;
    // The requested digest verifies it, whatever the header says.
    assert_eq!(head.unwrap().media_type, INDEX);
}

#[tokio::test]
async fn a_manifest_is_at_most_four_mebibytes() {
    for sent in [true, false] {
        let error = fails(move || {
            let body = vec![b' '; MAX_MANIFEST + 1];
            if sent {
                answer(200, &[("content-type", INDEX)], body)
            } else {
                answer(200, &[("content-type", INDEX)], body).chunked()
            }
        })
        .await;
        assert_eq!(error.kind(), UpstreamErrorKind::Invalid);
    }
}

#[tokio::test]
async fn a_manifest_with_the_right_digest_is_accepted_despite_its_headers() {
    let unusual_headers = [
        ("content-encoding", "aws-chunked"),
        ("content-type", "text/html"),
    ];
    let registry = MockServer::start(move |_| answer(200, &unusual_headers, BODY));
    let by_digest = digest_of(BODY).parse().unwrap();
    let (upstream, repository) = (plain(&registry), repository());
    let manifest = upstream.manifest(&repository, &by_digest, Access::Anonymous);
    assert_eq!(manifest.await.unwrap().media_type, INDEX);
}

#[tokio::test]
async fn a_manifest_fetched_in_place_of_head_is_reused() {
    let registry = MockServer::start(|seen| match seen.method {
        Method::HEAD => answer(405, &[], ""),
        _ => answer(200, &[], BODY),
    });
    let (upstream, repository, tag) = (plain(&registry), repository(), tag());
    let head = upstream.head_manifest(&repository, &tag, Access::Anonymous);
    let head = head.await.unwrap();
    assert_eq!(
        (&*head.media_type, head.size),
        (INDEX, Some(BODY.len() as u64))
    );
    assert_eq!(head.manifest.unwrap().bytes, BODY);
    assert_eq!(registry.seen().len(), 2);
}

#[tokio::test]
async fn a_registry_that_hangs_up_on_head_is_asked_for_the_manifest() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    ProcessShutdown::default().spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 4096];
            let read = stream.read(&mut request).await.unwrap();
            if request[..read].starts_with(b"GET") {
                let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", BODY.len());
                stream.write_all((head + BODY).as_bytes()).await.unwrap();
            }
        }
    });
    let (upstream, repository, tag) = (client(settings(url)).upstream, repository(), tag());
    let head = upstream.head_manifest(&repository, &tag, Access::Anonymous);
    assert_eq!(head.await.unwrap().media_type, INDEX);
}

#[tokio::test]
async fn a_type_that_head_does_not_say_costs_a_look_up_no_get() {
    let digest = digest_of(BODY);
    let registry = MockServer::start(move |seen| {
        let declared = ("docker-content-digest", digest.as_str());
        match seen.method {
            Method::HEAD => answer(200, &[declared, ("content-type", "application/json")], BODY),
            _ => answer(200, &[declared], BODY),
        }
    });
    let (upstream, repository, tag) = (plain(&registry), repository(), tag());
    for requests in [1, 2] {
        let head = upstream.head_manifest(&repository, &tag, Access::Anonymous);
        assert_eq!(head.await.unwrap().media_type, "");
        assert_eq!(registry.seen().len(), requests);
    }
}

#[tokio::test]
async fn anonymous_rate_limits_fall_back_to_the_operators_account() {
    let registry = MockServer::start(|seen| match (&seen.method, seen.path.as_str()) {
        (_, "/token") if seen.header("authorization").is_empty() => {
            answer(200, &[], r#"{"token":"anybodys"}"#)
        }
        (_, "/token") => answer(200, &[], r#"{"token":"own"}"#),
        (&Method::GET, _) if seen.header("authorization") == "Bearer anybodys" => {
            answer(429, &[("retry-after", "30")], "")
        }
        _ if seen.header("authorization").is_empty() => {
            let realm = format!(r#"Bearer realm="http://{}/token""#, seen.header("host"));
            answer(401, &[("www-authenticate", &realm)], "")
        }
        _ => {
            let digest = digest_of(BODY);
            answer(
                200,
                &[("content-type", INDEX), ("docker-content-digest", &digest)],
                BODY,
            )
        }
    });
    let (repository, tag) = (repository(), tag());
    let upstream = configured(&registry);
    let manifest = upstream.manifest(&repository, &tag, Access::Anonymous);
    assert_eq!(manifest.await.unwrap().bytes, BODY);
    let upstream = plain(&registry);
    let manifest = upstream.manifest(&repository, &tag, Access::Anonymous);
    assert_eq!(manifest.await.unwrap_err().status(), Some(429));
    // The rate limit applies only to the kind of request that it counts.
    let head = upstream.head_manifest(&repository, &tag, Access::Anonymous);
    assert!(head.await.is_ok());
}

#[tokio::test]
async fn a_cut_manifest_is_asked_for_once_more() {
    let registry = MockServer::start(|seen| match seen.before {
        0 => answer(
            200,
            &[("content-type", INDEX), ("content-length", "16")],
            BODY,
        )
        .cut_after(6),
        _ => answer(200, &[("content-type", INDEX)], BODY),
    });
    let upstream = plain(&registry);
    let manifest = upstream
        .manifest(&repository(), &tag(), Access::Anonymous)
        .await;
    assert_eq!(manifest.unwrap().bytes, BODY);
    let error = fails(|| answer(200, &[("content-length", "16")], BODY).cut_after(6)).await;
    assert_eq!(error.kind(), UpstreamErrorKind::Unavailable);
}

#[tokio::test]
async fn warnings_of_the_registry_are_known_until_it_warns_no_more() {
    let registry = MockServer::start(|seen| {
        let warning = match seen.before {
            0 => r#"299 - "this repository moves in June""#,
            _ => r#"110 - "stale""#,
        };
        answer(200, &[("content-type", INDEX), ("warning", warning)], BODY)
    });
    let (upstream, repository, tag) = (plain(&registry), repository(), tag());
    for warns in [true, false] {
        let manifest = upstream.manifest(&repository, &tag, Access::Anonymous);
        manifest.await.unwrap();
        assert_eq!(upstream.warning(&repository).await.is_some(), warns);
    }
}
