use std::sync::Arc;

use darner_service::telemetry::with_causes;
use darner_service_settings::config::{Flag, ProcessCommand, Sources, load};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::testing::{failure, response, serve, serve_responses, throttled};
use super::*;

const NODE: &str = r#"{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}}"#;

#[tokio::test]
async fn only_403_is_reported_as_a_missing_permission() {
    for (code, reason) in [
        (401, "Unauthorized"),
        (403, "Forbidden"),
        (500, "InternalError"),
        (502, ""),
    ] {
        let fake = serve(move |_| failure(code, reason, "a")).await;
        let error = with_causes(&node_status(&fake.api, "a").await.unwrap_err());
        assert!(error.contains(&code.to_string()), "{error}");
        assert_eq!(error.contains("permission"), code == 403, "{error}");
    }
}

#[tokio::test]
async fn a_throttled_request_is_retried_when_the_server_says() {
    let times = Arc::new(Mutex::new(Vec::new()));
    let shared = times.clone();
    let fake = serve_responses(move |_| {
        let mut times = shared.lock();
        times.push(Instant::now());
        match times.len() {
            1 => throttled(1),
            _ => response(200, NODE.to_owned()),
        }
    })
    .await;
    node_status(&fake.api, "a").await.unwrap();
    let times = times.lock();
    assert!(times[1] - times[0] >= Duration::from_secs(1), "{times:?}");
}

#[tokio::test]
async fn a_request_that_stays_throttled_ends_in_time() {
    let fake = serve_responses(|_| {
        tokio::time::pause();
        throttled(3600)
    })
    .await;
    let started = Instant::now();
    let error = node_status(&fake.api, "a").await.unwrap_err();
    assert!(matches!(error, KubernetesError::Overloaded), "{error}");
    assert!(started.elapsed() < REQUEST_TIMEOUT * 2);
}

#[tokio::test]
async fn an_oversized_response_is_refused() {
    let fake = serve(|_| (200, format!("{NODE}{}", " ".repeat(MAX_BODY)))).await;
    let error = with_causes(&node_status(&fake.api, "a").await.unwrap_err());
    assert!(error.contains("length limit"), "{error}");
}

#[test]
fn the_address_comes_from_the_pod_unless_a_setting_names_one() {
    let address = |host: &str, flags: &[&str]| {
        let flags = ["data_dir=/d", "node.id=n"].iter().chain(flags);
        let sources = Sources {
            environment: vec![
                ("KUBERNETES_SERVICE_HOST".into(), host.into()),
                ("KUBERNETES_SERVICE_PORT".into(), "6443".into()),
            ],
            flags: flags.map(|flag| Flag::set(flag)).collect(),
            ..Sources::default()
        };
        let settings = load(ProcessCommand::Up, &sources).unwrap();
        settings.gossip.kubernetes_api
    };
    assert_eq!(address("10.96.0.1", &[]), "https://10.96.0.1:6443");
    assert_eq!(address("fd00::1", &[]), "https://[fd00::1]:6443");
    assert_eq!(address("api.example", &[]), "https://api.example:6443");
    assert_eq!(address("", &[]), "https://kubernetes.default.svc:443");
    let named = ["gossip.kubernetes_api=https://other.example:1"];
    assert_eq!(address("10.96.0.1", &named), "https://other.example:1");
}
