//! Accounts.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::{Extension, Json as JsonResponse};
use darner_api::name::Name;
use darner_api::page::List;
use darner_api::users::{Account, ChangedUser, NewUser, UserQuery};
use darner_service::secret::Secret;

use super::Api;
use super::body::{Json, Query, versioned};
use super::named::{ResourceChange, name_in_path, stale};
use super::page::Page;
use super::problem::Problem;
use crate::users::accounts::{self, AccountChange, AccountOutcome};
use crate::users::credentials::ApiCaller;

/// Accounts
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/users", tag = "people", params(UserQuery),
    responses((status = 200, body = List<Account>))))]
pub(crate) async fn list(
    State(api): State<Api>,
    Query(UserQuery { limit, after, role }): Query<UserQuery>,
) -> Result<JsonResponse<List<Account>>, Problem> {
    let page = Page { limit, after };
    let found = accounts::list(&api.database, role, page.after(), page.rows_to_read()?).await?;
    let list = List::of(found, page.limit()?, |account| account.name.clone());
    Ok(JsonResponse(list))
}

/// Create an account
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/users", tag = "people", request_body = NewUser,
    responses((status = 201, body = Account), (status = 409, body = darner_api::problem::ProblemDocument, content_type = "application/problem+json"))))]
pub(crate) async fn create(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    Json(new): Json<NewUser>,
) -> Result<Response, Problem> {
    let password = api.passwords.hash(&Secret::new(new.password)).await?;
    let created = accounts::create(
        &api.database,
        &caller.actor(),
        &new.name,
        new.role,
        &password,
    )
    .await;
    match created {
        Err(error) if error.is_duplicate() => {
            let why = format!("there is an account {} already", new.name);
            return Err(Problem::conflict(why));
        }
        created => created?,
    }
    respond(&api, &new.name, StatusCode::CREATED).await
}

/// An account
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/users/{name}", tag = "people",
    params(("name" = String, Path, description = "The account")),
    responses((status = 200, body = Account))))]
pub(crate) async fn show(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<Response, Problem> {
    respond(&api, &name_in_path(&name)?, StatusCode::OK).await
}

/// Change an account; its sessions end
#[cfg_attr(test, utoipa::path(patch, path = "/api/v1/users/{name}", tag = "people", request_body = ChangedUser,
    params(("name" = String, Path, description = "The account"),
        ("If-Match" = String, Header, description = "The account's ETag, or * for any")),
    responses((status = 200, body = Account))))]
pub(crate) async fn change(
    State(api): State<Api>,
    change: ResourceChange,
    Json(wanted): Json<ChangedUser>,
) -> Result<Response, Problem> {
    let password = match wanted.password {
        Some(password) => Some(api.passwords.hash(&Secret::new(password)).await?),
        None => None,
    };
    let ResourceChange {
        actor,
        name,
        expected,
    } = change;
    let change = AccountChange {
        role: wanted.role,
        password,
    };
    let changed = accounts::change(&api.database, &actor, &name, expected, change).await?;
    check_account_outcome(changed, &name)?;
    respond(&api, &name, StatusCode::OK).await
}

/// Remove an account, with its tokens and sessions
#[cfg_attr(test, utoipa::path(delete, path = "/api/v1/users/{name}", tag = "people",
    params(("name" = String, Path, description = "The account"),
        ("If-Match" = Option<String>, Header, description = "The account's ETag")),
    responses((status = 204))))]
pub(crate) async fn remove(
    State(api): State<Api>,
    change: ResourceChange,
) -> Result<StatusCode, Problem> {
    let ResourceChange {
        actor,
        name,
        expected,
    } = change;
    let removed = accounts::remove(&api.database, &actor, &name, expected).await?;
    check_account_outcome(removed, &name)?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn get_or_404(api: &Api, name: &Name) -> Result<Account, Problem> {
    let found = accounts::get(&api.database, name).await?;
    found.ok_or_else(|| Problem::no_such("user", name.as_str()))
}

async fn respond(api: &Api, name: &Name, status: StatusCode) -> Result<Response, Problem> {
    let account = get_or_404(api, name).await?;
    let version = account.version;
    Ok(versioned(status, account, version))
}

fn check_account_outcome(changed: AccountOutcome, name: &Name) -> Result<(), Problem> {
    match changed {
        AccountOutcome::Applied => Ok(()),
        AccountOutcome::NotFound => Err(Problem::no_such("user", name.as_str())),
        AccountOutcome::Stale => Err(stale()),
        AccountOutcome::LastAdmin => Err(Problem::conflict(
            "this is the last administrator: create another one first",
        )),
    }
}
