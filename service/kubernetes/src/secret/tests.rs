use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use parking_lot::Mutex;

use super::super::testing::{FakeApi, FakeApiRequest, NAMESPACE, failure, serve};
use super::*;

/// The Secrets of a fake API server, with the version of each.
#[derive(Default)]
struct FakeSecretStore(BTreeMap<String, (u64, BTreeMap<String, String>)>);

impl FakeSecretStore {
    fn answer(&mut self, request: &FakeApiRequest) -> (u16, String) {
        let list = format!("api/v1/namespaces/{NAMESPACE}/secrets");
        let rest = request.path.strip_prefix(&list).expect("a Secret");
        let name = match rest.strip_prefix('/') {
            Some(name) => name,
            None => request.body["metadata"]["name"].as_str().expect("a name"),
        };
        let existing = self.0.get(name).cloned();
        let wanted = match (&request.method, &existing) {
            (&Method::GET, Some((version, held))) => {
                let data =
                    json!({ "metadata": { "resourceVersion": version.to_string() }, "data": held });
                return (200, data.to_string());
            }
            (&Method::GET | &Method::PATCH, None) => return failure(404, "NotFound", name),
            (&Method::POST, None) => 0,
            (&Method::PATCH, Some((version, _))) => *version,
            _ => return failure(409, "AlreadyExists", name),
        };
        let of = request.body["metadata"]["resourceVersion"].as_str();
        if of.is_some_and(|of| of != wanted.to_string()) {
            return failure(409, "Conflict", name);
        }
        let (_, mut held) = existing.unwrap_or_default();
        let new = request.body["stringData"].as_object().into_iter().flatten();
        let new = new.map(|(key, text)| {
            (
                key.clone(),
                STANDARD.encode(text.as_str().unwrap_or_default()),
            )
        });
        held.extend(new);
        self.0.insert(name.to_owned(), (wanted + 1, held));
        (200, json!({ "metadata": { "name": name } }).to_string())
    }
}

async fn server() -> (FakeApi, Arc<Mutex<FakeSecretStore>>) {
    let secrets = Arc::new(Mutex::new(FakeSecretStore::default()));
    let shared = secrets.clone();
    let fake = serve(move |request| shared.lock().answer(&request)).await;
    (fake, secrets)
}

fn texts(held: &BTreeMap<String, Secret>) -> Vec<(&str, &str)> {
    let texts = held.iter();
    texts
        .map(|(key, text)| (key.as_str(), text.reveal()))
        .collect()
}

#[tokio::test]
async fn missing_keys_of_a_secret_are_created_once() {
    let (fake, secrets) = server().await;
    let secret = KubernetesSecret::new(fake.api.clone(), "tokens");
    let make = |text: &'static str| move |key: &str| Ok(format!("{text} {key}"));
    let held = secret.with(&["a"], make("first")).await.expect("made");
    assert_eq!(texts(&held), [("a", "first a")]);
    let held = secret
        .with(&["a", "b"], make("second"))
        .await
        .expect("added");
    let expected = [("a", "first a"), ("b", "second b")];
    assert_eq!(texts(&held), expected);
    let held = secret.with(&["a", "b"], make("third")).await.expect("read");
    assert_eq!(texts(&held), expected);
    assert_eq!(secrets.lock().0["tokens"].0, 2, "writes");
}

#[tokio::test]
async fn processes_that_begin_together_get_one_cluster_key() {
    let (fake, secrets) = server().await;
    let secret = KubernetesSecret::new(fake.api.clone(), format!("{NAMESPACE}/key"));
    let (one, other) = tokio::join!(key_in(&secret), key_in(&secret));
    let (one, other) = (one.expect("a key"), other.expect("a key"));
    assert_eq!(one.reveal(), other.reveal());
    let wrong = BTreeMap::from([(CLUSTER_KEY.to_owned(), STANDARD.encode("hunter2"))]);
    secrets.lock().0.insert("key".to_owned(), (1, wrong));
    let error = key_in(&secret).await.expect_err("no key").to_string();
    assert!(
        error.contains("64 hexadecimal digits") && !error.contains("hunter2"),
        "{error}"
    );
}
