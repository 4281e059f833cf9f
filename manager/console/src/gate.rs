//! The middleware before every page: applies the API's authorisation to browsers.
//!
//! Visitors without a session are redirected to the login. Changes come from forms, which have the
//! session's CSRF token in the field `csrf`; it is checked here, before any handler runs. A
//! handler's [`Problem`] becomes a page here.

use std::collections::BTreeMap;

use axum::body::{Body, to_bytes};
use axum::extract::{MatchedPath, Request, State};
use axum::http::{Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use darner_api::users::UserRole;
use darner_manager::api::{MAX_BODY, access};
use darner_manager::operations::problem::Problem;
use darner_manager::operations::roles::check_role;
use darner_manager::operations::{Api, RESPONSE_TIMEOUT};
use darner_manager::users::credentials::ApiCredential;
use darner_service_settings::values::Reading;
use tokio::time::timeout;

use super::layout::{self, PageVisit, see_other};
use super::submissions::RecentSubmissions;

#[derive(Debug, Clone, Copy)]
pub(super) enum PageAccess {
    Public,
    /// For visitors with at least `role`. `at` is the page's place in the menu.
    LoggedIn {
        role: UserRole,
        at: &'static str,
    },
}

/// The fields of a submitted form.
#[derive(Debug, Clone, Default)]
pub(super) struct SubmittedForm(BTreeMap<String, String>);

impl SubmittedForm {
    /// A field as typed; `None` if it was not sent.
    pub(super) fn sent(&self, name: &str) -> Option<&String> {
        self.0.get(name)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn set(&mut self, name: &str, value: &str) {
        self.0.insert(name.to_owned(), value.to_owned());
    }

    /// All fields as typed.
    pub(super) fn all(&self) -> impl Iterator<Item = (&String, &String)> {
        self.0.iter()
    }

    /// A field without surrounding spaces; empty if it is missing.
    pub(super) fn get(&self, name: &str) -> &str {
        self.0
            .get(name)
            .map(|value| value.trim())
            .unwrap_or_default()
    }

    /// A field as typed.
    pub(super) fn raw(&self, name: &str) -> String {
        self.0.get(name).cloned().unwrap_or_default()
    }

    /// Parses a field, such as one with a name of an enumeration.
    pub(super) fn parse<T: serde::de::DeserializeOwned>(&self, name: &str) -> Result<T, Problem> {
        let value = serde_json::Value::String(self.get(name).to_owned());
        serde_json::from_value(value).map_err(|error| {
            // The error of a name begins with that word.
            let (error, field) = (error.to_string(), format!("{name}: "));
            Problem::bad_request(format!("{field}{}", error.trim_start_matches(&field)))
        })
    }

    /// Parses a field that is a number or empty.
    pub(super) fn optional<T: std::str::FromStr>(&self, name: &str) -> Result<Option<T>, Problem> {
        match self.get(name) {
            "" => Ok(None),
            _ => self.number(name).map(Some),
        }
    }

    /// Parses a field that is empty or has a unit, with a parser of
    /// [`darner_service_settings::values`].
    pub(super) fn typed<T>(
        &self,
        name: &str,
        parse: fn(&str) -> Result<Reading<T>, String>,
    ) -> Result<Option<T>, Problem> {
        let text = Some(self.get(name)).filter(|text| !text.is_empty());
        let value = text.map(|text| parse(text)?.strict()).transpose();
        value.map_err(|why| Problem::bad_request(format!("{name}: {why}")))
    }

    /// Parses a field that is a number.
    pub(super) fn number<T: std::str::FromStr>(&self, name: &str) -> Result<T, Problem> {
        let parsed = self.get(name).parse();
        parsed.map_err(|_| Problem::bad_request(format!("{name}: is not a valid number")))
    }
}

pub(super) async fn authorize(
    State((api, access, submissions)): State<(Api, PageAccess, RecentSubmissions)>,
    path: MatchedPath,
    request: Request,
    next: Next,
) -> Response {
    let method = request.method().clone();
    let wanted = request.uri().path_and_query().map(ToString::to_string);
    match timeout(RESPONSE_TIMEOUT, admit(&api, access, request)).await {
        Err(_) => layout::problem(None, &access::timeout_problem()),
        Ok(Ok(request)) => {
            let caller = request
                .extensions()
                .get::<PageVisit>()
                .map(|visit| visit.caller.clone());
            if let Some(confirmation) = super::confirm::confirmation_page(path.as_str(), &request) {
                return confirmation;
            }
            let entitlement = caller
                .as_ref()
                .map(|it| access::Entitlement::new(&api, request.headers(), it));
            let response = submissions.run_once(request, next, &api.shutdown);
            let response = timeout(RESPONSE_TIMEOUT, response).await;
            let response = response.unwrap_or_else(|_| access::timeout_problem().into_response());
            let response = match response.extensions().get() {
                Some(problem) => layout::problem(caller.as_ref(), problem),
                None => response,
            };
            access::Entitlement::guard(entitlement, response)
        }
        Ok(Err(problem)) if problem.status() == StatusCode::UNAUTHORIZED => {
            let wanted = wanted.filter(|_| method == Method::GET).unwrap_or_default();
            see_other(&super::account::login_path(&wanted))
        }
        Ok(Err(problem)) => layout::problem(None, &problem),
    }
}

async fn admit(api: &Api, access: PageAccess, request: Request) -> Result<Request, Problem> {
    let method = request.method().clone();
    let (mut parts, body) = request.into_parts();
    let visit = match access {
        PageAccess::Public => None,
        PageAccess::LoggedIn { role, at } => {
            let caller = access::identify(api, &parts.headers).await?;
            check_role(&caller, role)?;
            Some(PageVisit::new(caller, at, &parts.headers))
        }
    };
    let mut body = body;
    if !method.is_safe() {
        let submitted = read_form(body).await?;
        body = Body::empty();
        let csrf_matches = match visit.as_ref().map(|visit| &visit.caller.by) {
            Some(ApiCredential::Session { csrf }) => {
                access::is_same_token(Some(submitted.raw("csrf").as_bytes()), csrf)
            }
            Some(ApiCredential::Token(_) | ApiCredential::LocalSocket) | None => true,
        };
        if !csrf_matches || !access::is_same_site(&parts.headers) {
            let why =
                "this form belongs to another session: go back, reload the page, and send it again";
            return Err(Problem::forbidden(why));
        }
        parts.extensions.insert(submitted);
    }
    if let Some(visit) = visit {
        parts.extensions.insert(visit);
    }
    Ok(Request::from_parts(parts, body))
}

async fn read_form(body: Body) -> Result<SubmittedForm, Problem> {
    let read = to_bytes(body, MAX_BODY).await;
    let bytes = read.map_err(|_| {
        let why = format!("the form is incomplete, or longer than {MAX_BODY} bytes");
        Problem::new(StatusCode::PAYLOAD_TOO_LARGE, why)
    })?;
    let fields = url::form_urlencoded::parse(&bytes);
    Ok(SubmittedForm(fields.into_owned().collect()))
}

/// Adds the security headers: pages may load content from here and send forms here, and nothing
/// else.
pub(super) async fn add_security_headers(mut response: Response) -> Response {
    const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; \
        connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
    let policy = header::HeaderValue::from_static(POLICY);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_SECURITY_POLICY, policy);
    // Without this, browsers would not send the origin of forms.
    let referrer = header::HeaderValue::from_static("same-origin");
    headers.insert(header::REFERRER_POLICY, referrer);
    response.into_response()
}
