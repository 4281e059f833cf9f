use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, header};
use axum::response::Response;
use darner_api::name::Name;
use darner_api::users::UserRole;
use darner_proto::id::{Host, Role as MemberRole, SigningKey};
use darner_service::secret::Secret;
use darner_service::shutdown::ProcessShutdown;
use darner_service_identity::{IdentityMetrics, ProcessIdentity};
use serde_json::{Value, json};
use tower::ServiceExt as _;

use crate::database::ManagerDatabase;
use crate::database::testing::TestDatabase;
use crate::members::Members;
use crate::membership::{MembershipSnapshot, Timing};
use crate::metrics::ManagerMetrics;
use crate::operations::Api;
use crate::users::accounts;
use crate::users::credentials::{self, ApiCaller, ApiCredential};
use crate::users::password::PasswordHasher;
use crate::web::{self, PageRoutes};

pub const PASSWORD: &str = "correct horse battery";

/// An API with one account for each role, named like the role, and their tokens.
pub struct ApiFixture {
    pub api: Api,
    pub(crate) tokens: Vec<(UserRole, String)>,
    /// The console's routes; none unless a test sets them.
    pub pages: PageRoutes,
    pub(crate) _database: TestDatabase,
}

pub fn api(members: Members, database: ManagerDatabase, passwords: PasswordHasher) -> Api {
    let shutdown = ProcessShutdown::default();
    Api::new(database, members, plain(), passwords, None, shutdown)
}

pub fn plain() -> ProcessIdentity {
    ProcessIdentity::insecure(&IdentityMetrics::default())
}

/// A response: its head and its JSON body.
pub type ApiTestResponse = (Response<()>, Value);

impl ApiFixture {
    pub async fn with_database(test_db: TestDatabase) -> Self {
        let database = test_db.open().await;
        let passwords = PasswordHasher::new().unwrap();
        let metrics = ManagerMetrics::default();
        let members = Members::new(
            MembershipSnapshot::default(),
            false,
            Timing::default(),
            metrics,
        );
        let hash = passwords.hash(&Secret::new(PASSWORD)).await.unwrap();
        let mut tokens = Vec::new();
        for role in UserRole::ALL {
            let account: Name = role.as_str().parse().unwrap();
            accounts::create(&database, "test", &account, role, &hash)
                .await
                .unwrap();
            let csrf = String::new();
            let caller = ApiCaller {
                account,
                role,
                by: ApiCredential::Session { csrf },
            };
            // Longer than any test takes on a busy machine.
            let life = Duration::from_secs(3600);
            let created = credentials::create_token(&database, &caller, "test", role, life).await;
            let (_, token) = created.unwrap().unwrap();
            tokens.push((role, token.reveal().to_owned()));
        }
        Self {
            api: api(members, database, passwords),
            tokens,
            pages: Router::new(),
            _database: test_db,
        }
    }

    pub async fn with(hosts: &[(&str, MemberRole)]) -> Self {
        let fixture = Self::with_database(TestDatabase::file()).await;
        for (id, role) in hosts {
            let host = Host {
                id: id.parse().unwrap(),
                address: "10.0.0.1:7421".into(),
                role: *role,
                labels: [("zone".to_owned(), "a".to_owned())].into(),
                signing_key: Some(SigningKey([0xab; 32])),
                upload_slots: 16,
            };
            fixture.api.members.register(host).unwrap();
        }
        fixture
    }

    pub fn router(&self) -> Router {
        web::router(self.api.clone(), self.pages.clone())
    }

    pub fn token(&self, role: UserRole) -> &str {
        let found = self.tokens.iter().find(|(of, _)| *of == role);
        &found.unwrap().1
    }

    /// Sends a request with the token of `role`.
    pub async fn request_as(
        &self,
        role: UserRole,
        method: &str,
        uri: &str,
        body: Value,
    ) -> ApiTestResponse {
        let token = format!("Bearer {}", self.token(role));
        self.request(method, uri, &[("authorization", &token)], body)
            .await
    }

    pub async fn request(
        &self,
        method: &str,
        uri: &str,
        headers: &[(&str, &str)],
        body: Value,
    ) -> ApiTestResponse {
        let mut headers = headers.to_vec();
        let body = match body {
            Value::Null => String::new(),
            body => {
                headers.push(("content-type", "application/json"));
                body.to_string()
            }
        };
        let (head, text) = self.send(method, uri, &headers, body).await;
        (head, serde_json::from_str(&text).unwrap_or(Value::Null))
    }

    /// Sends a request. Of an event stream only the head is returned.
    pub async fn send(
        &self,
        method: &str,
        uri: &str,
        headers: &[(&str, &str)],
        body: String,
    ) -> (Response<()>, String) {
        let mut request = Request::builder().method(method).uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Body::from(body)).unwrap();
        let response = self.router().oneshot(request).await.unwrap();
        let (head, body) = response.into_parts();
        let kind = head.headers.get(header::CONTENT_TYPE);
        let body = if kind.is_some_and(|kind| kind == "text/event-stream") {
            axum::body::Bytes::new()
        } else {
            to_bytes(body, 1 << 20).await.unwrap()
        };
        let text = String::from_utf8(body.to_vec()).unwrap();
        (Response::from_parts(head, ()), text)
    }

    pub async fn log_in(&self, name: &str, password: &str) -> ApiTestResponse {
        let body = json!({ "name": name, "password": password });
        self.request("POST", "/api/v1/session", &[], body).await
    }
}
