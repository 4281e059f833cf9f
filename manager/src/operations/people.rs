//! Accounts.

use darner_api::name::Name;
use darner_api::page::List;
use darner_api::users::{Account, ChangedUser, NewUser, UserQuery};
use darner_service::secret::Secret;

use super::Api;
use super::named::{ResourceChange, name_in_path, stale};
use super::page::Page;
use super::problem::Problem;
use super::roles::Admin;
use crate::users::accounts::{self, AccountChange, AccountOutcome};

/// Accounts
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/users", tag = "people", params(UserQuery),
    responses((status = 200, body = List<Account>))))]
pub async fn list(
    api: &Api,
    _: Admin,
    UserQuery { limit, after, role }: UserQuery,
) -> Result<List<Account>, Problem> {
    let page = Page { limit, after };
    let found = accounts::list(&api.database, role, page.after(), page.rows_to_read()?).await?;
    let list = List::of(found, page.limit()?, |account| account.name.clone());
    Ok(list)
}

/// Create an account
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/users", tag = "people", request_body = NewUser,
    responses((status = 201, body = Account), (status = 409, body = darner_api::problem::ProblemDocument, content_type = "application/problem+json"))))]
pub async fn create(api: &Api, caller: Admin, new: NewUser) -> Result<Account, Problem> {
    super::named::check_new(&new.name)?;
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
    get_or_404(api, &new.name).await
}

/// An account
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/users/{name}", tag = "people",
    params(("name" = String, Path, description = "The account")),
    responses((status = 200, body = Account))))]
pub async fn show(api: &Api, _: Admin, name: String) -> Result<Account, Problem> {
    get_or_404(api, &name_in_path(&name)?).await
}

/// Change an account; its sessions end
#[cfg_attr(test, utoipa::path(patch, path = "/api/v1/users/{name}", tag = "people", request_body = ChangedUser,
    params(("name" = String, Path, description = "The account"),
        ("If-Match" = String, Header, description = "The account's ETag, or * for any")),
    responses((status = 200, body = Account))))]
pub async fn change(
    api: &Api,
    _: Admin,
    change: ResourceChange,
    wanted: ChangedUser,
) -> Result<Account, Problem> {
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
    get_or_404(api, &name).await
}

/// Remove an account, with its tokens and sessions
#[cfg_attr(test, utoipa::path(delete, path = "/api/v1/users/{name}", tag = "people",
    params(("name" = String, Path, description = "The account"),
        ("If-Match" = Option<String>, Header, description = "The account's ETag")),
    responses((status = 204))))]
pub async fn remove(api: &Api, _: Admin, change: ResourceChange) -> Result<(), Problem> {
    let ResourceChange {
        actor,
        name,
        expected,
    } = change;
    let removed = accounts::remove(&api.database, &actor, &name, expected).await?;
    check_account_outcome(removed, &name)
}

async fn get_or_404(api: &Api, name: &Name) -> Result<Account, Problem> {
    let found = accounts::get(&api.database, name).await?;
    found.ok_or_else(|| Problem::no_such("user", name.as_str()))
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
