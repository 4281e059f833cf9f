//! Checks the access decisions of every route and page against `access.txt`, which explains its
//! columns.

use std::collections::BTreeSet;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode, header};
use darner_api::users::UserRole;
use darner_manager::api::access::COOKIE;
use darner_manager::users::credentials;
use tower::ServiceExt as _;

use super::{described_routes, with_pages};

#[derive(Clone, Copy)]
enum AccessProbe {
    Empty,
    Malformed,
    WithoutCsrf,
}

/// The method, path and expected responses of each line.
fn table() -> impl Iterator<Item = (&'static str, &'static str, Vec<&'static str>)> {
    let lines = include_str!("access.txt").lines();
    lines.filter(|line| !line.starts_with('#')).map(|line| {
        let mut words = line.split_whitespace().filter(|word| *word != "|");
        (
            words.next().unwrap(),
            words.next().unwrap(),
            words.collect(),
        )
    })
}

fn request(
    method: &str,
    path: &str,
    probe: AccessProbe,
    (name, value): &(&str, String),
) -> Request<Body> {
    let (parameter, query, body) = match probe {
        AccessProbe::Malformed => ("%FF", "?unknown=%00", "{"),
        AccessProbe::Empty | AccessProbe::WithoutCsrf if path.starts_with("/api/") => {
            ("none", "", "{}")
        }
        AccessProbe::Empty | AccessProbe::WithoutCsrf => ("none", "", "confirmed=yes"),
    };
    let segments = path
        .split('/')
        .map(|it| if it.starts_with('{') { parameter } else { it });
    Request::builder()
        .method(method)
        .uri(Vec::from_iter(segments).join("/") + query)
        .header(header::CONTENT_TYPE, "application/json")
        .header(*name, value)
        .body(Body::from(body))
        .unwrap()
}

/// The response in the words of the table.
async fn outcome(router: &Router, request: Request<Body>) -> String {
    let (head, body) = router.clone().oneshot(request).await.unwrap().into_parts();
    // A logout leads there too, but with a cookie.
    let is_sent_to_login = !head.headers.contains_key(header::SET_COOKIE)
        && head
            .headers
            .get(header::LOCATION)
            .is_some_and(|to| to.as_bytes().starts_with(b"/login"));
    if is_sent_to_login {
        return "login".to_owned();
    }
    if head.status == StatusCode::FORBIDDEN {
        let text = to_bytes(body, usize::MAX).await.unwrap();
        if String::from_utf8_lossy(&text).contains("needs the role") {
            return "role".to_owned();
        }
    }
    head.status.as_str().to_owned()
}

#[test]
fn the_table_has_every_route_and_page() {
    let routes = described_routes()
        .into_iter()
        .map(|(method, path, ..)| format!("{method} {path}"));
    let pages = crate::pages().map(|(method, path)| format!("{method} {path}"));
    let served = BTreeSet::from_iter(routes.chain(pages));
    let listed = BTreeSet::from_iter(table().map(|(method, path, _)| format!("{method} {path}")));
    assert_eq!(&served ^ &listed, BTreeSet::new());
}

#[tokio::test]
async fn the_api_and_the_console_allow_and_refuse_the_same_callers() {
    let fixture = with_pages(&[]).await;
    let router = fixture.router();
    let mut tokens = vec![("accept", "*/*".to_owned())];
    let mut sessions = vec![("cookie", format!("{COOKIE}=unknown"))];
    for role in UserRole::ALL {
        let account = role.as_str().parse().unwrap();
        let session = credentials::begin(&fixture.api.database, &account)
            .await
            .unwrap();
        tokens.push(("authorization", format!("Bearer {}", fixture.token(role))));
        sessions.push(("cookie", format!("{COOKIE}={}", session.secret.reveal())));
    }
    let probes = [
        (AccessProbe::Empty, &tokens),
        (AccessProbe::Malformed, &tokens),
        (AccessProbe::WithoutCsrf, &sessions),
    ];
    let mut refused_by_api = None;
    for (method, path, expected) in table() {
        let mut outcomes = Vec::new();
        for (probe, callers) in probes {
            for caller in callers {
                outcomes.push(outcome(&router, request(method, path, probe, caller)).await);
            }
        }
        assert_eq!(outcomes, expected, "{method} {path}");

        let is_refusal = |it: &String| matches!(&**it, "401" | "login" | "role");
        // In a session, the API checks the CSRF token first, and the console the role.
        let with_tokens = &outcomes[..2 * tokens.len()];
        let refused = Vec::from_iter(with_tokens.iter().map(is_refusal));
        if path.starts_with("/api/") {
            refused_by_api = Some(refused);
        } else if let Some(by_api) = &refused_by_api {
            assert_eq!(&refused, by_api, "{method} {path}");
        }
    }
}
