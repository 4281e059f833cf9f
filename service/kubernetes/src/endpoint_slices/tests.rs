use super::*;
use crate::testing::{FakeApi, FakeApiRequest, serve};

const FIRST: &str = r#"{"kind": "EndpointSliceList", "metadata": {"continue": "more=&"}, "items": [
  {"addressType": "IPv4", "ports": [{"name": "metrics", "port": 7430}, {"name": "pieces", "port": 7421}],
   "endpoints": [
    {"addresses": ["10.0.0.5"], "conditions": {"ready": true}, "nodeName": "a"},
    {"addresses": ["10.0.0.6"], "conditions": {"ready": false, "terminating": false}},
    {"addresses": ["10.0.0.7"], "conditions": {"ready": false, "terminating": true}}]},
  {"addressType": "FQDN", "ports": [{"port": 7421}], "endpoints": [{"addresses": ["elsewhere.example"]}]},
  {"addressType": "IPv4", "ports": null, "endpoints": null}]}"#;
const SECOND: &str = r#"{"metadata": {}, "items": [
  {"addressType": "IPv6", "ports": [{"name": "", "port": 9}], "endpoints": [{"addresses": ["fd00::8"]}]}]}"#;

fn answer(request: FakeApiRequest) -> (u16, String) {
    let path = "apis/discovery.k8s.io/v1/namespaces/mirrors/endpointslices";
    assert_eq!(request.path, path);
    let pairs: Vec<_> = url::form_urlencoded::parse(request.query.as_bytes()).collect();
    let has = |name: &str, value: &str| {
        pairs
            .iter()
            .any(|pair| *pair == (name.into(), value.into()))
    };
    let selector = "kubernetes.io/service-name=darner";
    assert!(has("labelSelector", selector), "{request:?}");
    let page = if has("continue", "more=&") {
        SECOND
    } else {
        FIRST
    };
    (200, page.to_owned())
}

fn service(fake: &FakeApi) -> KubernetesService {
    KubernetesService {
        name: "darner".to_owned(),
        api: fake.api.clone(),
    }
}

#[tokio::test]
async fn all_mirrors_behind_the_service_are_found_page_by_page_as_the_pods_service_account() {
    let fake = serve(answer).await;
    let found = addresses(&service(&fake)).await.expect("a list");
    assert_eq!(found, ["10.0.0.5:7421", "10.0.0.6:7421", "[fd00::8]:9"]);
    // The token is renewed in place.
    std::fs::write(fake.account.path().join("token"), "another").expect("written");
    let refused = addresses(&service(&fake)).await;
    let refused = refused.expect_err("refused").to_string();
    assert!(refused.contains("401"), "{refused}");
}

#[tokio::test]
async fn an_api_server_with_a_certificate_of_another_authority_gets_no_token() {
    let (fake, other) = (serve(answer).await, serve(answer).await);
    let authority = other.account.path().join("ca.crt");
    std::fs::copy(authority, fake.account.path().join("ca.crt")).expect("copied");
    let error = addresses(&service(&fake)).await;
    assert!(
        matches!(error, Err(KubernetesError::Request(_))),
        "{error:?}"
    );
}

#[tokio::test]
async fn without_an_account_it_says_what_is_missing() {
    let fake = serve(answer).await;
    std::fs::remove_file(fake.account.path().join("token")).expect("removed");
    let error = addresses(&service(&fake)).await;
    let error = error.expect_err("nothing there").to_string();
    assert!(error.contains("automountServiceAccountToken"), "{error}");
}
