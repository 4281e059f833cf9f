//! The mirror as its clients' token service, with a complete mirror.

use darner_mock::{MockResponse, MockServer};
use reqwest::Method;

use super::*;

const TAG: &str = "/v2/team/app/manifests/v1";
/// `me:secret`.
pub(super) const ACCOUNT: &str = "Basic bWU6c2VjcmV0";
pub(super) const PASSWORD: &str = "grant_type=password&username=me&password=secret";

/// Issues `good` for the account and for its identity token. Some other identity tokens make it
/// fail.
fn token_service() -> MockServer {
    MockServer::start(|request| {
        let token = |text| MockResponse::new(200, format!(r#"{{"access_token":"{text}"}}"#));
        match (
            request.header("authorization"),
            request.field("refresh_token").as_deref(),
        ) {
            (ACCOUNT, _) | (_, Some("identity")) => token("good"),
            ("", None) => token("anonymous"),
            (_, Some("failing")) => MockResponse::refusal(500),
            (_, Some("slow")) => MockResponse {
                after: Duration::from_secs(60),
                ..token("good")
            },
            _ => MockResponse::refusal(401),
        }
    })
}

/// A registry that demands tokens from `service`, and its mirror. The accepted tokens get an image.
async fn with_tokens(
    service: String,
    accepted: &[&str],
) -> (MockRegistry, MockImage, RegistryFront) {
    let fake = MockRegistry::with_quirk(move |_, normal| match normal.status {
        401 => normal.with(
            "www-authenticate",
            format!(r#"Bearer realm="{service}/jwt""#),
        ),
        _ => normal,
    });
    let image = fake.image("team/app", 1000);
    fake.allow("team/app", accepted);
    let front = RegistryFront::with(&fake, |settings| {
        settings.upstreams[0].tag_ttl = Duration::ZERO;
        let mut other = settings.upstreams[0].clone();
        other.name = "other.test".parse().unwrap();
        settings.upstreams.push(other);
        settings.registry.logins = vec!["other.test".parse().unwrap()];
    })
    .await;
    (fake, image, front)
}

async fn bearer(request: reqwest::RequestBuilder) -> String {
    let response = request.send().await.unwrap();
    assert_eq!(text(&response, "cache-control"), "no-store");
    let body: serde_json::Value = serde_json::from_slice(&response.bytes().await.unwrap()).unwrap();
    format!("Bearer {}", body["access_token"].as_str().unwrap())
}

impl RegistryFront {
    async fn realm(&self, headers: &[(&str, &str)]) -> String {
        let challenged = self.send(Method::HEAD, TAG, headers).await;
        assert_eq!(challenged.status(), 401);
        let challenge = text(&challenged, "www-authenticate");
        challenge.split('"').nth(1).unwrap().to_owned()
    }

    /// Follows the challenge as containerd does: with a login it posts that `form`.
    pub(super) async fn token(&self, form: Option<&str>) -> String {
        let realm = self.realm(&[]).await;
        assert_eq!(realm, format!("http://{}/token/reg.test", self.address));
        bearer(match form {
            Some(form) => self.client.post(realm).body(form.to_owned()),
            None => self.client.get(realm),
        })
        .await
    }

    async fn status(&self, method: Method, path: &str, token: &str) -> u16 {
        let response = self.send(method, path, &[("authorization", token)]).await;
        response.status().as_u16()
    }
}

fn identity(token: &str) -> String {
    format!("grant_type=refresh_token&refresh_token={token}")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_goes_to_the_token_service_of_its_own_registry_alone() {
    let (fake, image, front) =
        with_tokens(token_service().url_as_localhost(), &["Bearer good"]).await;
    let blob = format!("/v2/team/app/blobs/{}", image.layer);
    for form in [PASSWORD, &identity("identity")] {
        let token = front.token(Some(form)).await;
        assert_eq!(front.status(Method::HEAD, TAG, &token).await, 200);
        assert_eq!(front.status(Method::GET, &blob, &token).await, 200);
        let (elsewhere, asked) = (format!("{TAG}?ns=other.test"), fake.asked(""));
        assert_eq!(front.status(Method::HEAD, &elsewhere, &token).await, 401);
        assert_eq!(fake.asked(""), asked);
    }
    for request in fake.server.seen() {
        assert!(["", "Bearer good", "Bearer anonymous"].contains(&request.header("authorization")));
    }
    assert_eq!(front.status(Method::HEAD, TAG, "Bearer good").await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_password_is_posted_to_a_token_service_without_get() {
    let service = MockServer::start(|request| match request.field("password").as_deref() {
        Some("secret") => MockResponse::new(200, r#"{"access_token":"good"}"#),
        _ => MockResponse::refusal(405),
    });
    let (_fake, _, front) = with_tokens(service.url(), &["Bearer good"]).await;
    let token = front.token(Some(PASSWORD)).await;
    assert_eq!(front.status(Method::HEAD, TAG, &token).await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_login_serves_only_the_registries_that_the_operator_names() {
    let (_fake, _, front) = with_tokens(token_service().url(), &["Bearer good"]).await;
    for (repository, status) in [
        ("other.test/team/app", 200),
        ("reg.test/team/app", 401),
        ("team/app", 401),
    ] {
        let path = format!("/token?scope=repository:{repository}:pull");
        let token = bearer(front.request(Method::GET, &path, &[("authorization", ACCOUNT)])).await;
        let tag = format!("/v2/{repository}/manifests/v1");
        assert_eq!(
            front.status(Method::GET, &tag, &token).await,
            status,
            "{repository}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_failed_or_slow_login_does_not_get_the_held_public_image() {
    let (_fake, _, front) = with_tokens(token_service().url(), &["Bearer anonymous"]).await;
    let anonymous = front.token(None).await;
    assert_eq!(front.status(Method::HEAD, TAG, &anonymous).await, 200);
    for (secret, status) in [("wrong", 401), ("failing", 503), ("slow", 503)] {
        let token = front.token(Some(&identity(secret))).await;
        assert_eq!(
            front.status(Method::HEAD, TAG, &token).await,
            status,
            "{secret}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_without_a_login_costs_one_request() {
    let service = token_service();
    let (fake, _, front) = with_tokens(service.url(), &["Bearer anonymous"]).await;
    let check = async || {
        let token = front.token(None).await;
        assert_eq!(front.status(Method::HEAD, TAG, &token).await, 200);
        fake.asked("") + service.seen().len()
    };
    let first = check().await;
    assert_eq!(check().await, first + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_layers_of_a_refused_pull_cost_no_request_and_stay_open_to_logins() {
    let service = token_service();
    let (fake, image, front) = with_tokens(service.url(), &["Bearer good"]).await;
    let blob = format!("/v2/team/app/blobs/{}", image.layer);
    let (anonymous, token) = (front.token(None).await, front.token(Some(PASSWORD)).await);
    assert_eq!(front.status(Method::HEAD, TAG, &anonymous).await, 401);
    let asked = fake.asked("") + service.seen().len();
    assert!(text(&front.get(&blob).await, "www-authenticate").starts_with("Bearer realm="));
    assert_eq!(front.status(Method::GET, &blob, &anonymous).await, 401);
    assert_eq!(fake.asked("") + service.seen().len(), asked);
    assert_eq!(front.status(Method::GET, &blob, &token).await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_keeps_its_grant_while_the_registry_is_down() {
    let service = token_service();
    let (fake, image, front) = with_tokens(service.url(), &["Bearer good"]).await;
    let token = front.token(Some(PASSWORD)).await;
    assert_eq!(front.status(Method::GET, TAG, &token).await, 200);
    tokio::join!(service.stop(), fake.server.stop());
    let manifest = format!("/v2/team/app/manifests/{}", image.manifest);
    for (form, status) in [
        (PASSWORD, 200),
        (&identity("identity"), 503),
        (PASSWORD, 200),
    ] {
        let token = bearer(
            front
                .request(Method::POST, "/token/reg.test", &[])
                .body(form.to_owned()),
        )
        .await;
        assert_eq!(front.status(Method::GET, &manifest, &token).await, status);
    }
    front.token(None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_machines_and_holders_of_the_registrys_tokens_get_its_own_challenge() {
    let service = token_service();
    let (_fake, _, front) = with_tokens(service.url(), &["Bearer good"]).await;
    for header in [
        ("host", "mirror.example"),
        ("x-forwarded-for", "192.0.2.1"),
        ("authorization", "Bearer expired"),
    ] {
        assert_eq!(
            front.realm(&[header]).await,
            service.url() + "/jwt",
            "{header:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_service_that_the_mirror_cannot_reach_is_left_to_the_client() {
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let service = format!("http://{}", closed.local_addr().unwrap());
    let (_fake, _, front) = with_tokens(service.clone(), &["Bearer good"]).await;
    for _ in 0..2 {
        assert_eq!(front.realm(&[]).await, format!("{service}/jwt"));
        assert_eq!(front.status(Method::HEAD, TAG, "Bearer good").await, 200);
    }
}
