//! No route and no page shows a viewer the name or the digest of private content.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Body;
use axum::http::Request;
use darner_api::jobs::{ItemState, Job, JobItem, LayerProgress};
use darner_manager::operations::Api;
use darner_manager::operations::concealed::HIDDEN;
use darner_manager::pulls::writer::PullReportWriter;
use darner_manager::testing::api::api;
use darner_manager::testing::images::{digest, facts, full_report, held, node, repository};
use darner_manager::testing::pulls;
use darner_proto_reports::figures::Figures;
use darner_proto_reports::holdings::HoldingsReport;
use darner_proto_reports::outage::report::{OutageReport, RepositoryStanding, StandingKind};
use darner_service::clock::now_ms;
use futures_util::StreamExt as _;
use tower::ServiceExt as _;

use super::*;

/// It is a part of every private name.
const CANARY: &str = "canary";

/// A node holds a public and a private image. Everything that can name them does, and also names an
/// image that no node holds. Returns the id of the job.
async fn fixture() -> (ApiFixture, String) {
    let fixture = with_pages(&[("one", MemberRole::Mirror)]).await;
    let images = vec![
        held("open", "a/open", false, &[]),
        held("mine", "a/canary", true, &[]),
    ];
    let report = full_report(images, vec![facts("open"), facts("mine")]);
    fixture.api.images.report(&node("one"), report);
    let figures = Figures {
        open_repositories: vec!["docker.io/a/canary".to_owned()],
        ..Figures::default()
    };
    fixture.api.counters.report(node("one"), figures);
    let by_digest = format!("a/open@{}", digest("mine"));
    let images = json!([
        "a/open",
        "a/canary",
        "a/open:canary",
        by_digest,
        "hf://a/canary"
    ]);
    let job = json!({ "images": images, "files": ["https://f.test/canary?a=b"], "to": "nodes" });
    let hook = json!({ "kind": "harbor", "registry": "docker.io", "repositories": ["a/open", "canary/*"], "to": "nodes" });
    let blocked = json!([
        "a/open",
        "a/canary",
        "a/open:canary",
        "ghcr.io/canary/*",
        digest("mine").to_string()
    ]);
    let mut id = String::new();
    for (path, body) in [
        (
            "pins",
            json!({ "name": "one", "job": { "images": images, "to": "nodes" } }),
        ),
        (
            "schedules",
            json!({ "name": "one", "cron": "0 3 * * *", "job": job }),
        ),
        ("webhooks", json!({ "name": "one", "hook": hook })),
        (
            "clusters",
            json!({ "name": "one", "members": { "hosts": ["none"] }, "rules": { "blocked": blocked } }),
        ),
        ("jobs", job),
    ] {
        let uri = format!("/api/v1/{path}");
        let (head, created) = fixture
            .request_as(UserRole::Admin, "POST", &uri, body)
            .await;
        assert_eq!(head.status(), StatusCode::CREATED, "{created}");
        id = created["id"].as_str().unwrap_or_default().to_owned();
    }
    (fixture, id)
}

/// The body of a response, or the first event of a stream.
async fn read(fixture: &ApiFixture, role: UserRole, uri: &str, accept: &str) -> String {
    let request = Request::get(uri).header("accept", accept);
    let request = request.header("authorization", format!("Bearer {}", fixture.token(role)));
    let response = fixture
        .router()
        .oneshot(request.body(Body::empty()).unwrap());
    let mut chunks = response.await.unwrap().into_body().into_data_stream();
    let first = chunks.next().await.transpose().unwrap().unwrap_or_default();
    String::from_utf8(first.to_vec()).unwrap()
}

#[tokio::test]
async fn viewers_read_no_private_name_at_any_route_or_page() {
    let (fixture, job) = fixture().await;
    let routes = described_routes();
    let paths = routes.iter().map(|(_, path)| path.as_str());
    let pages = crate::pages().filter_map(|(method, path)| (method == "GET").then_some(path));
    let mut telling = BTreeSet::new();
    for path in BTreeSet::from_iter(paths.chain(pages)) {
        let id = if path.contains("/jobs/") { &job } else { "one" };
        let uri = path.replace("{id}", id).replace("{name}", "one");
        let uri = uri.replace("{digest}", &digest("open").to_string());
        let is_telling =
            |text: &str| text.contains(CANARY) || text.contains(&digest("mine").hex()[..12]);
        for accept in ["*/*", "text/event-stream"] {
            let text = read(&fixture, UserRole::Viewer, &uri, accept).await;
            assert!(!is_telling(&text), "{uri}: {text}");
            if is_telling(&read(&fixture, UserRole::Operator, &uri, accept).await) {
                telling.insert(path);
            }
        }
    }
    // Operators do read them there.
    for path in [
        "jobs",
        "jobs/{id}",
        "jobs/{id}/events",
        "pins",
        "pins/{name}",
        "schedules",
        "schedules/{name}",
        "webhooks",
        "webhooks/{name}",
        "clusters",
        "clusters/{name}",
        "overview",
        "overview/events",
    ] {
        assert!(telling.contains(&*format!("/api/v1/{path}")), "{path}");
    }
    for path in ["/jobs", "/jobs/{id}", "/schedules", "/clusters/{name}"] {
        assert!(telling.contains(path), "{path}");
    }
}

#[tokio::test]
async fn viewers_read_the_names_of_public_images() {
    let (fixture, _) = fixture().await;
    for (path, place, expected) in [
        ("jobs", "/items/0/images", "docker.io/a/open:latest"),
        ("pins/one", "/job/images", "a/open"),
        ("schedules/one", "/job/images", "a/open"),
        ("webhooks/one", "/repositories", "a/open"),
        ("clusters/one", "/rules/blocked", "docker.io/a/open"),
    ] {
        let (_, body) = fixture
            .request_as(
                UserRole::Viewer,
                "GET",
                &format!("/api/v1/{path}"),
                serde_json::Value::Null,
            )
            .await;
        let names = body.pointer(place).unwrap();
        assert_eq!([&names[0], &names[1]], [expected, HIDDEN], "{path}");
    }
}

#[tokio::test]
async fn digests_layers_and_errors_are_hidden_with_their_image() {
    use darner_manager::operations::concealed::Conceal as _;
    let (fixture, id) = fixture().await;
    let item = |image, name: &str| JobItem {
        coming: vec![LayerProgress {
            digest: format!("layer of {name}"),
            bytes: 1,
            total_bytes: 2,
        }],
        state: ItemState::Failed {
            why: format!("error of {name}"),
            for_good: true,
        },
        ..JobItem::new(image, "one".to_owned(), false)
    };
    // With an account, the public tag leads to a private image.
    let mut job = Job {
        images: vec!["docker.io/a/open:latest".to_owned(); 2],
        digests: ["mine", "open"]
            .map(|name| Some(digest(name).to_string()))
            .into(),
        manifests: vec![vec![CANARY.to_owned()]],
        items: vec![item(0, CANARY), item(1, "open"), item(2, CANARY)],
        ..fixture.api.jobs.get(&id).await.unwrap().unwrap()
    };
    let mut summary = job.summary();
    fixture.api.images.with_state(|catalog| {
        job.conceal(catalog);
        summary.conceal(catalog);
    });
    assert!(!format!("{job:?} {summary:?}").contains(CANARY));
    assert_eq!(job.digests, [None, Some(digest("open").to_string())]);
    assert_eq!(
        (&summary.digests, &job.items[1]),
        (&job.digests, &item(1, "open"))
    );
}

#[tokio::test]
async fn a_stream_sends_nothing_more_to_an_account_that_was_removed() {
    for uri in ["/jobs", "/api/v1/overview/events"] {
        let (fixture, _) = fixture().await;
        let token = format!("Bearer {}", fixture.token(UserRole::Operator));
        let request = Request::get(uri)
            .header("accept", "text/event-stream")
            .header("authorization", token);
        let response = fixture
            .router()
            .oneshot(request.body(Body::empty()).unwrap());
        let response = response.await.unwrap();
        assert_eq!(response.status(), StatusCode::OK);
        let (head, _) = fixture
            .request_as(
                UserRole::Admin,
                "DELETE",
                "/api/v1/users/operator",
                json!(null),
            )
            .await;
        assert!(head.status().is_success(), "{}", head.status());
        assert!(
            response
                .into_body()
                .into_data_stream()
                .next()
                .await
                .is_none(),
            "{uri}"
        );
    }
}

/// The pages and routes at which a viewer reads [`CANARY`].
async fn naming(fixture: &ApiFixture) -> BTreeSet<String> {
    let pages = crate::pages().filter(|(method, _)| method == "GET");
    let routes = described_routes();
    let paths = routes.iter().map(|(_, path)| path.as_str());
    let more = ["/search?q=canar", "/api/v1/images?name=canar"];
    let mut naming = BTreeSet::new();
    for path in paths.chain(pages.map(|(_, path)| path)).chain(more) {
        let uri = path.replace("{id}", "one").replace("{name}", "one");
        let uri = uri.replace("{digest}", &digest("turned").to_string());
        if read(fixture, UserRole::Viewer, &uri, "*/*")
            .await
            .contains(CANARY)
        {
            naming.insert(path.to_owned());
        }
    }
    naming
}

#[tokio::test]
async fn a_repository_stays_hidden_from_its_refusal_until_an_anonymous_request_succeeds() {
    let hosts = [("one", MemberRole::Mirror), ("two", MemberRole::Mirror)];
    let mut fixture = with_pages(&hosts).await;
    let (database, now) = (fixture.api.database.clone(), now_ms());
    let holding = |public_ms, refused_ms, images| {
        let standing = RepositoryStanding {
            public_ms,
            refused_ms,
            ..RepositoryStanding::new(repository("a/canary"), StandingKind::Public)
        };
        HoldingsReport {
            outage: Some(Arc::new(OutageReport {
                repositories: vec![standing],
                ..OutageReport::default()
            })),
            ..full_report(images, vec![facts("turned")])
        }
    };
    let public = || vec![held("turned", "a/canary", false, &[])];
    let pulled = pulls::report("one", 1, vec![pulls::record(1, "docker.io/a/canary")]);
    let mut writer =
        PullReportWriter::new(database.clone(), Default::default(), Default::default());
    writer.store(&[pulled], now).await.unwrap();
    let report = |fixture: &ApiFixture, id, report| fixture.api.images.report(&node(id), report);
    report(&fixture, "one", holding(now - 30, 0, public()));
    report(&fixture, "two", holding(0, 0, Vec::new()));
    let while_public = naming(&fixture).await;
    for path in ["/pulls", "/savings", "/images", "/api/v1/pulls"] {
        assert!(while_public.contains(path), "{path}: {while_public:?}");
    }

    // The first node still holds the image as public.
    report(&fixture, "two", holding(0, now - 20, Vec::new()));
    assert_eq!(naming(&fixture).await, BTreeSet::new());

    // The manager restarts, and no node reports the refusal again.
    fixture.api.images.save_privacy(&database).await.unwrap();
    let Api {
        members, passwords, ..
    } = fixture.api.clone();
    fixture.api = api(members, database.clone(), passwords);
    fixture.pages = crate::router(&fixture.api);
    fixture.api.images.load_privacy(&database).await.unwrap();
    report(&fixture, "two", holding(0, 0, Vec::new()));
    for images in [Vec::new(), public()] {
        report(&fixture, "one", holding(now - 30, 0, images));
        assert_eq!(naming(&fixture).await, BTreeSet::new());
    }

    report(&fixture, "one", holding(now - 10, 0, public()));
    assert_eq!(naming(&fixture).await, while_public);
}
