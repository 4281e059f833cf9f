//! Schedules and webhooks in the API.

use super::*;

fn schedule(cron: &str) -> Value {
    json!({ "name": "nightly", "cron": cron, "job": { "images": ["r.test/a:b"], "to": "seeds" } })
}

#[tokio::test]
async fn a_schedule_is_made_changed_and_removed() {
    let fixture = ApiFixture::with(&[("seed", MemberRole::Seed)]).await;
    let all = "/api/v1/schedules";
    let as_operator = async |method, uri, body| {
        fixture
            .request_as(UserRole::Operator, method, uri, body)
            .await
    };
    for bad in [
        schedule("every day"),
        json!({ "name": "nightly", "cron": "0 3 * * *", "job": { "images": [], "to": "seeds" } }),
        json!({ "name": "nightly", "cron": "0 3 * * *", "job": { "images": ["r.test/A"], "to": "seeds" } }),
        json!({ "name": "a b", "cron": "0 3 * * *", "job": { "images": ["r.test/a"], "to": "seeds" } }),
    ] {
        let (head, problem) = as_operator("POST", all, bad).await;
        assert!(head.status().is_client_error(), "{problem}");
    }
    let (head, created) = as_operator("POST", all, schedule("0 3 * * *")).await;
    assert_eq!(head.status(), StatusCode::CREATED, "{created}");
    assert_eq!(created["job"], schedule("")["job"]);
    assert!(created["next_ms"].as_i64() > Some(crate::time::now()));
    let (head, _) = as_operator("POST", all, schedule("0 4 * * *")).await;
    assert_eq!(head.status(), StatusCode::CONFLICT);

    let one = "/api/v1/schedules/nightly";
    let changed =
        json!({ "cron": "30 4 * * *", "job": { "images": ["r.test/a:c"], "to": "nodes" } });
    let token = format!("Bearer {}", fixture.token(UserRole::Operator));
    let put = async |tag: Option<&str>| {
        let mut headers = vec![("authorization", token.as_str())];
        headers.extend(tag.map(|tag| ("if-match", tag)));
        let (head, _) = fixture.request("PUT", one, &headers, changed.clone()).await;
        head
    };
    assert_eq!(put(None).await.status(), StatusCode::PRECONDITION_REQUIRED);
    assert_eq!(
        put(Some("\"7\"")).await.status(),
        StatusCode::PRECONDITION_FAILED
    );
    let head = put(Some("\"1\"")).await;
    assert_eq!(head.status(), StatusCode::OK);
    assert_eq!(head.headers()[header::ETAG], "\"2\"");
    assert_eq!(put(Some("*")).await.status(), StatusCode::OK);
    let (_, updated) = as_operator("GET", one, Value::Null).await;
    assert_eq!(updated["cron"], "30 4 * * *");

    let headers = [("authorization", token.as_str()), ("if-match", "\"1\"")];
    let (head, _) = fixture.request("DELETE", one, &headers, Value::Null).await;
    assert_eq!(head.status(), StatusCode::PRECONDITION_FAILED);
    let (head, _) = as_operator("DELETE", one, Value::Null).await;
    assert_eq!(head.status(), StatusCode::NO_CONTENT);
    let (head, _) = as_operator("GET", one, Value::Null).await;
    assert_eq!(head.status(), StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn a_schedule_is_refused_if_its_job_would_be_too_large() {
    let ids = Vec::from_iter((0..100).map(|it| format!("m-{it}")));
    let mirrors = Vec::from_iter(ids.iter().map(|id| (id.as_str(), MemberRole::Mirror)));
    let fixture = ApiFixture::with(&mirrors).await;
    for (count, limit) in [(257, Some("256")), (201, Some("20000")), (200, None)] {
        let images = Vec::from_iter((0..count).map(|it| format!("r.test/a:{it}")));
        let new =
            json!({ "name": "all", "cron": "@daily", "job": { "images": images, "to": "nodes" } });
        let (head, body) = fixture
            .request_as(UserRole::Operator, "POST", "/api/v1/schedules", new)
            .await;
        assert_eq!(head.status().is_success(), limit.is_none(), "{body}");
        assert!(
            limit.is_none_or(|it| body.to_string().contains(it)),
            "{body}"
        );
    }
}

#[tokio::test]
async fn a_push_notification_needs_only_the_webhook_secret() {
    let fixture = ApiFixture::with(&[("seed", MemberRole::Seed)]).await;
    let hook = json!({ "kind": "distribution", "registry": "r.test", "repositories": ["team/*"], "to": "seeds" });
    let new = json!({ "name": "push", "hook": hook });
    let (head, created) = fixture
        .request_as(UserRole::Admin, "POST", "/api/v1/webhooks", new)
        .await;
    assert_eq!(head.status(), StatusCode::CREATED, "{created}");
    let (path, secret) = (
        created["path"].as_str().unwrap(),
        created["secret"].as_str().unwrap(),
    );
    let envelope = json!({ "events": [{ "action": "push",
        "target": { "repository": "team/app", "tag": "v1" } }] });
    let bearer = format!("Bearer {secret}");
    let send = async |given: &str, body: String| {
        let headers = [
            ("authorization", given),
            ("content-type", "application/x-whatever"),
        ];
        let (head, response_body) = fixture.send("POST", path, &headers, body).await;
        (
            head.status(),
            serde_json::from_str(&response_body).unwrap_or(Value::Null),
        )
    };
    let admin = format!("Bearer {}", fixture.token(UserRole::Admin));
    for stranger in ["Bearer x", &*admin] {
        let (status, _) = send(stranger, envelope.to_string()).await;
        assert_eq!(status, StatusCode::UNAUTHORIZED);
    }
    let (status, response_body) = send(&bearer, envelope.to_string()).await;
    assert_eq!(status, StatusCode::OK, "{response_body}");
    assert_eq!(response_body["ignored"], 0);
    let id = response_body["jobs"][0].as_str().unwrap();
    let (_, job) = fixture
        .request_as(
            UserRole::Operator,
            "GET",
            &format!("/api/v1/jobs/{id}"),
            Value::Null,
        )
        .await;
    assert_eq!(job["images"], json!(["r.test/team/app:v1"]));
    assert_eq!(job["by"], "webhook/push");
    let (_, again) = send(&bearer, envelope.to_string()).await;
    assert_eq!(again["jobs"][0], id);
    let (status, _) = send(&bearer, " ".repeat(crate::hooks::MAX_BODY + 1)).await;
    assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE);
    let (status, _) = send(&bearer, "{}".to_owned()).await;
    assert_eq!(status, StatusCode::BAD_REQUEST);

    let (_, listed) = fixture
        .request_as(UserRole::Operator, "GET", "/api/v1/webhooks", Value::Null)
        .await;
    assert_eq!(listed["items"][0]["repositories"], json!(["team/*"]));
    assert!(!listed.to_string().contains(secret));
    let token = format!("Bearer {}", fixture.token(UserRole::Admin));
    let headers = [("authorization", token.as_str()), ("if-match", "\"1\"")];
    let other =
        json!({ "kind": "harbor", "registry": "r.test", "repositories": ["*"], "to": "seeds" });
    let one = "/api/v1/webhooks/push";
    let (head, _) = fixture.request("PUT", one, &headers, other).await;
    assert_eq!(head.status(), StatusCode::BAD_REQUEST, "its kind stays");
    let wider = json!({ "kind": "distribution", "registry": "r.test", "repositories": ["*"], "to": "seeds" });
    let (head, _) = fixture.request("PUT", one, &headers, wider).await;
    assert_eq!(head.status(), StatusCode::OK);
    assert_eq!(head.headers()[header::ETAG], "\"2\"");
}

#[tokio::test]
async fn pins_and_unpacking_refuse_what_they_cannot_do() {
    let fixture = ApiFixture::with(&[]).await;
    for (mut job, fault) in [
        (json!({ "files": ["https://f.test/a"] }), "files:"),
        (json!({ "at_once": 2 }), "at_once:"),
        (
            json!({ "unpack": true, "platform": "linux/arm64" }),
            "platform:",
        ),
        (json!({ "pod": { "namespace": "a" } }), "unpack:"),
        (
            json!({ "unpack": true, "pod": { "namespace": "a/b" } }),
            "namespace:",
        ),
    ] {
        (job["images"], job["to"]) = (json!(["a"]), json!("nodes"));
        let pin = json!({ "name": "base", "job": job });
        let (_, problem) = fixture
            .request_as(UserRole::Operator, "POST", "/api/v1/pins", pin)
            .await;
        assert!(
            problem["detail"].as_str().unwrap().starts_with(fault),
            "{problem}"
        );
    }
}
