//! Webhooks, and the notifications that registries send to them.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::StatusCode;
use darner_api::name::Name;
use darner_api::page::List;
use darner_api::triggers::{Hook, MadeHook, NewHook, RegistryKind, WebhookSettings};

use super::Api;
use super::named::{ResourceChange, name_in_path};
use super::page::Page;
use super::problem::Problem;
use super::roles::{Admin, Viewer};
use crate::hooks::{HookError, MAX_BODY, NotificationResult, check_webhook};

/// Webhooks
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/webhooks", tag = "jobs", params(Page),
    responses((status = 200, body = List<Hook>))))]
pub async fn list(api: &Api, caller: Viewer, page: Page) -> Result<List<Hook>, Problem> {
    let found = api.hooks.list(page.after(), page.rows_to_read()?).await?;
    let list = List::of(api.shown_to(&caller, found), page.limit()?, |hook| {
        hook.name.clone()
    });
    Ok(list)
}

/// Create a webhook: pushes to a registry create jobs
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/webhooks", tag = "jobs", request_body = NewHook,
    responses((status = 201, body = MadeHook))))]
pub async fn create(api: &Api, caller: Admin, new: NewHook) -> Result<MadeHook, Problem> {
    check_webhook(&new.hook)?;
    let change = ResourceChange::new(&caller, new.name)?;
    let (outcome, secret) = api.hooks.create(change.for_database(), &new.hook).await?;
    change.check("webhook", outcome)?;
    let hook = get_or_404(api, &change.name).await?;
    let path = format!("/api/v1/webhooks/{}", hook.name);
    Ok(MadeHook { hook, path, secret })
}

/// A webhook
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/webhooks/{name}", tag = "jobs",
    params(("name" = String, Path, description = "The webhook's name")),
    responses((status = 200, body = Hook))))]
pub async fn show(api: &Api, caller: Viewer, name: String) -> Result<Hook, Problem> {
    let found = get_or_404(api, &name_in_path(&name)?).await?;
    Ok(api.shown_to(&caller, found))
}

/// Change a webhook; its kind and its secret stay
#[cfg_attr(test, utoipa::path(put, path = "/api/v1/webhooks/{name}", tag = "jobs", request_body = WebhookSettings,
    params(("name" = String, Path, description = "The webhook's name"),
        ("If-Match" = String, Header, description = "The webhook's ETag, or * for any")),
    responses((status = 200, body = Hook))))]
pub async fn replace(
    api: &Api,
    _: Admin,
    change: ResourceChange,
    settings: WebhookSettings,
) -> Result<Hook, Problem> {
    check_webhook(&settings)?;
    let kind: RegistryKind = get_or_404(api, &change.name).await?.settings.kind;
    if kind != settings.kind {
        let why = "kind: cannot be changed; create another webhook";
        return Err(Problem::bad_request(why));
    }
    let outcome = api.hooks.change(change.for_database(), &settings).await?;
    change.check("webhook", outcome)?;
    get_or_404(api, &change.name).await
}

/// Remove a webhook; its jobs stay
#[cfg_attr(test, utoipa::path(delete, path = "/api/v1/webhooks/{name}", tag = "jobs",
    params(("name" = String, Path, description = "The webhook's name"),
        ("If-Match" = Option<String>, Header, description = "The webhook's ETag")),
    responses((status = 204))))]
pub async fn remove(api: &Api, _: Admin, change: ResourceChange) -> Result<(), Problem> {
    let outcome = api.hooks.remove(change.for_database()).await?;
    change.check("webhook", outcome)
}

/// Receive a notification of Harbor, distribution or GitHub, depending on the webhook's kind
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/webhooks/{name}", tag = "jobs",
    params(("name" = String, Path, description = "The webhook's name")),
    request_body(content = inline(serde_json::Value), content_type = "application/json", description = "The notification as the registry sends it"),
    security(("webhook" = [])),
    responses((status = 200, body = NotificationResult))))]
pub(crate) async fn receive(
    api: &Api,
    name: String,
    request: Request,
) -> Result<NotificationResult, Problem> {
    let (head, body) = request.into_parts();
    let body = read_body(body).await?;
    Ok(api.hooks.receive(&name, &head.headers, &body).await?)
}

async fn read_body(body: Body) -> Result<axum::body::Bytes, Problem> {
    to_bytes(body, MAX_BODY).await.map_err(|_| {
        let why = format!("the body is incomplete, or longer than {MAX_BODY} bytes");
        Problem::new(StatusCode::PAYLOAD_TOO_LARGE, why)
    })
}

async fn get_or_404(api: &Api, name: &Name) -> Result<Hook, Problem> {
    let found = api.hooks.get(name).await?;
    found.ok_or_else(|| Problem::no_such("webhook", name.as_str()))
}

impl From<HookError> for Problem {
    fn from(error: HookError) -> Self {
        match error {
            HookError::Unauthenticated => Self::new(StatusCode::UNAUTHORIZED, error.to_string()),
            HookError::Invalid(error) => error.into(),
            HookError::Job(error) => error.into(),
            HookError::Database(error) => error.into(),
            HookError::Seal(_) => {
                tracing::error!(%error, "a webhook notification failed");
                Self::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
            }
        }
    }
}
