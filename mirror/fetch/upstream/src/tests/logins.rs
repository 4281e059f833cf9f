//! Credentials from files and helpers, and how changes take effect.

use std::os::unix::fs::PermissionsExt as _;

use darner_service_settings::UpstreamSettings;

use super::super::credentials::{HELPER_TIMEOUT, RegistryCredential, ask_program};
use super::*;

const TYPE: (&str, &str) = ("content-type", "application/vnd.oci.image.manifest.v1+json");

/// A registry that accepts the `wanted` passwords.
fn registry(wanted: &'static [&'static str]) -> MockServer {
    MockServer::start(move |seen| {
        if wanted.contains(&seen.header("authorization")) {
            return answer(200, &[TYPE], r#"{"layers":[]}"#);
        }
        answer(401, &[("www-authenticate", "Basic realm=\"r\"")], "")
    })
}

fn credential(registry: &MockServer) -> Vec<String> {
    let credential = registry.seen();
    let credential = credential
        .iter()
        .map(|seen: &MockRequest| seen.header("authorization"));
    credential
        .filter(|text| !text.is_empty())
        .map(str::to_owned)
        .collect()
}

async fn ask(upstream: &Upstream) -> Result<FetchedManifest, UpstreamError> {
    upstream
        .manifest(&repository(), &tag(), Access::Configured)
        .await
}

// me:one, me:two
const ONE: &str = "Basic bWU6b25l";
const TWO: &str = "Basic bWU6dHdv";

#[tokio::test]
async fn a_changed_file_counts_from_the_next_refusal_on() {
    let registry = registry(&[TWO]);
    let host = registry.url().replace("http://", "");
    let config = |auth: &str| format!(r#"{{"auths":{{"{host}":{{"auth":"{auth}"}}}}}}"#);
    let path = file(&config("bWU6b25l"));
    let upstream = client(UpstreamSettings {
        credentials_file: Some(path.to_path_buf()),
        ..settings(registry.url())
    })
    .upstream;
    let refused = ask(&upstream).await.unwrap_err();
    assert_eq!(refused.kind(), UpstreamErrorKind::Denied);
    std::fs::write(&path, config("bWU6dHdv")).unwrap();
    ask(&upstream).await.unwrap();
    assert_eq!(credential(&registry).first().unwrap(), ONE);
    assert_eq!(credential(&registry).last().unwrap(), TWO);
}

#[tokio::test]
async fn an_account_opens_a_hidden_repository() {
    let registry = MockServer::start(|seen| match &*seen.path {
        _ if seen.header("authorization") == ONE => answer(200, &[TYPE], ""),
        "/v2/" => answer(401, &[("www-authenticate", "Basic realm=\"r\"")], ""),
        _ => answer(404, &[], ""),
    });
    let account = RegistryAccount::of_basic(&HeaderValue::from_static(ONE)).unwrap();
    let (upstream, repository) = (plain(&registry), repository());
    let signed_in = upstream.sign_in(Some(&repository), Some(&account)).await;
    assert_eq!(signed_in.unwrap().unwrap().header, ONE);
}

#[tokio::test]
async fn a_file_of_other_registries_is_no_login() {
    let registry = registry(&[ONE]);
    let path = file(r#"{"auths":{"other.test":{"auth":"bWU6b25l"}}}"#);
    let upstream = client(UpstreamSettings {
        credentials_file: Some(path.to_path_buf()),
        ..settings(registry.url())
    })
    .upstream;
    let refused = ask(&upstream).await.unwrap_err();
    assert_eq!(refused.kind(), UpstreamErrorKind::Denied);
    assert!(credential(&registry).is_empty());
}

#[tokio::test]
async fn a_file_that_is_gone_is_an_error_that_shows_no_secret() {
    let registry = registry(&[ONE]);
    let path = file(CANARY);
    let upstream = client(UpstreamSettings {
        credentials_file: Some(path.to_path_buf()),
        ..settings(registry.url())
    })
    .upstream;
    let invalid = ask(&upstream).await.unwrap_err();
    assert!(!everything(&invalid).contains(CANARY));
    drop(path);
    let gone = ask(&upstream).await.unwrap_err();
    assert_eq!(gone.kind(), UpstreamErrorKind::Unavailable);
}

/// A directory with a program `docker-credential-test`.
fn helper(script: &str) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("docker-credential-test");
    std::fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    directory
}

#[tokio::test]
async fn an_identity_token_is_traded_for_tokens() {
    let registry = MockServer::start(|seen| {
        let host = seen.header("host");
        if seen.path == "/token" {
            let good = seen.method == http::Method::POST && seen.query.is_empty();
            return if good {
                answer(200, &[], r#"{"access_token":"t1"}"#)
            } else {
                answer(401, &[], "")
            };
        }
        if seen.header("authorization") == "Bearer t1" {
            return answer(200, &[TYPE], r#"{"layers":[]}"#);
        }
        let challenge = format!(r#"Bearer realm="http://{host}/token",service="reg""#);
        answer(401, &[("www-authenticate", &challenge)], "")
    });
    let host = registry.url().replace("http://", "");
    let path = file(&format!(
        r#"{{"auths":{{"{host}":{{"identitytoken":"{CANARY}"}}}}}}"#
    ));
    let client = client(UpstreamSettings {
        credentials_file: Some(path.to_path_buf()),
        ..settings(registry.url())
    });
    ask(&client.upstream).await.unwrap();
    let text = format!("{:?} {:?}", client.upstreams, client.exposition());
    assert!(!text.contains(CANARY));
}

#[tokio::test]
async fn helpers_are_asked_with_the_servers_name() {
    let registry = registry(&[ONE]);
    let host = registry.url().replace("http://", "");
    let directory = helper(&format!(
        r#"read -r server; [ "$1 $server" = "get {host}" ] || exit 1; echo '{{"ServerURL":"x","Username":"me","Secret":"one"}}'"#
    ));
    let missing = client(UpstreamSettings {
        credential_helper: Some("no-such-helper".to_owned()),
        ..settings(registry.url())
    });
    let missing = ask(&missing.upstream).await.unwrap_err();
    assert_eq!(missing.kind(), UpstreamErrorKind::Unavailable);
    let program = directory.path().join("docker-credential-test");
    let login = ask_program(&program, &host, HELPER_TIMEOUT)
        .await
        .unwrap()
        .unwrap();
    assert!(matches!(&login, RegistryCredential::Password { username, .. } if username == "me"));
    assert!(!format!("{login:?}").contains("one"));
    assert!(
        ask_program(&program, "else", HELPER_TIMEOUT)
            .await
            .unwrap()
            .is_none()
    );
}

#[tokio::test(start_paused = true)]
async fn a_helper_that_hangs_is_given_up() {
    let directory = helper("sleep 1000");
    let program = directory.path().join("docker-credential-test");
    let error = ask_program(&program, "r.example", HELPER_TIMEOUT);
    assert!(matches!(error.await, Err(UpstreamFault::Credentials(_))));
}

#[tokio::test]
async fn a_token_service_without_tls_gets_anonymous_requests_but_no_login() {
    let tokens = MockServer::start(|_| answer(200, &[], r#"{"token":"t"}"#));
    let upstream = client(settings("https://127.0.0.1:9".to_owned())).upstream;
    let transport = &upstream.inner.registry.transport;
    let (url, is_own) = transport.origin.any_token_service(&tokens.url()).unwrap();
    let service = crate::challenge::TokenService {
        url,
        is_own,
        service: None,
        scope: None,
    };
    let fetch =
        |access, login| crate::token_request::fetch(transport, None, access, &service, login);
    for access in [None, Some(Access::Configured)] {
        let login = RegistryAccount::new("me", CANARY).map(|it| it.to_credential());
        assert!(matches!(
            fetch(access, login).await,
            Err(UpstreamFault::Realm(_))
        ));
    }
    assert!(tokens.seen().is_empty());
    fetch(Some(Access::Anonymous), None).await.unwrap();
}
