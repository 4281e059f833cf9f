use std::sync::Arc;

use serde_json::{Value, json};

use super::super::testing::{FakeApi, failure, response, serve_responses};
use super::*;

const NAME: &str = "darner";
const SETS: &str = "apis/apps/v1/namespaces/mirrors/daemonsets";

fn object(deleted: Option<&str>) -> Value {
    let metadata = json!({ "name": NAME, "deletionTimestamp": deleted });
    json!({ "apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadata", "metadata": metadata })
}

fn exists() -> (u16, String) {
    (200, object(None).to_string())
}

/// Answers the first read with `first` and later ones with `later`. A watch delivers `events`.
async fn server(first: (u16, String), events: &[&str], later: (u16, String)) -> FakeApi {
    let line = |kind| format!("{}\n", json!({ "type": kind, "object": object(None) }));
    let events: String = events.iter().map(line).collect();
    let first = Arc::new(Mutex::new(Some(first)));
    serve_responses(move |request| {
        if request.path == SETS {
            // A Role with `resourceNames` allows no watch without this.
            let selector = "fieldSelector=metadata.name%3Ddarner";
            assert!(request.query.contains(selector), "{request:?}");
            return response(200, events.clone());
        }
        assert_eq!(request.path, format!("{SETS}/{NAME}"));
        let (code, body) = first.lock().take().unwrap_or_else(|| later.clone());
        response(code, body)
    })
    .await
}

async fn is_deleted(first: (u16, String), events: &[&str], at_end: (u16, String)) -> bool {
    let fake = server(first, events, at_end).await;
    let set = DaemonSet::new(fake.api.clone(), NAME.to_owned());
    let _ = set.watch().await;
    set.is_deleted().await
}

#[tokio::test]
async fn an_error_is_no_deletion() {
    for answer in [
        exists(),
        failure(400, "BadRequest", NAME),
        failure(401, "Unauthorized", NAME),
        failure(403, "Forbidden", NAME),
        failure(410, "Gone", NAME),
        failure(500, "InternalError", NAME),
        // An API server that does not serve the path, and a proxy in front of it.
        failure(404, "NotFound", ""),
        (404, "404 page not found".to_owned()),
        (404, "{}".to_owned()),
    ] {
        let deleted = is_deleted(exists(), &["ADDED", "MODIFIED"], answer.clone()).await;
        assert!(!deleted, "{answer:?}");
    }
}

#[tokio::test]
async fn a_daemon_set_that_was_seen_and_is_missing_or_marked_is_deleted() {
    let missing = || failure(404, "NotFound", NAME);
    assert!(is_deleted(exists(), &[], missing()).await);
    let marked = object(Some("2026-12-24T00:00:00Z")).to_string();
    assert!(is_deleted(exists(), &[], (200, marked)).await);
    let is_mistyped = is_deleted(missing(), &[], missing()).await;
    assert!(!is_mistyped, "the name may be mistyped");
}

#[tokio::test]
async fn the_watch_shows_a_deletion_after_the_pod_has_lost_its_permissions() {
    for (code, reason) in [(401, "Unauthorized"), (403, "Forbidden")] {
        let refused = || failure(code, reason, NAME);
        assert!(is_deleted(exists(), &["ADDED", "DELETED"], refused()).await);
        let created_again = ["ADDED", "DELETED", "ADDED"];
        assert!(!is_deleted(exists(), &created_again, refused()).await);
    }
    assert!(!is_deleted(exists(), &["ADDED", "DELETED"], exists()).await);
}
