//! The API's document of a cluster, of which each command changes a part.

use clap_complete::ArgValueCompleter;
use darner_api::ApiJson;
use darner_api::clusters::{ChangedCluster, StoredCluster};
use reqwest::{Method, StatusCode};

use super::client::ClientError;
use super::collection::{ApiCollection, ApiSession};
use super::table::ColumnFit::{Keep, Shorten};
use super::table::{CliTable, column};
use super::{cells, live_names};

pub(super) const CLUSTERS: ApiCollection<StoredCluster> = ApiCollection {
    path: "/api/v1/clusters",
    table: CliTable {
        id: |it| it.name().text(),
        columns: &[
            column("NAME", Keep, |it| it.name().text()),
            column("POSITION", Keep, |it| it.position().text()),
            column("NETWORKS", Shorten, |it| {
                cells::with_spaces(&it.members().networks())
            }),
            column("HOSTS", Shorten, |it| {
                cells::with_spaces(&it.members().hosts())
            }),
            column("LABELS", Shorten, |it| {
                cells::labels(&it.members().labels())
            }),
        ],
    },
};

/// Changes the writable parts of a cluster.
pub(super) async fn edit(
    api: &ApiSession,
    name: &str,
    change: impl FnOnce(&mut ApiJson<ChangedCluster>),
) -> Result<ApiJson<StoredCluster>, ClientError> {
    let body = |stored: ApiJson<StoredCluster>| {
        let mut cluster = ApiJson::<ChangedCluster>::default();
        cluster.set(|it| it.position(), stored.position());
        cluster.set(|it| it.members(), stored.members());
        cluster.set(|it| it.rules(), stored.rules());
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
    live_names::ids(&CLUSTERS, |it| it.members().networks().at(0).text())
}
