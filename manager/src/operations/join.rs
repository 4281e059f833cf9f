//! Join tokens, and revoking the certificates of nodes.

use std::time::Duration;

use axum::http::StatusCode;
use darner_api::members::{JOIN_TOKEN_SECONDS, JoinTokenInfo, MadeJoinToken, NewJoinToken};
use darner_api::page::List;
use darner_proto::id::{HostId, Role};
use serde::Serialize;

use super::Api;
use super::page::Page;
use super::problem::Problem;
use super::roles::Admin;
use crate::authority::state::{AuthorityRefusal, JoinTokenSummary, MAX_USES};
use crate::authority::{Authority, ClusterAuthorityError, RevokeOutcome};

/// Join tokens that have not expired
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/join-tokens", tag = "cluster", params(Page),
    responses((status = 200, body = List<JoinTokenInfo>))))]
pub async fn list(api: &Api, _: Admin, page: Page) -> Result<List<JoinTokenInfo>, Problem> {
    let tokens = authority(api)?.tokens().await?;
    let limit = page.limit()?;
    let after = page.after().to_owned();
    let tokens = tokens.into_iter().filter(|token| token.number > after);
    let found: Vec<_> = tokens.take(limit + 1).map(JoinTokenInfo::from).collect();
    Ok(List::of(found, limit, |token| token.id.clone()))
}

/// Create a join token
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/join-tokens", tag = "cluster", request_body = NewJoinToken,
    responses((status = 201, body = MadeJoinToken))))]
pub async fn create(api: &Api, caller: Admin, new: NewJoinToken) -> Result<MadeJoinToken, Problem> {
    if !(1..=MAX_USES).contains(&new.uses) {
        return Err(Problem::bad_request(format!(
            "uses: is not 1 to {MAX_USES}"
        )));
    }
    let lifetime = Duration::from_secs(new.expires_in_seconds);
    if !JOIN_TOKEN_SECONDS.contains(&new.expires_in_seconds) {
        let (min, max) = JOIN_TOKEN_SECONDS.into_inner();
        let why = format!("expires_in_seconds: is not {min} to {max}");
        return Err(Problem::bad_request(why));
    }
    let role = Role::from(new.role);
    let actor = caller.actor();
    let expires = crate::time::now().unsigned_abs() / 1000 + lifetime.as_secs();
    let created = authority(api)?.create_token_until(role, Some(new.uses), expires, &actor);
    let token = created.await?;
    let created = MadeJoinToken {
        info: JoinTokenInfo {
            id: token.number().to_owned(),
            role: role.to_string(),
            uses: Some(new.uses),
            used: 0,
            expires_ms: expires * 1000,
        },
        token: token.reveal(),
        command: api.join_address.command(&token.reveal()),
        warning: api.join_address.warning().map(str::to_owned),
    };
    Ok(created)
}

/// Revoke a join token; processes that have joined with it stay
#[cfg_attr(test, utoipa::path(delete, path = "/api/v1/join-tokens/{id}", tag = "cluster",
    params(("id" = String, Path, description = "The token's id")),
    responses((status = 204))))]
pub async fn revoke(api: &Api, caller: Admin, id: String) -> Result<(), Problem> {
    if authority(api)?.remove_token(&id, &caller.actor()).await? {
        Ok(())
    } else {
        Err(Problem::no_such("join token", &id))
    }
}

/// A node whose certificates were revoked.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct RevokedNode {
    /// The node's id.
    pub id: String,
    /// Whether a process of this id is known to have joined. Processes with tokens of `[manager]
    /// join_tokens_file` or with certificates from files are not listed: if this is false, check
    /// that the id is right.
    pub known: bool,
}

/// Revoke a node's certificates: within a minute every process refuses them
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/nodes/{id}/revoke", tag = "cluster",
    params(("id" = String, Path, description = "The node's id")),
    responses((status = 200, body = RevokedNode),
        (status = 404, body = darner_api::problem::ProblemDocument, content_type = "application/problem+json", description = "no process of this id has ever joined"))))]
pub async fn revoke_node(api: &Api, caller: Admin, id: String) -> Result<RevokedNode, Problem> {
    let node: HostId = id.parse().map_err(|_| Problem::no_such("node", &id))?;
    let revoked = authority(api)?.revoke(&node, &caller.actor()).await?;
    let known = revoked == RevokeOutcome::Known;
    Ok(RevokedNode { id, known })
}

fn authority(api: &Api) -> Result<&Authority, Problem> {
    api.authority.as_ref().ok_or_else(|| {
        Problem::conflict(
            "this manager uses plain text ([identity] insecure = true): there are no certificates",
        )
    })
}

impl From<JoinTokenSummary> for JoinTokenInfo {
    fn from(token: JoinTokenSummary) -> Self {
        Self {
            id: token.number,
            role: token.role,
            uses: token.uses,
            used: token.used,
            expires_ms: token.expires.saturating_mul(1000),
        }
    }
}

impl From<ClusterAuthorityError> for Problem {
    fn from(error: ClusterAuthorityError) -> Self {
        match error {
            ClusterAuthorityError::Database(error) => error.into(),
            ClusterAuthorityError::Refused(AuthorityRefusal::NeverJoined(_)) => {
                Self::new(StatusCode::NOT_FOUND, error.to_string())
            }
            ClusterAuthorityError::Refused(refusal) => Self::conflict(refusal.to_string()),
            ClusterAuthorityError::Busy => Self::conflict(error.to_string()),
            error => {
                let error = darner_service::telemetry::with_causes(&error).to_string();
                tracing::error!(error, "the CA failed");
                Self::new(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    "the CA failed; see the manager's log",
                )
            }
        }
    }
}
