//! Private repositories that the operator opens to all clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use darner_mock::MockResponse;
use darner_service_settings::Credentials;
use reqwest::Method;

use super::private::BOB;
use super::*;

/// `robot:canary`
const ROBOT: &str = "Basic cm9ib3Q6Y2FuYXJ5";

/// A mirror with the robot's account, which opens `team/open*`.
async fn opening(fake: &MockRegistry) -> RegistryFront {
    RegistryFront::with(fake, |settings| {
        let password_file = settings.data_dir.join("password");
        std::fs::write(&password_file, "canary").unwrap();
        let upstream = &mut settings.upstreams[0];
        upstream.credentials = Some(Credentials {
            username: "robot".to_owned(),
            password_file,
        });
        upstream.open_repositories = vec!["team/open*".to_owned()];
    })
    .await
}

async fn status(front: &RegistryFront, path: &str, headers: &[(&str, &str)]) -> u16 {
    let response = front
        .send(Method::GET, &format!("/v2/team/{path}"), headers)
        .await;
    assert!(!format!("{:?}", response.headers()).contains(&ROBOT[6..]));
    let status = response.status().as_u16();
    response.bytes().await.unwrap();
    status
}

#[tokio::test(flavor = "multi_thread")]
async fn every_client_reads_an_open_repository_and_no_other() {
    let fake = MockRegistry::start();
    let (open, closed) = (
        fake.image("team/open", 5000),
        fake.image("team/closed", 6000),
    );
    fake.allow("team/open", &[ROBOT]);
    fake.allow("team/closed", &[ROBOT]);
    let front = opening(&fake).await;
    let robot = [("authorization", ROBOT)];
    front
        .until_stored(&format!("/v2/team/closed/blobs/{}", closed.layer), &robot)
        .await;
    assert_eq!(status(&front, "closed/manifests/v1", &robot).await, 200);
    for client in [&[][..], &[BOB]] {
        for (path, expected) in [
            ("open/manifests/v1".to_owned(), 200),
            (format!("open/blobs/{}", open.layer), 200),
            ("closed/manifests/v1".to_owned(), 401),
            ("closed/tags/list".to_owned(), 401),
            (format!("closed/blobs/{}", closed.layer), 401),
            (format!("closed/blobs/{}", open.layer), 401),
        ] {
            assert_eq!(status(&front, &path, client).await, expected, "{path}");
        }
    }
    for path in [
        "open/manifests/missing".to_owned(),
        format!("open/blobs/{}", closed.layer),
        format!("open/manifests/{}", closed.manifest),
    ] {
        assert_eq!(status(&front, &path, &[]).await, 404, "{path}");
    }
    assert_eq!(status(&front, "open/tags/list?n=1", &[]).await, 200);
    front
        .until_stored(&format!("/v2/team/open/blobs/{}", open.layer), &[])
        .await;
    let as_file = front.get(&format!("/file/{}", open.layer)).await;
    assert_eq!(
        as_file.status(),
        404,
        "the layer is not in the public store"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clients_own_credentials_count_where_the_operators_are_refused() {
    let fake = MockRegistry::start();
    let image = fake.image("team/open", 5000);
    fake.allow("team/open", &[ROBOT]);
    let (front, layer) = (opening(&fake).await, format!("open/blobs/{}", image.layer));
    assert_eq!(status(&front, &layer, &[]).await, 200);
    let own = [("authorization", "Basic Ym9iOnB3")];
    fake.allow("team/open", &[own[0].1]);
    for path in ["open/manifests/v1", &layer, "open/tags/list?n=1"] {
        let refused = front.get(&format!("/v2/team/{path}")).await;
        assert!(
            text(&refused, "www-authenticate").starts_with("Basic"),
            "{path}"
        );
        assert_eq!(status(&front, path, &own).await, 200, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_token_is_replaced_and_the_last_one_serves_in_an_outage() {
    // The number of the valid token; 0 is an outage.
    let valid = Arc::new(AtomicU32::new(1));
    let number = valid.clone();
    let fake = MockRegistry::with_quirk(move |request, normal| {
        let (number, sent) = (
            number.load(Ordering::SeqCst),
            request.header("authorization"),
        );
        if number == 0 {
            MockResponse::refusal(503)
        } else if request.path == "/token" {
            let token = if sent == ROBOT { number } else { 0 };
            MockResponse::new(200, format!(r#"{{"token":"t{token}"}}"#))
        } else if sent == format!("Bearer t{number}") {
            normal
        } else {
            let realm = format!("Bearer realm=\"http://{}/token\"", request.header("host"));
            MockResponse::refusal(401).with("www-authenticate", realm)
        }
    });
    let image = fake.image("team/open", 5000);
    let (front, layer) = (
        opening(&fake).await,
        format!("/v2/team/open/blobs/{}", image.layer),
    );
    front.until_stored(&layer, &[]).await;
    for number in [1, 2, 0, 0] {
        valid.store(number, Ordering::SeqCst);
        let name = match number {
            0 => image.manifest.to_string(),
            _ => "v1".to_owned(),
        };
        let manifest = front.get(&format!("/v2/team/open/manifests/{name}")).await;
        assert_eq!(manifest.status(), 200, "token {number}");
        assert_ne!(
            text(&manifest, "x-darner-source"),
            "",
            "it is not forwarded"
        );
        assert_eq!(front.get(&layer).await.status(), 200, "token {number}");
    }
}
