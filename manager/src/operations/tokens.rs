//! Personal access tokens.

use std::time::Duration;

use darner_api::page::List;
use darner_api::users::{MAX_TOKEN_LIFE, MadeToken, NewToken, TokenInfo, UserRole};

use super::Api;
use super::page::Page;
use super::problem::Problem;
use super::roles::Viewer;
use crate::users::credentials::{self, ApiCredential, MAX_TOKENS};

const MAX_LABEL: usize = 128;

/// The caller's tokens; for administrators those of all accounts
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/tokens", tag = "people", params(Page),
    responses((status = 200, body = List<TokenInfo>))))]
pub async fn list(api: &Api, caller: Viewer, page: Page) -> Result<List<TokenInfo>, Problem> {
    let own = (caller.role < UserRole::Admin).then_some(&caller.account);
    let found = credentials::tokens(&api.database, own, page.after(), page.rows_to_read()?).await?;
    Ok(List::of(found, page.limit()?, |token| token.id.clone()))
}

/// Create a token for the caller
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/tokens", tag = "people", request_body = NewToken,
    responses((status = 201, body = MadeToken))))]
pub async fn create(api: &Api, caller: Viewer, new: NewToken) -> Result<MadeToken, Problem> {
    match caller.by {
        ApiCredential::Session { .. } => {}
        // Otherwise an expiring token could renew itself.
        ApiCredential::Token(_) => {
            return Err(Problem::forbidden("a token cannot make tokens: log in"));
        }
        ApiCredential::LocalSocket => {
            let why = "a token belongs to an account, and the local socket has none: create the token in the console, or after darner login";
            return Err(Problem::forbidden(why));
        }
    }
    if new.role > caller.role {
        let why = format!("role: is higher than yours, {}", caller.role.as_str());
        return Err(Problem::forbidden(why));
    }
    if new.label.is_empty() || new.label.chars().count() > MAX_LABEL {
        let why = format!("label: is not 1 to {MAX_LABEL} letters");
        return Err(Problem::bad_request(why));
    }
    let lifetime = Duration::from_secs(new.expires_in_seconds);
    if lifetime < Duration::from_secs(60) || lifetime > MAX_TOKEN_LIFE {
        let max_seconds = MAX_TOKEN_LIFE.as_secs();
        let why = format!("expires_in_seconds: is not 60 to {max_seconds}");
        return Err(Problem::bad_request(why));
    }
    let created =
        credentials::create_token(&api.database, &caller, &new.label, new.role, lifetime).await?;
    let (info, token) = created.ok_or_else(|| {
        Problem::conflict(format!(
            "there are {MAX_TOKENS} tokens already: revoke some first"
        ))
    })?;
    let token = token.reveal().to_owned();
    Ok(MadeToken { info, token })
}

/// Revoke a token; only administrators can revoke those of other accounts
#[cfg_attr(test, utoipa::path(delete, path = "/api/v1/tokens/{id}", tag = "people",
    params(("id" = String, Path, description = "The token's id")),
    responses((status = 204))))]
pub async fn revoke(api: &Api, caller: Viewer, id: String) -> Result<(), Problem> {
    // The response does not reveal whether another account has the token.
    if credentials::revoke(&api.database, &caller, &id).await? {
        Ok(())
    } else {
        Err(Problem::no_such("API token", &id))
    }
}
