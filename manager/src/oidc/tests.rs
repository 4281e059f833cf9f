//! Logins with a mock provider, over each kind of database.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse as _;
use axum::routing::{get, post};
use axum::{Json, Router};
use darner_service::secret::Secret;
use darner_service::shutdown::ProcessShutdown;
use darner_service_settings::OidcSettings;
use parking_lot::Mutex;
use serde_json::{Value, json};
use url::Url;

use super::token::tests::Signer;
use super::*;
use crate::database::audit;
use crate::database::testing::TestDatabase;
use crate::users::credentials::by_session;

/// The mock provider: the next user, and the requests that it received.
#[derive(Clone)]
struct MockOidcProvider(Arc<MockOidcState>);

struct MockOidcState {
    issuer: String,
    signer: Mutex<Arc<Signer>>,
    /// The claims of the next token.
    token_claims: Mutex<Value>,
    /// The claims at the UserInfo endpoint, if there is one.
    info: Mutex<Option<Value>>,
    /// The PKCE challenge of each code.
    codes: Mutex<BTreeMap<String, String>>,
}

impl MockOidcProvider {
    async fn start(shutdown: &ProcessShutdown) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let fake = Self(Arc::new(MockOidcState {
            issuer: format!("http://{}", listener.local_addr().unwrap()),
            signer: Mutex::new(Arc::new(Signer::new())),
            token_claims: Mutex::default(),
            info: Mutex::default(),
            codes: Mutex::default(),
        }));
        let routes = Router::new()
            .route("/.well-known/openid-configuration", get(discovery))
            .route("/keys", get(keys))
            .route("/token", post(grant))
            .route("/userinfo", get(user_info))
            .with_state(fake.clone());
        shutdown.spawn(async move { axum::serve(listener, routes).await.unwrap() });
        fake
    }

    /// Logs in at `url` and returns what the browser comes back with.
    fn log_in(&self, url: &str, user: &str, groups: &[&str]) -> (String, String) {
        let url: Url = url.parse().unwrap();
        let params: BTreeMap<_, _> = url.query_pairs().into_owned().collect();
        assert_eq!(params["response_type"], "code");
        assert_eq!(params["code_challenge_method"], "S256");
        assert_eq!(params["redirect_uri"], "https://darner.test/oidc/callback");
        let now = now() / 1000;
        *self.0.token_claims.lock() = json!({
            "iss": self.0.issuer, "aud": "darner", "sub": format!("id of {user}"),
            "preferred_username": user, "groups": groups, "nonce": params["nonce"],
            "iat": now, "exp": now + 60,
        });
        let code = random::hexadecimal::<8>();
        let challenge = params["code_challenge"].clone();
        self.0.codes.lock().insert(code.clone(), challenge);
        (code, params["state"].clone())
    }
}

async fn discovery(State(fake): State<MockOidcProvider>) -> Json<Value> {
    let issuer = &fake.0.issuer;
    let mut document = json!({
        "issuer": issuer, "authorization_endpoint": format!("{issuer}/login?tenant=1"),
        "token_endpoint": format!("{issuer}/token"), "jwks_uri": format!("{issuer}/keys"),
    });
    if fake.0.info.lock().is_some() {
        document["userinfo_endpoint"] = json!(format!("{issuer}/userinfo"));
    }
    Json(document)
}

async fn user_info(
    State(fake): State<MockOidcProvider>,
    headers: HeaderMap,
) -> axum::response::Response {
    match headers.get("authorization") {
        Some(given) if given == "Bearer x" => Json(fake.0.info.lock().clone()).into_response(),
        _ => StatusCode::UNAUTHORIZED.into_response(),
    }
}

async fn keys(State(fake): State<MockOidcProvider>) -> Json<Value> {
    let signer = fake.0.signer.lock().clone();
    Json(signer.keys())
}

async fn grant(
    State(fake): State<MockOidcProvider>,
    headers: HeaderMap,
    body: String,
) -> axum::response::Response {
    let form = url::form_urlencoded::parse(body.as_bytes());
    let form: BTreeMap<_, _> = form.into_owned().collect();
    // `darner:pass%2Bword`: both parts are form-encoded.
    let authenticated = headers
        .get("authorization")
        .is_some_and(|given| given == "Basic ZGFybmVyOnBhc3MlMkJ3b3Jk");
    let challenge = fake.0.codes.lock().remove(&form["code"]);
    let verifier = Sha256::digest(form["code_verifier"].as_bytes());
    if !authenticated || challenge != Some(URL_SAFE_NO_PAD.encode(verifier)) {
        return StatusCode::BAD_REQUEST.into_response();
    }
    let token_claims = fake.0.token_claims.lock().clone();
    let signer = fake.0.signer.lock().clone();
    let token = signer.sign(&json!({ "alg": "ES256", "kid": "one" }), &token_claims);
    Json(json!({ "access_token": "x", "token_type": "Bearer", "id_token": token })).into_response()
}

fn oidc(fake: &MockOidcProvider, database: &ManagerDatabase) -> OidcLogin {
    let groups = |name: &str| vec![name.to_owned()];
    let settings = OidcSettings {
        issuer: fake.0.issuer.clone(),
        client_id: "darner".to_owned(),
        client_secret: Some(Secret::new("pass+word")),
        public_url: "https://darner.test".to_owned(),
        scopes: vec!["openid".to_owned(), "groups".to_owned()],
        name_claim: "preferred_username".to_owned(),
        groups_claim: "groups".to_owned(),
        admin_groups: groups("admins"),
        operator_groups: groups("operators"),
        viewer_groups: groups("staff"),
    };
    OidcLogin::new(settings, database.clone()).unwrap()
}

/// Completes a login; returns the account and its role.
async fn logged_in(
    oidc: &OidcLogin,
    fake: &MockOidcProvider,
    database: &ManagerDatabase,
    user: &str,
    groups: &[&str],
) -> Result<(String, UserRole), OidcError> {
    let login = oidc.begin("/jobs").await?;
    let (code, state) = fake.log_in(&login.url, user, groups);
    let callback = LoginCallback {
        code: &code,
        state: &state,
        browser: &login.browser,
    };
    let (session, to) = oidc.end(&callback).await?;
    assert_eq!(to, "/jobs");
    let caller = by_session(database, session.secret.reveal()).await.unwrap();
    let caller = caller.unwrap();
    Ok((caller.account.to_string(), caller.role))
}

#[tokio::test]
async fn a_users_role_follows_its_current_groups() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let shutdown = ProcessShutdown::default();
        let fake = MockOidcProvider::start(&shutdown).await;
        let oidc = oidc(&fake, &database);
        let log_in = async |user: &str, groups: &[&str]| {
            logged_in(&oidc, &fake, &database, user, groups).await
        };
        for (groups, role) in [
            (&["staff"][..], UserRole::Viewer),
            (&["staff", "admins"], UserRole::Admin),
            (&["operators", "other"], UserRole::Operator),
        ] {
            let (name, has) = log_in("eve", groups).await.unwrap();
            assert_eq!((name.as_str(), has), ("eve", role));
        }
        let no_role = log_in("mallory", &["other"]).await;
        assert!(matches!(no_role, Err(OidcError::NoRole(_))), "{no_role:?}");
        let unnamed = log_in("e v e", &["staff"]).await;
        assert!(matches!(unnamed, Err(OidcError::Name(_))), "{unnamed:?}");

        // The user has lost its groups: its sessions and tokens end.
        let login = oidc.begin("").await.unwrap();
        let (code, state) = fake.log_in(&login.url, "eve", &["staff"]);
        let callback = LoginCallback {
            code: &code,
            state: &state,
            browser: &login.browser,
        };
        let (session, _) = oidc.end(&callback).await.unwrap();
        let gone = log_in("eve", &[]).await;
        assert!(matches!(gone, Err(OidcError::NoRole(_))), "{gone:?}");
        let caller = by_session(&database, session.secret.reveal()).await;
        assert!(caller.unwrap().is_none());
        let lines = audit::read(&database, audit::AuditFilter::default(), None, 10)
            .await
            .unwrap();
        assert!(
            lines
                .iter()
                .all(|line| line.actor == "openid-connect" && line.object == "eve")
        );
    }
}

/// As Authelia and GitLab do it.
#[tokio::test]
async fn groups_and_names_may_come_from_the_userinfo_endpoint_only() {
    let test_db = TestDatabase::file();
    let database = test_db.open().await;
    let shutdown = ProcessShutdown::default();
    let fake = MockOidcProvider::start(&shutdown).await;
    let info = |sub: &str| {
        let claims = json!({ "sub": sub, "preferred_username": "eve", "groups": ["admins"] });
        *fake.0.info.lock() = Some(claims);
    };
    info("id of eve");
    let oidc = oidc(&fake, &database);
    let log_in = async |lacking: &[&str]| {
        let login = oidc.begin("").await.unwrap();
        let (code, state) = fake.log_in(&login.url, "eve", &["staff"]);
        for claim in lacking {
            let mut token_claims = fake.0.token_claims.lock();
            token_claims.as_object_mut().unwrap().remove(*claim);
        }
        let browser = &*login.browser;
        let callback = LoginCallback {
            code: &code,
            state: &state,
            browser,
        };
        let (session, _) = oidc.end(&callback).await?;
        let caller = by_session(&database, session.secret.reveal()).await;
        Ok::<_, OidcError>(caller.unwrap().unwrap().role)
    };
    assert_eq!(
        log_in(&["preferred_username", "groups"]).await.unwrap(),
        UserRole::Admin
    );
    // The signed token wins.
    assert_eq!(
        log_in(&["preferred_username"]).await.unwrap(),
        UserRole::Viewer
    );
    info("id of mallory");
    let other = log_in(&["groups"]).await;
    assert!(
        matches!(other, Err(OidcError::Token(TokenError::OtherUser))),
        "{other:?}"
    );
}

#[tokio::test]
async fn a_provider_login_cannot_take_over_a_local_account() {
    let test_db = TestDatabase::file();
    let database = test_db.open().await;
    let shutdown = ProcessShutdown::default();
    let fake = MockOidcProvider::start(&shutdown).await;
    let oidc = oidc(&fake, &database);
    let ann: Name = "ann".parse().unwrap();
    let created = crate::users::accounts::create(&database, "test", &ann, UserRole::Admin, "hash");
    created.await.unwrap();
    let taken = logged_in(&oidc, &fake, &database, "ann", &["admins"]).await;
    assert!(matches!(taken, Err(OidcError::Taken(_))), "{taken:?}");
    // An account of the provider has no password.
    logged_in(&oidc, &fake, &database, "eve", &["staff"])
        .await
        .unwrap();
    let eve = "eve".parse().unwrap();
    let found = crate::users::accounts::with_password(&database, &eve).await;
    assert!(found.unwrap().is_none());
    // Another user with the same name at the provider is refused.
    let login = oidc.begin("").await.unwrap();
    let (code, state) = fake.log_in(&login.url, "eve", &["admins"]);
    fake.0.token_claims.lock()["sub"] = json!("another");
    let callback = LoginCallback {
        code: &code,
        state: &state,
        browser: &login.browser,
    };
    let other = oidc.end(&callback).await;
    assert!(matches!(other, Err(OidcError::Taken(_))), "{other:?}");
}

#[tokio::test]
async fn a_login_completes_once_and_only_in_the_browser_that_started_it() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let shutdown = ProcessShutdown::default();
        let fake = MockOidcProvider::start(&shutdown).await;
        let oidc = oidc(&fake, &database);
        let login = oidc.begin("").await.unwrap();
        let (code, state) = fake.log_in(&login.url, "eve", &["staff"]);
        let end = async |code: &str, state: &str, browser: &str| {
            let callback = LoginCallback {
                code,
                state,
                browser,
            };
            oidc.end(&callback).await.map(drop)
        };
        for (state, browser) in [(&*state, "another"), (&*state, ""), ("", &*login.browser)] {
            let refused = end(&code, state, browser).await;
            assert!(matches!(refused, Err(OidcError::Unknown)), "{refused:?}");
        }
        end(&code, &state, &login.browser).await.unwrap();
        let again = end(&code, &state, &login.browser).await;
        assert!(matches!(again, Err(OidcError::Unknown)), "{again:?}");

        // A token of another login has the wrong nonce.
        let (one, other) = (oidc.begin("").await.unwrap(), oidc.begin("").await.unwrap());
        let (code, state) = fake.log_in(&one.url, "eve", &["staff"]);
        let token_claims = fake.0.token_claims.lock().clone();
        let _ = fake.log_in(&other.url, "eve", &["staff"]);
        fake.0.token_claims.lock()["sub"] = token_claims["sub"].clone();
        let mixed = end(&code, &state, &one.browser).await;
        assert!(
            matches!(mixed, Err(OidcError::Token(TokenError::Claim("nonce")))),
            "{mixed:?}"
        );
        // A code of another login has the wrong verifier.
        let (code, _) = fake.log_in(&one.url, "eve", &["staff"]);
        let (_, state) = fake.log_in(&other.url, "eve", &["staff"]);
        let stolen = end(&code, &state, &other.browser).await;
        assert!(matches!(stolen, Err(OidcError::Provider(_))), "{stolen:?}");
    }
}

#[tokio::test]
async fn login_fails_with_a_wrong_or_unreachable_provider() {
    let test_db = TestDatabase::file();
    let database = test_db.open().await;
    let shutdown = ProcessShutdown::default();
    let fake = MockOidcProvider::start(&shutdown).await;
    let mut other = oidc(&fake, &database).shared.settings.clone();
    other.issuer += "/";
    let other = OidcLogin::new(other, database.clone()).unwrap();
    let refused = other.begin("").await.unwrap_err();
    assert!(refused.to_string().contains("issuer"), "{refused}");
    // The provider has a new signing key; keys are not reloaded with every attempt.
    let oidc = oidc(&fake, &database);
    logged_in(&oidc, &fake, &database, "eve", &["staff"])
        .await
        .unwrap();
    *fake.0.signer.lock() = Arc::new(Signer::new());
    let forged = logged_in(&oidc, &fake, &database, "eve", &["staff"]).await;
    assert!(
        matches!(forged, Err(OidcError::Token(TokenError::Signature))),
        "{forged:?}"
    );
}
