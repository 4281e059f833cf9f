//! What all routes have in common: paging, errors and authorisation.

use super::*;

#[tokio::test]
async fn members_are_listed_by_role() {
    let fixture = ApiFixture::with(&[
        ("m", MemberRole::Mirror),
        ("seed", MemberRole::Seed),
        ("s", MemberRole::Scheduler),
    ])
    .await;
    let (head, nodes) = request(&fixture, "GET", "/api/v1/nodes").await;
    assert_eq!(head.status(), StatusCode::OK);
    assert_eq!(head.headers()[header::CONTENT_TYPE], "application/json");
    assert_eq!(ids(&nodes), ["m", "seed"]);
    assert_eq!(nodes["next"], Value::Null);
    let mut seed = nodes["items"][1].clone();
    let last_seen = seed.as_object_mut().unwrap().remove("last_seen_ms");
    assert!(last_seen.unwrap().as_u64().unwrap() > 1_700_000_000_000);
    let expected = json!({
        "id": "seed", "role": "seed", "address": "10.0.0.1:7421", "labels": { "zone": "a" }, "cluster": "default",
        "signing_key": "ab".repeat(32), "upload_slots": 16, "version": null,
        "degraded": [], "state": "up",
    });
    assert_eq!(seed, expected);

    let (_, schedulers) = request(&fixture, "GET", "/api/v1/schedulers").await;
    assert_eq!(ids(&schedulers), ["s"]);
    let (_, body) = request(&fixture, "GET", "/api/v1/configuration").await;
    let version = fixture
        .api
        .members
        .with_state(|membership| membership.published().version);
    assert_eq!(
        body,
        json!({ "version": version, "schedulers": 1, "seeds": 1, "insecure": true })
    );
}

#[tokio::test]
async fn pages_list_every_member_once() {
    let fixture = ApiFixture::with(&[
        ("b", MemberRole::Seed),
        ("b", MemberRole::Mirror),
        ("c", MemberRole::Mirror),
        ("a", MemberRole::Mirror),
        ("a", MemberRole::Seed),
    ])
    .await;
    let mut seen = Vec::new();
    let mut uri = "/api/v1/nodes?limit=2".to_owned();
    loop {
        let (_, page) = request(&fixture, "GET", &uri).await;
        assert!(ids(&page).len() <= 2);
        for item in page["items"].as_array().unwrap() {
            seen.push(format!("{}:{}", item["role"], item["id"]).replace('"', ""));
        }
        match page["next"].as_str() {
            Some(next) => uri = format!("/api/v1/nodes?limit=2&after={next}"),
            None => break,
        }
    }
    assert_eq!(
        seen,
        ["mirror:a", "mirror:b", "mirror:c", "seed:a", "seed:b"]
    );
}

#[tokio::test]
async fn errors_are_problem_documents() {
    let fixture = ApiFixture::with(&[("s", MemberRole::Scheduler)]).await;
    for (method, uri, status) in [
        ("GET", "/api", 404),
        ("GET", "/api/v1/nodes/m", 404),
        ("GET", "/api/v1/users", 403),
        ("GET", "/api/v2/nodes", 404),
        ("POST", "/api/v1/nodes", 405),
        ("DELETE", "/api/v1/configuration", 405),
        ("GET", "/api/v1/nodes?limit=0", 400),
        ("GET", "/api/v1/nodes?limit=1001", 400),
        ("GET", "/api/v1/nodes?limit=many", 400),
        ("GET", "/api/v1/nodes?page=2", 400),
        ("GET", "/api/v1/nodes?after=scheduler:s", 400),
        ("GET", "/api/v1/nodes?after=mirror:..%2F", 400),
        ("GET", "/api/v1/nodes?after=mirror", 400),
    ] {
        let (head, problem) = request(&fixture, method, uri).await;
        assert_eq!(head.status(), status, "{method} {uri}");
        assert_eq!(
            head.headers()[header::CONTENT_TYPE],
            "application/problem+json",
            "{method} {uri}"
        );
        assert_eq!(problem["status"], status, "{method} {uri}");
        assert!(
            problem["detail"]
                .as_str()
                .is_some_and(|text| !text.is_empty())
        );
        let allow = head.headers().get(header::ALLOW);
        assert_eq!(allow.is_some(), status == 405, "{method} {uri}");
    }
    let (head, _) = request(&fixture, "HEAD", "/api/v1/nodes").await;
    assert_eq!(head.status(), StatusCode::OK);
    let long = json!({ "name": " ".repeat(crate::api::MAX_BODY) });
    let (head, problem) = fixture
        .request_as(UserRole::Admin, "POST", "/api/v1/users", long)
        .await;
    assert_eq!(head.status(), StatusCode::PAYLOAD_TOO_LARGE);
    assert_eq!(problem["detail"], "the request is longer than 64 KiB");
}

/// The method, path, requirement and description of every route.
pub(crate) fn described_routes() -> Vec<(String, String, AccessRequirement, Value)> {
    let mut all = Vec::new();
    for route in routes() {
        let (_, paths, _) = route.description;
        let item = paths.get_path_item(route.path).expect(route.path);
        for (method, operation) in json!(item).as_object().unwrap() {
            all.push((
                method.to_uppercase(),
                route.path.to_owned(),
                route.needs,
                operation.clone(),
            ));
        }
    }
    all
}

/// An operation with the wrong role must not go unnoticed.
#[test]
fn public_routes_are_described_so_and_viewers_change_only_their_own_access() {
    let mut of_viewers = BTreeSet::new();
    for (method, path, need, operation) in described_routes() {
        let public = operation["security"] == json!([{}]);
        assert_eq!(public, need == AccessRequirement::Public, "{method} {path}");
        if method != "GET" && need == AccessRequirement::Role(UserRole::Viewer) {
            of_viewers.insert(path);
        }
    }
    let own = ["me/password", "session", "tokens", "tokens/{id}"];
    assert_eq!(of_viewers, own.map(|path| format!("/api/v1/{path}")).into());
}

#[tokio::test]
async fn the_api_reports_an_unavailable_database() {
    let fixture = ApiFixture::with(&[]).await;
    fixture.api.database.close().await;
    for uri in ["/api/v1/nodes", "/api/v1/me"] {
        let (head, problem) = request(&fixture, "GET", uri).await;
        assert_eq!(head.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert!(head.headers().contains_key(header::RETRY_AFTER));
        assert!(problem["detail"].as_str().unwrap().contains("pulls go on"));
    }
    assert_eq!(fixture.log_in("admin", PASSWORD).await.0.status(), 503);
}
