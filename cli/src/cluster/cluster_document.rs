//! The API's document of a cluster, of which each command changes a part.

use clap_complete::ArgValueCompleter;
use reqwest::{Method, StatusCode};
use serde_json::Value;

use super::client::ClientError;
use super::collection::{ApiCollection, ApiSession};
use super::table::ColumnFit::Shorten;
use super::table::{CliTable, column, formatted};
use super::{cells, live_names};

pub(super) const CLUSTERS: ApiCollection = ApiCollection {
    path: "/api/v1/clusters",
    table: CliTable {
        id: "name",
        columns: &[
            column("NAME", "/name"),
            column("POSITION", "/position"),
            formatted("NETWORKS", "/members/networks", cells::with_spaces).or(Shorten),
            formatted("HOSTS", "/members/hosts", cells::with_spaces).or(Shorten),
            formatted("LABELS", "/members/labels", cells::labels).or(Shorten),
        ],
    },
};

/// Changes the writable parts of a cluster.
pub(super) async fn edit(
    api: &ApiSession,
    name: &str,
    change: impl FnOnce(&mut Value),
) -> Result<Value, ClientError> {
    let body = |mut stored: Value| {
        let parts = ["position", "members", "rules"].into_iter();
        let mut cluster = parts.map(|part| (part, stored[part].take())).collect();
        change(&mut cluster);
        cluster
    };
    match api.update(&CLUSTERS, name, Method::PUT, body).await {
        Err(error) if error.is_not_found() => Err(ClientError::Refused {
            status: StatusCode::NOT_FOUND,
            detail: format!("there is no cluster {name}; create it with darner cluster set"),
        }),
        edited => edited,
    }
}

pub(super) fn cluster_names() -> ArgValueCompleter {
    live_names::ids(&CLUSTERS, "/members/networks/0")
}
