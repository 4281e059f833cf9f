//! Derives the OpenAPI description from the operations, and compares it with the one that the API
//! serves.

use darner_api::problem::ProblemDocument;
use utoipa::openapi::security::{
    ApiKey, ApiKeyValue, HttpAuthScheme, HttpBuilder, SecurityRequirement, SecurityScheme,
};
use utoipa::openapi::{Content, Ref, ResponseBuilder};
use utoipa::{Modify, OpenApi};
use utoipa_axum::router::OpenApiRouter;

use super::*;

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Darner manager",
        description = "The members of a cluster of mirrors, their downloads and images, and the people who manage them. Every response to a GET except event streams has an ETag, and If-None-Match is supported.",
        license(name = "Apache-2.0", identifier = "Apache-2.0")
    ),
    modifiers(&Security),
    components(schemas(ProblemDocument)),
    tags(
        (name = "cluster", description = "Members and their configuration"),
        (name = "images", description = "Images that nodes hold"),
        (name = "pulls", description = "Pulls, the traffic that they saved, and what fills disks"),
        (name = "tasks", description = "Running downloads between nodes"),
        (name = "jobs", description = "Loading images onto nodes ahead of time"),
        (name = "people", description = "Accounts, sessions, tokens and the audit log")
    )
)]
struct ApiDocument;

/// Adds the authentication schemes to the OpenAPI description.
struct Security;

impl Modify for Security {
    fn modify(&self, document: &mut utoipa::openapi::OpenApi) {
        let components = document.components.get_or_insert_default();
        let bearer = HttpBuilder::new().scheme(HttpAuthScheme::Bearer).build();
        components.add_security_scheme("token", SecurityScheme::Http(bearer));
        let cookie = SecurityScheme::ApiKey(ApiKey::Cookie(ApiKeyValue::new(COOKIE)));
        components.add_security_scheme("session", cookie);
        // The secret or signature that a registry sends.
        let secret = HttpBuilder::new().scheme(HttpAuthScheme::Bearer).build();
        components.add_security_scheme("webhook", SecurityScheme::Http(secret));
        let none: [String; 0] = [];
        document.security = Some(vec![
            SecurityRequirement::new("token", none.clone()),
            SecurityRequirement::new("session", none),
        ]);
    }
}

fn document() -> utoipa::openapi::OpenApi {
    let routes = routes().into_iter().map(|route| route.description);
    let router = OpenApiRouter::with_openapi(ApiDocument::openapi());
    let mut document = routes.fold(router, OpenApiRouter::routes).into_openapi();
    // Every operation can refuse a request.
    let problem = Content::new(Some(Ref::from_schema_name("Problem")));
    let refusal = ResponseBuilder::new()
        .content("application/problem+json", problem)
        .build();
    for path in document.paths.paths.values_mut() {
        let operations = [
            &mut path.get,
            &mut path.post,
            &mut path.put,
            &mut path.patch,
            &mut path.delete,
        ];
        for operation in operations.into_iter().flatten() {
            let responses = &mut operation.responses.responses;
            responses.insert("4XX".to_owned(), refusal.clone().into());
        }
    }
    document
}

#[tokio::test]
async fn the_description_is_public() {
    let fixture = ApiFixture::with(&[]).await;
    let (_, served) = fixture
        .request("GET", "/api/openapi.json", &[], Value::Null)
        .await;
    assert_eq!(served, serde_json::from_str::<Value>(DESCRIPTION).unwrap());
}

#[test]
fn the_description_is_the_committed_one() {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/reference/openapi.json"
    );
    let mut text = serde_json::to_string_pretty(&document()).unwrap();
    text.push('\n');
    if std::env::var_os("DARNER_WRITE_REFERENCE").is_some() {
        std::fs::write(path, &text).unwrap();
    }
    let committed = std::fs::read_to_string(path).unwrap_or_default();
    assert!(
        committed == text,
        "docs/reference/openapi.json is out of date: run ./test generate"
    );
}
