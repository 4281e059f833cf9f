//! Clusters: groups of hosts with schedulers, seeds and rules of their own.

use axum::http::StatusCode;
use darner_api::clusters::{ChangedCluster, ClusterSettings, NewCluster, StoredCluster};
use darner_api::name::Name;
use darner_api::page::List;

use super::Api;
use super::named::{ResourceChange, name_in_path};
use super::page::Page;
use super::problem::Problem;
use super::roles::{Admin, Viewer};
use crate::clusters::ClusterError;
use crate::clusters::passwords::RegistryPasswords;

/// How often an edit is tried while other changes overtake it.
const MAX_EDITS: usize = 5;

/// Clusters; hosts that match no other belong to `default`, which always exists
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/clusters", tag = "cluster", params(Page),
    responses((status = 200, body = List<StoredCluster>))))]
pub async fn list(api: &Api, caller: Viewer, page: Page) -> Result<List<StoredCluster>, Problem> {
    let found = api
        .clusters
        .list(page.after(), page.rows_to_read()?)
        .await?;
    let list = List::of(api.shown_to(&caller, found), page.limit()?, |cluster| {
        cluster.name.clone()
    });
    Ok(list)
}

/// Create a cluster: from now on its hosts use only its own schedulers and seeds
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/clusters", tag = "cluster", request_body = NewCluster,
    responses((status = 201, body = StoredCluster))))]
pub async fn create(api: &Api, caller: Admin, new: NewCluster) -> Result<StoredCluster, Problem> {
    let NewCluster {
        name,
        by: _,
        position,
        members,
        rules,
        passwords,
    } = new;
    let settings = ClusterSettings {
        position,
        members,
        rules,
    };
    let change = ResourceChange::new(&caller, name)?;
    let outcome = api
        .clusters
        .create(change.for_database(), &settings, passwords.into());
    change.check("cluster", outcome.await?)?;
    get_or_404(api, &change.name).await
}

/// A cluster
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/clusters/{name}", tag = "cluster",
    params(("name" = String, Path, description = "The cluster's name")),
    responses((status = 200, body = StoredCluster))))]
pub async fn show(api: &Api, caller: Viewer, name: String) -> Result<StoredCluster, Problem> {
    let found = get_or_404(api, &name_in_path(&name)?).await?;
    Ok(api.shown_to(&caller, found))
}

/// Change a cluster
#[cfg_attr(test, utoipa::path(put, path = "/api/v1/clusters/{name}", tag = "cluster", request_body = ChangedCluster,
    params(("name" = String, Path, description = "The cluster's name"),
        ("If-Match" = String, Header, description = "The cluster's ETag, or * for any")),
    responses((status = 200, body = StoredCluster))))]
pub async fn replace(
    api: &Api,
    _: Admin,
    change: ResourceChange,
    changed_to: ChangedCluster,
) -> Result<StoredCluster, Problem> {
    let ChangedCluster {
        name,
        by: _,
        position,
        members,
        rules,
        passwords,
    } = changed_to;
    if let Some(name) = name.filter(|name| name != change.name.as_str()) {
        let why = format!(
            "name: is {name:?}, but the path names {}; a cluster cannot be renamed",
            change.name
        );
        return Err(Problem::bad_request(why));
    }
    let settings = ClusterSettings {
        position,
        members,
        rules,
    };
    put(api, &change, &settings, passwords.into()).await?;
    get_or_404(api, &change.name).await
}

/// Remove a cluster; its hosts join the next one that they match. `default` stays, without settings
#[cfg_attr(test, utoipa::path(delete, path = "/api/v1/clusters/{name}", tag = "cluster",
    params(("name" = String, Path, description = "The cluster's name"),
        ("If-Match" = Option<String>, Header, description = "The cluster's ETag")),
    responses((status = 204))))]
pub async fn remove(api: &Api, _: Admin, change: ResourceChange) -> Result<(), Problem> {
    let outcome = api.clusters.remove(change.for_database()).await?;
    change.check("cluster", outcome)
}

async fn put(
    api: &Api,
    change: &ResourceChange,
    settings: &ClusterSettings,
    passwords: RegistryPasswords,
) -> Result<(), Problem> {
    let outcome = api
        .clusters
        .change(change.for_database(), settings, passwords);
    change.check("cluster", outcome.await?)
}

async fn get_or_404(api: &Api, name: &Name) -> Result<StoredCluster, Problem> {
    let found = api.clusters.get(name).await?;
    found.ok_or_else(|| Problem::no_such("cluster", name.as_str()))
}

/// Changes a part of a cluster's present settings. If another change comes in between, `edit` is applied to its result.
pub async fn edit(
    api: &Api,
    _: Admin,
    mut change: ResourceChange,
    edit: impl Fn(&mut ClusterSettings) -> Result<RegistryPasswords, Problem>,
) -> Result<(), Problem> {
    let mut tries = 1;
    loop {
        let mut stored = get_or_404(api, &change.name).await?;
        let passwords = edit(&mut stored.settings)?;
        change.expected = Some(stored.version);
        match put(api, &change, &stored.settings, passwords).await {
            Err(it) if it.status() == StatusCode::PRECONDITION_FAILED && tries < MAX_EDITS => {
                tries += 1;
            }
            result => return result,
        }
    }
}

impl From<ClusterError> for Problem {
    fn from(error: ClusterError) -> Self {
        match error {
            ClusterError::Database(error) => error.into(),
            ClusterError::Invalid(_) | ClusterError::NoSeal => Self::bad_request(error.to_string()),
            ClusterError::Seal(_) | ClusterError::Sealed { .. } => {
                Self::new(StatusCode::CONFLICT, error.to_string())
            }
        }
    }
}
