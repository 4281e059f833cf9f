//! Tokens and storage URLs that expire while a large private layer is read.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use darner_mock::{MockRequest, MockResponse, MockServer};
use parking_lot::Mutex;
use reqwest::Method;

use super::logins::{ACCOUNT, PASSWORD};
use super::*;

const SIZE: usize = 17 << 20;

#[derive(Clone, Copy, PartialEq)]
enum LayerStorage {
    Registry,
    LastingUrl,
    ExpiringUrl,
}

/// What was issued before the download's first response expires with that.
#[derive(Default)]
struct ExpiringAccess {
    has_expired: AtomicBool,
    layer: OnceLock<Bytes>,
    /// The lengths of the download's responses.
    sent: Mutex<Vec<usize>>,
}

impl ExpiringAccess {
    fn valid(&self) -> &'static str {
        if self.has_expired.load(SeqCst) {
            "new"
        } else {
            "old"
        }
    }

    fn send(&self, request: &MockRequest) -> MockResponse {
        let response = MockResponse::new(200, self.layer.get().unwrap().clone()).ranged(request);
        // Shorter ones are checks of access.
        if response.body.len() >= 256 << 10 {
            self.has_expired.store(true, SeqCst);
            self.sent.lock().push(response.body.len());
        }
        response
    }
}

/// Pulls the layer, and checks that it was sent once. Returns the number of its ranges, and of
/// refusals by the registry.
async fn pull(storage: LayerStorage, has_login: bool) -> (usize, usize) {
    let access = Arc::new(ExpiringAccess::default());
    let shared = access.clone();
    let other_host = MockServer::start(move |request| {
        match (request.path.as_str(), request.header("authorization")) {
            ("/jwt", ACCOUNT) => {
                MockResponse::new(200, format!(r#"{{"token":"{}"}}"#, shared.valid()))
            }
            ("/layer", "")
                if storage == LayerStorage::LastingUrl || request.query == shared.valid() =>
            {
                shared.send(request)
            }
            ("/layer", _) => MockResponse::refusal(403),
            _ => MockResponse::refusal(401),
        }
    })
    .url_as_localhost();
    let refusals = Arc::new(Mutex::new(0));
    let (shared, refused) = (access.clone(), refusals.clone());
    let fake = MockRegistry::with_quirk(move |request, normal| {
        if request.header("authorization") != format!("Bearer {}", shared.valid()) {
            *refused.lock() += usize::from(shared.has_expired.load(SeqCst));
            MockResponse::refusal(401).with(
                "www-authenticate",
                format!(r#"Bearer realm="{other_host}/jwt""#),
            )
        } else if !request.is_blob() {
            normal
        } else if storage == LayerStorage::Registry {
            shared.send(request)
        } else {
            MockResponse::new(307, "")
                .with("location", format!("{other_host}/layer?{}", shared.valid()))
        }
    });
    let image = fake.image("team/app", SIZE);
    access.layer.set(image.layer_bytes.clone()).unwrap();
    let front = RegistryFront::start(&fake).await;
    let token = if has_login {
        front.token(Some(PASSWORD)).await
    } else {
        "Bearer old".to_owned()
    };
    let mut headers = [("authorization", token.as_str())];
    let manifest = front
        .send(Method::GET, "/v2/team/app/manifests/v1", &headers)
        .await;
    assert_eq!(manifest.status(), 200);
    let path = format!("/v2/team/app/blobs/{}", image.layer);
    if storage == LayerStorage::ExpiringUrl && !has_login {
        assert!(front.fails_on_corrupt(&path, &headers).await);
        assert_eq!(front.send(Method::GET, &path, &headers).await.status(), 401);
        headers[0].1 = "Bearer new";
    }
    let layer = front.send(Method::GET, &path, &headers).await;
    assert!(layer.bytes().await.unwrap() == image.layer_bytes);
    let sent = access.sent.lock();
    assert_eq!(sent.iter().sum::<usize>(), SIZE);
    (sent.len(), *refusals.lock())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_login_of_a_waiting_client_renews_its_token() {
    assert!(matches!(
        pull(LayerStorage::ExpiringUrl, true).await,
        (2.., 1..)
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn further_ranges_go_to_the_storage_alone() {
    for has_login in [true, false] {
        assert!(matches!(
            pull(LayerStorage::LastingUrl, has_login).await,
            (2.., 0)
        ));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registry_without_a_storage_gets_one_request() {
    for has_login in [true, false] {
        assert_eq!(pull(LayerStorage::Registry, has_login).await, (1, 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_is_asked_for_a_new_token_when_the_storage_url_has_expired_too() {
    assert!(matches!(
        pull(LayerStorage::ExpiringUrl, false).await,
        (2.., 1..)
    ));
}
