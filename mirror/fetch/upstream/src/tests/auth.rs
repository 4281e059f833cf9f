use darner_service_settings::UpstreamSettings;

use super::*;

const MANIFEST: &str = r#"{"layers":[]}"#;

/// A registry that requires `token`, and its token service, in one server.
fn token_registry(token: &'static str) -> MockServer {
    MockServer::start(move |seen| {
        if seen.path == "/token" {
            let reply = format!(r#"{{"token":"{token}","expires_in":300}}"#);
            return answer(200, &[], reply);
        }
        if seen.header("authorization") == format!("Bearer {token}") {
            return answer(200, &[("content-type", "application/x")], MANIFEST);
        }
        challenge(&format!("http://{}/token", seen.header("host")))
    })
}

pub(super) fn challenge(realm: &str) -> MockResponse {
    let text = format!(r#"Bearer realm="{realm}",service="reg",scope="repository:team/app:pull""#);
    answer(401, &[("www-authenticate", &text)], "{}")
}

fn at<'a>(seen: &'a [MockRequest], path: &str) -> Vec<&'a MockRequest> {
    seen.iter().filter(|seen| seen.path == path).collect()
}

#[tokio::test]
async fn a_token_is_fetched_once_and_used_again() {
    let registry = token_registry("t1");
    let upstream = plain(&registry);
    for _ in 0..3 {
        let manifest = upstream
            .manifest(&repository(), &tag(), Access::Configured)
            .await;
        assert_eq!(manifest.unwrap().bytes, MANIFEST);
    }
    let seen = registry.seen();
    let tokens = at(&seen, "/token");
    assert_eq!(tokens.len(), 1);
    assert_eq!(tokens[0].header("authorization"), "");
    assert_eq!(tokens[0].parameter("service").as_deref(), Some("reg"));
    let scope = tokens[0].parameter("scope");
    assert_eq!(scope.as_deref(), Some("repository:team/app:pull"));
    // One challenge, then the token at once.
    assert_eq!(at(&seen, "/v2/team/app/manifests/latest").len(), 4);
}

#[tokio::test]
async fn a_token_service_that_has_moved_is_followed_without_credentials() {
    let moved = MockServer::start(|_| answer(200, &[], r#"{"token":"t"}"#));
    let there = format!("{}/new?service=reg", moved.url_as_localhost());
    let registry = MockServer::start(move |seen| match &*seen.path {
        "/token" => answer(302, &[("location", &there)], ""),
        _ if seen.header("authorization") == "Bearer t" => {
            answer(200, &[("content-type", "application/x")], MANIFEST)
        }
        _ => challenge(&format!("http://{}/token", seen.header("host"))),
    });
    let upstream = configured(&registry);
    let (repository, tag) = (repository(), tag());
    let manifest = upstream.manifest(&repository, &tag, Access::Configured);
    assert_eq!(manifest.await.unwrap().bytes, MANIFEST);
    let tokens = registry.seen();
    assert!(!at(&tokens, "/token")[0].header("authorization").is_empty());
    assert_eq!(moved.seen()[0].header("authorization"), "");
}

#[tokio::test]
async fn token_scope_includes_the_project_prefix() {
    let registry = MockServer::start(move |seen| match &*seen.path {
        "/token" => answer(200, &[], r#"{"token":"t"}"#),
        _ if !seen.header("authorization").is_empty() => {
            answer(200, &[("content-type", "application/x")], MANIFEST)
        }
        _ => {
            let realm = format!(r#"Bearer realm="http://{}/token""#, seen.header("host"));
            answer(401, &[("www-authenticate", &realm)], "")
        }
    });
    let upstream = client(settings(format!("{}/v2/hubproxy", registry.url()))).upstream;
    let (repository, tag) = (repository(), tag());
    let manifest = upstream.manifest(&repository, &tag, Access::Configured);
    manifest.await.unwrap();
    let seen = registry.seen();
    let scope = at(&seen, "/token")[0].parameter("scope");
    let whole = "repository:hubproxy/team/app:pull";
    assert_eq!(scope.as_deref(), Some(whole));
    assert_eq!(at(&seen, "/v2/hubproxy/team/app/manifests/latest").len(), 2);
}

#[tokio::test]
async fn many_at_once_share_one_token() {
    let registry = token_registry("t1");
    let upstream = plain(&registry);
    let (repository, tag) = (repository(), tag());
    let requests = (0..20).map(|_| upstream.manifest(&repository, &tag, Access::Anonymous));
    for manifest in futures_util::future::join_all(requests).await {
        manifest.unwrap();
    }
    assert_eq!(at(&registry.seen(), "/token").len(), 1);
}

#[tokio::test]
async fn tokens_belong_to_repository_and_access() {
    let registry = token_registry("t1");
    let upstream = configured(&registry);
    let other = "other/app".parse().unwrap();
    for repository in [&repository(), &other] {
        for access in [Access::Anonymous, Access::Configured] {
            upstream.manifest(repository, &tag(), access).await.unwrap();
        }
    }
    let seen = registry.seen();
    let tokens = at(&seen, "/token");
    let credential: Vec<_> = tokens
        .iter()
        .map(|seen| seen.header("authorization"))
        .collect();
    // "operator:canary-5ecre7"
    let basic = "Basic b3BlcmF0b3I6Y2FuYXJ5LTVlY3JlNw==";
    assert_eq!(credential, ["", basic, "", basic]);
}

#[tokio::test]
async fn a_refused_token_is_replaced_once() {
    let registry = MockServer::start(|seen| {
        if seen.path == "/token" {
            return answer(
                200,
                &[],
                format!(r#"{{"access_token":"t{}"}}"#, seen.before),
            );
        }
        // The first token is revoked after its first use.
        match seen.header("authorization") {
            "Bearer t1" if seen.before < 3 => answer(200, &[("content-type", "a/b")], MANIFEST),
            "Bearer t5" => answer(200, &[("content-type", "a/b")], MANIFEST),
            _ => challenge(&format!("http://{}/token", seen.header("host"))),
        }
    });
    let upstream = plain(&registry);
    for _ in 0..2 {
        let manifest = upstream
            .manifest(&repository(), &tag(), Access::Anonymous)
            .await;
        manifest.unwrap();
    }
    let seen = registry.seen();
    assert_eq!(at(&seen, "/token").len(), 2);
    // The challenge for an anonymous request may differ from that for an expired token.
    assert_eq!(seen[4].header("authorization"), "");
    assert_eq!(seen.len(), 7);
}

#[tokio::test]
async fn a_password_is_shown_only_in_the_operators_name() {
    let basic = "Basic b3BlcmF0b3I6Y2FuYXJ5LTVlY3JlNw==";
    let registry = MockServer::start(move |seen| match seen.header("authorization") {
        credential if credential == basic => answer(200, &[("content-type", "a/b")], MANIFEST),
        _ => answer(401, &[("www-authenticate", r#"Basic realm="x""#)], "{}"),
    });
    let upstream = configured(&registry);
    for _ in 0..2 {
        let manifest = upstream
            .manifest(&repository(), &tag(), Access::Configured)
            .await;
        manifest.unwrap();
    }
    assert_eq!(registry.seen().len(), 3);
    let denied = upstream
        .manifest(&repository(), &tag(), Access::Anonymous)
        .await;
    assert_eq!(denied.unwrap_err().kind(), UpstreamErrorKind::Denied);
    assert_eq!(registry.seen().last().unwrap().header("authorization"), "");
}

#[tokio::test]
async fn a_refused_password_is_not_shown_over_and_over() {
    let registry =
        MockServer::start(|_| answer(401, &[("www-authenticate", r#"Basic realm="x""#)], "{}"));
    let upstream = configured(&registry);
    for requests in [2, 3] {
        let denied = upstream
            .head_manifest(&repository(), &tag(), Access::Configured)
            .await;
        let error = denied.unwrap_err();
        assert_eq!(error.status(), Some(401));
        assert!(!everything(&error).contains(CANARY));
        assert_eq!(registry.seen().len(), requests);
    }
}

#[tokio::test]
async fn a_token_service_elsewhere_gets_no_credentials() {
    let elsewhere = MockServer::start(|_| answer(200, &[], r#"{"token":"x"}"#));
    let realm = format!("{}/token", elsewhere.url_as_localhost());
    let registry = MockServer::start(move |_| challenge(&realm));
    let refused = configured(&registry);
    let refused = refused
        .manifest(&repository(), &tag(), Access::Configured)
        .await;
    let error = refused.unwrap_err();
    assert_eq!(error.kind(), UpstreamErrorKind::Invalid);
    assert!(everything(&error).contains("set token_service = "));
    assert_eq!(elsewhere.seen().len(), 1);
    assert_eq!(elsewhere.seen()[0].header("authorization"), "");
    assert_eq!(registry.seen().len(), 2);
}

#[tokio::test]
async fn a_token_service_that_the_operator_names_may_be_elsewhere() {
    let elsewhere = MockServer::start(|_| answer(200, &[], r#"{"token":"x"}"#));
    let realm = format!("{}/token", elsewhere.url_as_localhost());
    let registry = MockServer::start(move |seen| match seen.header("authorization") {
        "Bearer x" => answer(200, &[("content-type", "application/x")], MANIFEST),
        _ => challenge(&realm),
    });
    let upstream = client(UpstreamSettings {
        token_service: Some(elsewhere.url_as_localhost()),
        credentials: credentials(),
        ..settings(registry.url())
    });
    let manifest = upstream
        .upstream
        .manifest(&repository(), &tag(), Access::Configured)
        .await;
    assert_eq!(manifest.unwrap().bytes, MANIFEST);
    assert!(
        elsewhere.seen()[0]
            .header("authorization")
            .starts_with("Basic ")
    );
}

#[tokio::test]
async fn a_token_service_that_refuses_is_a_denial() {
    let registry = MockServer::start(|seen| match seen.path.as_str() {
        "/token" => answer(401, &[], "{}"),
        _ => challenge(&format!("http://{}/token", seen.header("host"))),
    });
    let denied = plain(&registry);
    let denied = denied
        .head_manifest(&repository(), &tag(), Access::Anonymous)
        .await;
    assert_eq!(denied.unwrap_err().kind(), UpstreamErrorKind::Denied);
}

#[tokio::test]
async fn invalid_token_responses_are_not_quoted() {
    let huge = format!(r#"{{"token":"{}"}}"#, CANARY.repeat(1 << 18));
    for reply in [
        format!(r#"{{"token":"{CANARY}\n"}}"#),
        format!(r#"{{"tokens":"{CANARY}"}}"#),
        format!("<html>{CANARY}</html>"),
        huge,
    ] {
        let registry = MockServer::start(move |seen| match seen.path.as_str() {
            "/token" => answer(200, &[], reply.clone()),
            _ => challenge(&format!("http://{}/token", seen.header("host"))),
        });
        let refused = plain(&registry);
        let refused = refused
            .head_manifest(&repository(), &tag(), Access::Anonymous)
            .await;
        let error = refused.unwrap_err();
        assert_eq!(error.kind(), UpstreamErrorKind::Invalid);
        assert!(!everything(&error).contains(CANARY), "{error:?}");
    }
}

#[tokio::test]
async fn secrets_are_in_no_debug_text() {
    let registry = token_registry(CANARY);
    let client = client(UpstreamSettings {
        credentials: credentials(),
        ..settings(registry.url())
    });
    let manifest = client
        .upstream
        .manifest(&repository(), &tag(), Access::Configured)
        .await;
    manifest.unwrap();
    let endpoint = &client.upstream.inner.registry;
    let text = format!("{:?} {:?} {endpoint:?}", client.upstreams, client.upstream);
    assert!(!text.contains(CANARY), "{text}");
    assert!(!client.exposition().contains(CANARY));
}

#[tokio::test]
async fn rejected_credentials_do_not_block_public_content() {
    for refusal in [401, 403, 400] {
        let registry = MockServer::start(move |seen| match seen.path.as_str() {
            "/token" if seen.header("authorization").is_empty() => {
                answer(200, &[], r#"{"token":"anybodys"}"#)
            }
            "/token" => answer(refusal, &[], "{}"),
            _ if seen.header("authorization") == "Bearer anybodys" => answer(200, &[], MANIFEST),
            _ => challenge(&format!("http://{}/token", seen.header("host"))),
        });
        let upstream = configured(&registry);
        for _ in 0..3 {
            let (repository, tag) = (repository(), tag());
            let manifest = upstream.manifest(&repository, &tag, Access::Configured);
            assert_eq!(manifest.await.unwrap().bytes, MANIFEST, "{refusal}");
        }
        let seen = registry.seen();
        assert_eq!(at(&seen, "/token").len(), 2, "{refusal}");
        assert_eq!(seen.len(), 6);
        // A request that needs them gets the reason.
        let wrong = upstream.operator_sign_in(&repository()).await.unwrap_err();
        let wrong = upstream.inner.to_error(wrong);
        assert!(everything(&wrong).contains("have expired"), "{wrong}");
    }
}

#[tokio::test]
async fn a_changed_password_takes_effect_when_the_old_one_is_refused() {
    let registry =
        MockServer::start(|_| answer(401, &[("www-authenticate", r#"Basic realm="x""#)], ""));
    let path = file("one");
    let upstream = client(UpstreamSettings {
        credentials: Some(Credentials {
            username: "me".to_owned(),
            password_file: path.to_path_buf(),
        }),
        ..settings(registry.url())
    })
    .upstream;
    // me:one, me:two
    for (password, header) in [("one", "Basic bWU6b25l"), ("two", "Basic bWU6dHdv")] {
        std::fs::write(&path, password).unwrap();
        for _ in 0..2 {
            let credential = upstream.operator_sign_in(&repository()).await.unwrap();
            assert_eq!(credential.unwrap(), header);
        }
        let request = RegistryRequest::get(&repository(), RequestedObject::Manifest(tag()));
        upstream
            .forward(request.authorized(header.parse().ok(), None))
            .await
            .unwrap();
    }
    assert_eq!(registry.seen().len(), 3);
}
