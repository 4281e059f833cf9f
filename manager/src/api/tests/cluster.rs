//! The overview, the members and join tokens in the API.

use axum::body::BodyDataStream;
use darner_proto::amounts::{ByteSource, SourceBytes};
use darner_proto_reports::figures::{BytesBySource, FailedRead, Figures, UpstreamFigures};
use darner_proto_reports::pulls::{HOUR_MS, PullsReport, TrafficTotal};
use darner_proto_reports::shortcoming::Shortcoming;
use darner_service::clock::now_ms;
use futures_util::StreamExt as _;

use super::*;
use crate::membership::MemberKey;
use crate::pulls::writer::PullReportWriter;

fn key(id: &str, role: MemberRole) -> MemberKey {
    let id = id.parse().unwrap();
    MemberKey { role, id }
}

fn reported_figures(store: u64, upstream: u64) -> Figures {
    Figures {
        served: BytesBySource {
            store,
            upstream,
            ..BytesBySource::default()
        },
        requests: 3,
        running: 1,
        held_bytes: 7,
        capacity_bytes: 70,
        upstreams: vec![UpstreamFigures {
            requests: 2,
            bytes: upstream,
            limit: Some(100),
            remaining: Some(0),
            resets_at: Some(50_700),
            window_seconds: Some(21_600),
            ..UpstreamFigures::new("docker.io".parse().unwrap())
        }],
        version: "0.1.0".to_owned(),
        ..Figures::default()
    }
}

/// Stores the nodes' counters, and a node's report that it has served bytes from its store, and
/// read bytes from Docker Hub.
async fn store_traffic(
    fixture: &ApiFixture,
    node: MemberKey,
    served: u64,
    read: u64,
    preheated: u64,
) {
    let total = TrafficTotal {
        hour: now_ms() / HOUR_MS,
        repository: Some(serde_json::from_value(json!("docker.io/library/app")).unwrap()),
        private: false,
        pulls: 0,
        served: SourceBytes::of(ByteSource::Store, served),
        fetched: SourceBytes::of(ByteSource::Registry, read),
        preheated: SourceBytes::of(ByteSource::Registry, preheated),
    };
    let report = PullsReport {
        run: served,
        traffic: vec![total],
        ..PullsReport::default()
    };
    let (database, counters) = (fixture.api.database.clone(), fixture.api.counters.clone());
    let mut writer = PullReportWriter::new(database, counters, Default::default());
    writer.store(&[(node, report)], now_ms()).await.unwrap();
}

async fn get(fixture: &ApiFixture, uri: &str) -> Value {
    let (head, body) = request(fixture, "GET", uri).await;
    assert_eq!(head.status(), StatusCode::OK, "{uri}: {body}");
    body
}

#[tokio::test]
async fn a_preheat_lowers_the_saving_neither_in_the_overview_nor_in_the_savings() {
    let fixture = ApiFixture::with(&[("m", MemberRole::Mirror), ("seed", MemberRole::Seed)]).await;
    store_traffic(&fixture, key("seed", MemberRole::Seed), 0, 100, 100).await;
    for (served, expected) in [
        (0, json!([0, null])),
        (50, json!([50, 1.0])),
        (350, json!([400, 1.0])),
    ] {
        store_traffic(&fixture, key("m", MemberRole::Mirror), served, 0, 0).await;
        let overview = get(&fixture, "/api/v1/overview").await;
        assert_eq!(
            json!([overview["saved_bytes"], overview["hit_ratio"]]),
            expected
        );
        let savings = get(&fixture, "/api/v1/savings").await;
        assert_eq!(savings["total"]["saved_bytes"], expected[0]);
    }
}

#[tokio::test]
async fn the_overview_adds_up_what_nodes_count() {
    let fixture = ApiFixture::with(&[("m", MemberRole::Mirror), ("seed", MemberRole::Seed)]).await;
    let counters = &fixture.api.counters;
    counters.report(key("m", MemberRole::Mirror), reported_figures(60, 0));
    counters.report(key("seed", MemberRole::Seed), reported_figures(25, 25));
    // The counters' bytes, which include manifests, are only for charts.
    store_traffic(&fixture, key("m", MemberRole::Mirror), 80, 0, 0).await;
    store_traffic(&fixture, key("seed", MemberRole::Seed), 20, 20, 0).await;
    let shortcoming = Shortcoming {
        part: "runtime".to_owned(),
        reason: "no hosts.toml".to_owned(),
    };
    counters.report_shortcomings(key("m", MemberRole::Mirror), vec![shortcoming]);
    let overview = get(&fixture, "/api/v1/overview").await;
    let part = |key: &str| overview[key].clone();
    assert_eq!((part("mirrors"), part("seeds")), (json!(1), json!(1)));
    assert_eq!(part("served_bytes")["store"], 100);
    let age_ms = now_ms() - part("since_ms").as_u64().unwrap();
    assert!(age_ms < 2 * HOUR_MS, "{age_ms}");
    assert_eq!(
        (part("saved_bytes"), part("hit_ratio")),
        (json!(80), json!(0.8))
    );
    assert_eq!((part("running"), part("held_bytes")), (json!(2), json!(14)));
    assert_eq!(
        (part("reporting"), part("upstream_requests")),
        (json!(2), json!(4))
    );
    assert_eq!(part("insecure"), true);
    assert_eq!((part("nodes_up"), part("nodes")), (json!(2), json!(2)));
    assert_eq!(part("health"), "degraded");
    let worst = &part("problems")[0];
    assert_eq!(worst["severity"], "degraded", "{worst}");
    let remarks = part("remarks").to_string();
    for remark in [
        "INSECURE",
        "no scheduler",
        "the rate limit of docker.io is used up until 14:05 UTC",
        "m: no hosts.toml",
    ] {
        assert!(remarks.contains(remark), "{remark}: {remarks}");
    }
    let upstreams = get(&fixture, "/api/v1/upstreams").await;
    let expected = json!([{
        "registry": "docker.io", "nodes": 2, "requests": 4, "bytes": 20, "errors": 0,
        "limit": 100, "remaining": 0, "quiet_until": null, "failing": null,
        "resets_at": 50_700, "window_seconds": 21_600, "last_error": null, "last_success_ms": null,
    }]);
    assert_eq!(upstreams["items"], expected);

    let shortcoming = json!([{ "part": "runtime", "reason": "no hosts.toml" }]);
    assert_eq!(
        get(&fixture, "/api/v1/nodes/m").await["degraded"],
        shortcoming
    );
    let node = get(&fixture, "/api/v1/nodes/seed").await;
    assert_eq!(
        (&node["role"], &node["counted"]["upstream_bytes"]),
        (&json!("seed"), &json!(20))
    );
    let seeds = get(&fixture, "/api/v1/seeds").await;
    assert_eq!(seeds["items"][0]["version"], "0.1.0");
    fixture.api.members.deregister(key("m", MemberRole::Mirror));
    assert_eq!(get(&fixture, "/api/v1/nodes/m").await["state"], "away");
    for (node, status) in [("seed", 409), ("m", 204), ("m", 404)] {
        let uri = format!("/api/v1/nodes/{node}");
        let (head, _) = fixture
            .request_as(UserRole::Operator, "DELETE", &uri, Value::Null)
            .await;
        assert_eq!(head.status(), status, "{node}");
    }
    let (head, _) = request(&fixture, "GET", "/api/v1/nodes/m").await;
    assert_eq!(head.status(), StatusCode::NOT_FOUND);
}

/// Counters of a node whose reads from its registry fail.
fn failing(errors: u64) -> Figures {
    let mut figures = reported_figures(1, 1);
    figures.upstreams[0].errors = errors;
    figures.upstreams[0].errors_in_a_row = errors;
    figures.upstreams[0].remaining = None;
    figures.upstreams[0].last_error = (errors > 0).then(|| FailedRead {
        message: "it rains".to_owned(),
        at_ms: crate::time::now().unsigned_abs(),
    });
    figures
}

#[tokio::test]
async fn health_names_registries_that_fail_and_nodes_that_vanish() {
    let hosts = [
        ("m", MemberRole::Mirror),
        ("n", MemberRole::Seed),
        ("s", MemberRole::Scheduler),
    ];
    let fixture = ApiFixture::with(&hosts).await;
    let (m, n) = (key("m", MemberRole::Mirror), key("n", MemberRole::Seed));
    let s = key("s", MemberRole::Scheduler);
    let step = |at: i64| {
        let members = fixture.api.members.clone();
        fixture.api.counters.step(at, &members);
    };
    for member in [&m, &n, &s] {
        fixture.api.counters.report(member.clone(), failing(0));
    }
    let now = crate::time::now();
    step(now);
    let overview = async || get(&fixture, "/api/v1/overview").await;
    let (api, metrics) = (std::sync::Arc::new(fixture.api.clone()), Default::default());
    crate::operations::health::metrics::export(&api, &metrics);
    let exported = |labels: &str| {
        metrics
            .encode()
            .unwrap()
            .contains(&format!("darner_manager_problem{{{labels}"))
    };
    assert!(!exported(""), "notes are no problems");
    let healthy = overview().await;
    assert_eq!(
        (&healthy["health"], &healthy["gone"]),
        (&json!("ok"), &json!([]))
    );

    fixture.api.counters.report(m.clone(), failing(3));
    step(now);
    let body = overview().await;
    assert_eq!(body["health"], "degraded");
    let problem = &body["problems"][0];
    assert!(
        problem["what"]
            .as_str()
            .unwrap()
            .starts_with("docker.io: the last 3 reads failed")
    );
    assert_eq!(
        problem["next"],
        "run darner doctor on m, which reports: it rains"
    );
    assert_eq!(problem["page"], "/upstreams");
    assert!(exported(r#"kind="registry_fails",subject="docker.io"} 1"#));
    let upstreams = get(&fixture, "/api/v1/upstreams").await;
    assert_eq!(upstreams["items"][0]["failing"]["reads"], 3);
    let error = &upstreams["items"][0]["last_error"];
    assert!(error["message"] == "it rains" && error["node"] == "m");

    fixture.api.members.deregister(n);
    fixture.api.members.deregister(m);
    step(now);
    let body = overview().await;
    assert_eq!(body["health"], "down");
    assert!(exported(r#"kind="no_node""#) && !exported(r#"kind="node_down""#));
    assert_eq!(body["problems"][0]["what"], "no node is up");
    assert_eq!((&body["nodes_up"], &body["nodes"]), (&json!(0), &json!(2)));
}

#[tokio::test]
async fn the_history_covers_the_requested_span() {
    let fixture = ApiFixture::with(&[("m", MemberRole::Mirror)]).await;
    for (query, status) in [
        ("", StatusCode::OK),
        ("?span=24h", StatusCode::OK),
        ("?span=1y", StatusCode::BAD_REQUEST),
    ] {
        let uri = format!("/api/v1/overview/past{query}");
        assert_eq!(
            request(&fixture, "GET", &uri).await.0.status(),
            status,
            "{uri}"
        );
    }
}

#[tokio::test]
async fn a_cluster_with_nodes_and_no_scheduler_is_reported() {
    let hosts = [("m", MemberRole::Mirror), ("s", MemberRole::Scheduler)];
    let fixture = ApiFixture::with(&hosts).await;
    let unscheduled = async || {
        let overview = get(&fixture, "/api/v1/overview").await;
        let remarks = overview["remarks"].to_string();
        let reported = remarks.contains("cluster west has no scheduler of its own");
        (overview["unscheduled"].clone(), reported)
    };
    assert_eq!(unscheduled().await, (json!([]), false));
    let west = json!({ "name": "west", "members": { "hosts": ["m"] } });
    let created = fixture.request_as(UserRole::Admin, "POST", "/api/v1/clusters", west);
    assert_eq!(created.await.0.status(), StatusCode::CREATED);
    assert_eq!(unscheduled().await, (json!(["west"]), true));
}

struct ReceivedEvents {
    body: BodyDataStream,
    text: String,
}

impl ReceivedEvents {
    async fn next(&mut self) -> Option<(String, Value)> {
        loop {
            if let Some((event, rest)) = self.text.split_once("\n\n") {
                let field = |name: &str| {
                    let mut lines = event.lines();
                    let line = lines.find_map(|line| line.strip_prefix(name));
                    line.unwrap_or_default().trim().to_owned()
                };
                let body = (field("event:"), field("data:"));
                self.text = rest.to_owned();
                let data = serde_json::from_str(&body.1).unwrap_or(Value::Null);
                return Some((body.0, data));
            }
            let more = self.body.next().await?.unwrap();
            self.text.push_str(std::str::from_utf8(&more).unwrap());
        }
    }
}

async fn follow(fixture: &ApiFixture, uri: &str) -> ReceivedEvents {
    let token = format!("Bearer {}", fixture.token(UserRole::Viewer));
    let request = Request::get(uri).header("authorization", token);
    let request = request.body(Body::empty()).unwrap();
    let response = fixture.router().oneshot(request).await.unwrap();
    assert_eq!(response.status(), StatusCode::OK);
    assert_eq!(
        response.headers()[header::CONTENT_TYPE],
        "text/event-stream"
    );
    ReceivedEvents {
        body: response.into_body().into_data_stream(),
        text: String::new(),
    }
}

#[tokio::test]
async fn changes_are_streamed_and_streams_are_limited() {
    let fixture = ApiFixture::with(&[("m", MemberRole::Mirror)]).await;
    let mut events = follow(&fixture, "/api/v1/overview/events").await;
    let (name, first) = events.next().await.unwrap();
    assert_eq!((name.as_str(), &first["running"]), ("overview", &json!(0)));
    fixture
        .api
        .counters
        .report(key("m", MemberRole::Mirror), reported_figures(1, 0));
    let (_, second) = events.next().await.unwrap();
    assert_eq!(second["running"], 1);

    let mut others = Vec::new();
    for _ in 1..MAX_CONNECTIONS / 2 {
        others.push(follow(&fixture, "/api/v1/overview/events").await);
    }
    let (head, _) = request(&fixture, "GET", "/api/v1/overview/events").await;
    assert_eq!(head.status(), StatusCode::SERVICE_UNAVAILABLE);
    drop(others);
    follow(&fixture, "/api/v1/overview/events").await;
}

#[tokio::test]
async fn a_job_is_followed_to_its_end() {
    let fixture = ApiFixture::with(&[("seed", MemberRole::Seed)]).await;
    let new = json!({ "images": ["r.test/a:b"], "to": "seeds" });
    let token = format!("Bearer {}", fixture.token(UserRole::Operator));
    let create = async |key: &str, body: &Value| {
        let headers = [("authorization", token.as_str()), ("idempotency-key", key)];
        fixture
            .request("POST", "/api/v1/jobs", &headers, body.clone())
            .await
    };
    let (head, job) = create("one", &new).await;
    assert_eq!(head.status(), StatusCode::CREATED);
    let location = head.headers()[header::LOCATION]
        .to_str()
        .unwrap()
        .to_owned();
    assert_eq!(
        location,
        format!("/api/v1/jobs/{}", job["id"].as_str().unwrap())
    );
    let (head, again) = create("one", &new).await;
    assert_eq!((head.status(), &again["id"]), (StatusCode::OK, &job["id"]));
    let other = json!({ "images": ["r.test/other:b"], "to": "seeds" });
    assert_eq!(create("one", &other).await.0.status(), 422);
    assert_eq!(create("", &new).await.0.status(), 400);

    let mut events = follow(&fixture, &format!("{location}/events")).await;
    let (name, now) = events.next().await.unwrap();
    assert_eq!((name.as_str(), &now["phase"]), ("job", &json!("running")));
    let (head, _) = fixture
        .request_as(
            UserRole::Operator,
            "POST",
            &format!("{location}/cancel"),
            Value::Null,
        )
        .await;
    assert_eq!(head.status(), StatusCode::OK);
    assert_eq!(events.next().await.unwrap().1["phase"], "cancelled");
    assert_eq!(events.next().await.unwrap().0, "end");
    assert_eq!(events.next().await, None);
    let (head, _) = request(&fixture, "GET", "/api/v1/jobs/none/events").await;
    assert_eq!(head.status(), StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn join_tokens_are_made_listed_and_revoked_and_that_is_audited() {
    for test_db in TestDatabase::each() {
        let mut fixture = ApiFixture::with_database(test_db).await;
        let request = async |fixture: &ApiFixture, method: &str, uri: &str, body: Value| {
            fixture.request_as(UserRole::Admin, method, uri, body).await
        };
        let uri = "/api/v1/join-tokens";
        let (head, _) = request(&fixture, "GET", uri, Value::Null).await;
        assert_eq!(head.status(), StatusCode::CONFLICT, "in plain text");
        let database = fixture.api.database.clone();
        let authority = crate::testing::authority::open_authority(database).await;
        fixture.api.authority = Some(authority);
        let new = |uses: u64, life: u64| json!({ "role": "seed", "uses": uses, "expires_in_seconds": life });
        for (uses, life) in [(0, 60), (10_001, 60), (1, 59), (1, u64::MAX)] {
            let (head, _) = request(&fixture, "POST", uri, new(uses, life)).await;
            assert_eq!(head.status(), StatusCode::BAD_REQUEST, "{uses} {life}");
        }
        let (head, created) = request(&fixture, "POST", uri, new(2, 3600)).await;
        assert_eq!(head.status(), StatusCode::CREATED);
        let token = created["token"].as_str().unwrap();
        let id = created["id"].as_str().unwrap();
        assert!(token.contains(id));
        let (_, list) = request(&fixture, "GET", uri, Value::Null).await;
        let mut expected = created.clone();
        for only_once in ["token", "command", "warning"] {
            expected.as_object_mut().unwrap().remove(only_once);
        }
        assert_eq!(list["items"], json!([expected]));
        assert!(!list.to_string().contains(token));
        let revoke = format!("{uri}/{id}");
        assert_eq!(
            request(&fixture, "DELETE", &revoke, Value::Null)
                .await
                .0
                .status(),
            204
        );
        assert_eq!(
            request(&fixture, "DELETE", &revoke, Value::Null)
                .await
                .0
                .status(),
            404
        );
        let (head, response_body) =
            request(&fixture, "POST", "/api/v1/nodes/n/revoke", Value::Null).await;
        assert_eq!(head.status(), StatusCode::NOT_FOUND, "{response_body}");
        let authority = fixture.api.authority.as_ref().unwrap();
        crate::testing::authority::admit(authority, "n").await;
        let (head, response_body) =
            request(&fixture, "POST", "/api/v1/nodes/n/revoke", Value::Null).await;
        assert_eq!(
            (head.status(), response_body),
            (StatusCode::OK, json!({ "id": "n", "known": true }))
        );

        let (_, lines) = request(
            &fixture,
            "GET",
            "/api/v1/audit?actor=admin&limit=3",
            Value::Null,
        )
        .await;
        let lines = lines["items"].as_array().unwrap().iter();
        let lines: Vec<_> = lines
            .map(|line| {
                (
                    line["action"].as_str().unwrap(),
                    line["object"].as_str().unwrap(),
                )
            })
            .collect();
        let expected = [
            ("certificates.revoke", "n"),
            ("join-token.revoke", id),
            ("join-token.create", id),
        ];
        assert_eq!(lines, expected);
    }
}

fn names(list: &Value) -> Vec<&str> {
    let items = list["items"].as_array().unwrap().iter();
    items.map(|item| item["name"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn clusters_are_made_changed_and_removed_by_administrators() {
    let fixture = ApiFixture::with(&[("m", MemberRole::Mirror)]).await;
    let all = "/api/v1/clusters";
    let new = json!({ "name": "west", "members": { "labels": { "zone": "a" } } });
    let (head, _) = fixture
        .request_as(UserRole::Operator, "POST", all, new.clone())
        .await;
    assert_eq!(head.status(), StatusCode::FORBIDDEN);
    let (head, created) = fixture
        .request_as(UserRole::Admin, "POST", all, new.clone())
        .await;
    assert_eq!(head.status(), StatusCode::CREATED, "{created}");
    assert_eq!(head.headers()[header::ETAG], "\"1\"");
    assert_eq!(created["members"]["labels"], json!({ "zone": "a" }));
    let (head, _) = fixture.request_as(UserRole::Admin, "POST", all, new).await;
    assert_eq!(head.status(), StatusCode::CONFLICT);
    for bad in [
        json!({ "name": "east", "members": {} }),
        json!({ "name": "default", "members": { "hosts": ["a"] } }),
        json!({ "name": "east", "members": { "networks": ["10.1"] } }),
        json!({ "name": "default", "rules": { "blocked": ["r.example/a/"] } }),
        json!({ "name": "default", "rules": { "limits": { "upload": 0 } } }),
        json!({ "name": "default", "rules": { "upstreams": [{ "registry": "r.example" }] } }),
        json!({ "name": "default", "passwords": { "r.example": "canary" } }),
    ] {
        let (head, body) = fixture.request_as(UserRole::Admin, "POST", all, bad).await;
        assert_eq!(head.status(), StatusCode::BAD_REQUEST, "{body}");
    }
    let nodes = get(&fixture, "/api/v1/nodes").await;
    assert_eq!(nodes["items"][0]["cluster"], "west");

    let one = "/api/v1/clusters/west";
    let token = format!("Bearer {}", fixture.token(UserRole::Admin));
    let with = |tag: &'static str| [("authorization", token.as_str()), ("if-match", tag)];
    let other = json!({ "position": 3, "members": { "hosts": ["x-*"] } });
    let put = async |tag| {
        let (head, _) = fixture.request("PUT", one, &with(tag), other.clone()).await;
        head
    };
    assert_eq!(put("\"7\"").await.status(), StatusCode::PRECONDITION_FAILED);
    assert_eq!(put("\"1\"").await.headers()[header::ETAG], "\"2\"");
    assert_eq!(get(&fixture, one).await["position"], 3);
    let node = get(&fixture, "/api/v1/nodes/m").await;
    assert_eq!(node["cluster"], "default");
    let (head, _) = fixture
        .request("DELETE", one, &with("\"1\""), Value::Null)
        .await;
    assert_eq!(head.status(), StatusCode::PRECONDITION_FAILED);
    let (head, _) = fixture
        .request("DELETE", one, &with("\"2\""), Value::Null)
        .await;
    assert_eq!(head.status(), StatusCode::NO_CONTENT);
    assert_eq!(names(&get(&fixture, all).await), ["default"]);
}

#[tokio::test]
async fn the_default_cluster_always_exists() {
    let fixture = ApiFixture::with(&[("m", MemberRole::Mirror)]).await;
    let (all, one) = ("/api/v1/clusters", "/api/v1/clusters/default");
    let token = format!("Bearer {}", fixture.token(UserRole::Admin));
    let with = |tag: &'static str| [("authorization", token.as_str()), ("if-match", tag)];
    let (head, new) = fixture.request("GET", one, &with("*"), Value::Null).await;
    assert_eq!(
        (head.status(), &new["name"]),
        (StatusCode::OK, &json!("default"))
    );
    assert_eq!(get(&fixture, all).await["items"], json!([new]));
    let again = json!({ "name": "default" });
    let (head, _) = fixture
        .request_as(UserRole::Admin, "POST", all, again)
        .await;
    assert_eq!(head.status(), StatusCode::CONFLICT);

    let rules = json!({
        "upstreams": [{ "registry": "docker.io", "tag_ttl_seconds": 7 }],
        "limits": { "upload": 1000 }, "blocked": ["docker.io/evil/*"],
    });
    let set = json!({ "rules": rules });
    let (head, created) = fixture.request("PUT", one, &with("\"1\""), set).await;
    assert_eq!(head.status(), StatusCode::OK, "{created}");
    assert_eq!(created["rules"], rules);
    // Without a key to encrypt them, passwords are refused.
    let user = json!({
        "rules": { "upstreams": [{ "registry": "docker.io", "username": "ann" }] },
        "passwords": { "docker.io": "canary" },
    });
    let (head, body) = fixture.request("PUT", one, &with("*"), user).await;
    assert_eq!(head.status(), StatusCode::BAD_REQUEST);
    let body = body.to_string();
    assert!(
        body.contains("seal_key_file") && !body.contains("canary"),
        "{body}"
    );
    // Removing `default` resets its settings.
    let (head, _) = fixture
        .request("DELETE", one, &with("\"1\""), Value::Null)
        .await;
    assert_eq!(head.status(), StatusCode::PRECONDITION_FAILED);
    let (head, _) = fixture
        .request("DELETE", one, &with("\"2\""), Value::Null)
        .await;
    assert_eq!(head.status(), StatusCode::NO_CONTENT);
    assert_eq!(get(&fixture, one).await, new);
}

#[tokio::test]
async fn unchanged_responses_are_not_sent_again() {
    let fixture = ApiFixture::with(&[("m", MemberRole::Mirror)]).await;
    let token = format!("Bearer {}", fixture.token(UserRole::Admin));
    let bare = [("authorization", token.as_str())];
    for path in [
        "/api/v1/nodes",
        "/api/v1/configuration",
        "/api/openapi.json",
    ] {
        let (head, body) = fixture.request("GET", path, &bare, Value::Null).await;
        let tag = head.headers()[header::ETAG].to_str().unwrap().to_owned();
        let again = [bare[0], ("if-none-match", tag.as_str())];
        let (same, nothing) = fixture.request("GET", path, &again, Value::Null).await;
        assert_eq!(same.status(), StatusCode::NOT_MODIFIED, "{path}: {body}");
        assert_eq!(
            (&same.headers()[header::ETAG], nothing),
            (&tag.parse::<header::HeaderValue>().unwrap(), Value::Null)
        );
        let other = [bare[0], ("if-none-match", "\"other\"")];
        let (head, _) = fixture.request("GET", path, &other, Value::Null).await;
        assert_eq!(head.status(), StatusCode::OK);
    }
    // A conditional request needs authentication too.
    let any = [("if-none-match", "*")];
    let (head, _) = fixture
        .request("GET", "/api/v1/nodes", &any, Value::Null)
        .await;
    assert_eq!(head.status(), StatusCode::UNAUTHORIZED);
}

#[tokio::test]
async fn sites_are_listed_and_summed_up_and_a_rollout_leaves_them_out() {
    let fixture = ApiFixture::with(&[("seed", MemberRole::Seed)]).await;
    let now_ms = darner_service::clock::now_ms();
    let sites = ["ship", "shop"].map(|site| darner_proto::wire::SiteFigures {
        site: site.to_owned(),
        last_contact_ms: now_ms,
        sent_bytes: 2,
        layer_bytes: 100,
        refusals: 1,
        last_refusal_ms: now_ms,
        last_refusal: "no account".to_owned(),
    });
    fixture
        .api
        .sites
        .report(&"seed".parse().unwrap(), &sites, now_ms);
    assert_eq!(get(&fixture, "/api/v1/sites?limit=1").await["next"], "ship");
    let page = get(&fixture, "/api/v1/sites?after=ship").await;
    assert_eq!(page["items"][0]["name"], "shop");
    let overview = get(&fixture, "/api/v1/overview").await;
    assert_eq!(overview["sites"]["saved_bytes"], 196);
    let remarks = overview["remarks"].to_string();
    assert!(remarks.contains("ship: no account"), "{remarks}");
    let uri = format!("/api/v1/rollout?image=r.test/a@sha256:{}", "a".repeat(64));
    let summary = get(&fixture, &uri).await["summary"].to_string();
    assert!(
        summary.contains("not count the relay's 2 sites"),
        "{summary}"
    );
}

#[tokio::test]
async fn a_node_that_lacks_cpu_time_gets_a_note_and_is_not_degraded() {
    let hosts = [("a", MemberRole::Seed), ("s", MemberRole::Scheduler)];
    let fixture = ApiFixture::with(&hosts).await;
    let key = crate::membership::MemberKey {
        role: MemberRole::Seed,
        id: "a".parse().unwrap(),
    };
    for (part, health, degraded) in [("cpu", "ok", 0), ("disk", "degraded", 1)] {
        let lacking = darner_proto_reports::shortcoming::Shortcoming {
            part: part.to_owned(),
            reason: "is short".to_owned(),
        };
        fixture
            .api
            .counters
            .report_shortcomings(key.clone(), vec![lacking]);
        let (_, overview) = request(&fixture, "GET", "/api/v1/overview").await;
        assert_eq!(overview["health"], health, "{overview}");
        assert!(overview.to_string().contains("a: is short"), "{overview}");
        let (_, node) = request(&fixture, "GET", "/api/v1/nodes").await;
        assert_eq!(
            node.to_string().matches("is short").count(),
            degraded,
            "{node}"
        );
    }
}

#[tokio::test]
async fn a_value_of_the_wrong_type_is_not_quoted() {
    let fixture = ApiFixture::with(&[]).await;
    let clusters = "/api/v1/clusters";
    for (uri, body, expected) in [
        (
            clusters,
            json!({ "name": "a", "passwords": "8374" }),
            "passwords: invalid type: string, expected a map",
        ),
        (
            clusters,
            json!({ "name": "a", "passwords": { "r.test:8374": 8374 } }),
            "passwords: invalid type: integer,",
        ),
        (
            clusters,
            json!({ "name": "a", "rules": { "upstreams": ["a:8374@r.test"] } }),
            "rules.upstreams[0]: ",
        ),
        (clusters, json!("8374"), "invalid type: string,"),
        (
            "/api/v1/users",
            json!({ "name": "a", "role": "viewer", "password": 8374 }),
            "password: ",
        ),
    ] {
        let (_, problem) = fixture.request_as(UserRole::Admin, "POST", uri, body).await;
        let detail = problem["detail"].as_str().unwrap();
        assert!(
            detail.contains(expected) && !detail.contains("8374"),
            "{detail}"
        );
    }
}
