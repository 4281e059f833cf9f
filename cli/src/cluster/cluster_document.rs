//! The API's document of a cluster, of which each command changes a part.

use std::path::Path;

use clap_complete::ArgValueCompleter;
use darner_api::clusters::StoredCluster;
use reqwest::{Method, StatusCode};
use serde_json::Value;

use super::client::ClientError;
use super::collection::{ApiCollection, ApiSession};
use super::name_list::read_text;
use super::table::ColumnFit::{Keep, Shorten};
use super::table::{CliTable, column};
use super::with_json::{WithJson, set_field};
use super::{cells, live_names};
use crate::run::say;

pub(super) const CLUSTERS: ApiCollection<StoredCluster> = ApiCollection {
    path: "/api/v1/clusters",
    table: CliTable {
        id: |it| it.name.clone(),
        columns: &[
            column("NAME", Keep, |it| it.name.clone()),
            column("POSITION", Keep, |it| it.settings.position.to_string()),
            column("NETWORKS", Shorten, |it| {
                it.settings.members.networks.join(" ")
            }),
            column("HOSTS", Shorten, |it| it.settings.members.hosts.join(" ")),
            column("LABELS", Shorten, |it| {
                cells::labels(&it.settings.members.labels)
            }),
        ],
    },
};

/// Changes the writable parts of a cluster. `change` edits JSON, so that the fields of a later manager survive.
pub(super) async fn edit(
    api: &ApiSession,
    name: &str,
    change: impl FnOnce(&WithJson<StoredCluster>, &mut Value),
) -> Result<WithJson<StoredCluster>, ClientError> {
    let body = |stored: WithJson<StoredCluster>| {
        let mut cluster: Value = ["position", "members", "rules"]
            .into_iter()
            .filter_map(|key| Some((key, stored.json.get(key)?.clone())))
            .collect();
        change(&stored, &mut cluster);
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

/// Creates or replaces each cluster of a file, and stops at the first that the manager refuses.
pub(super) async fn apply(api: &ApiSession, file: &Path) -> Result<(), ClientError> {
    let text = read_text(file).map_err(|error| error.to_string());
    let clusters = text.and_then(|text| parse(&text));
    let clusters =
        clusters.map_err(|why| ClientError::Usage(format!("{}: {why}", file.display())))?;
    let mut applied = Vec::new();
    for mut cluster in clusters {
        let name = cluster["name"].as_str().unwrap_or_default().to_owned();
        // Managers of earlier versions refuse `by`, and the name in a change.
        set_field(&mut cluster, "/by", Value::Null);
        let mut change = cluster.clone();
        set_field(&mut change, "/name", Value::Null);
        let stored = match api.update(&CLUSTERS, &name, Method::PUT, |_| change).await {
            Err(error) if error.is_not_found() => api.create(&CLUSTERS, &cluster).await,
            replaced => replaced,
        };
        applied.push(stored.inspect_err(|_| say(format_args!("stopped at the cluster {name:?}")))?);
    }
    api.output.list(&CLUSTERS.table, applied);
    Ok(())
}

/// The manager checks all fields but the name, since it may know more of them.
fn parse(text: &str) -> Result<Vec<Value>, String> {
    let clusters = documents(text)?
        .into_iter()
        .flat_map(|document| match document {
            Value::Array(clusters) => clusters,
            cluster => vec![cluster],
        });
    let clusters: Vec<Value> = clusters.collect();
    if clusters.iter().all(|it| it["name"].is_string()) {
        Ok(clusters)
    } else {
        Err(
            "has a cluster without a name, or whose name is not a string; darner cluster show default -o json prints an example"
                .to_owned(),
        )
    }
}

/// JSON is tried first, since YAML refuses some of it, such as a repeated key.
fn documents(text: &str) -> Result<Vec<Value>, String> {
    if let Ok(document) = serde_json::from_str(text) {
        return Ok(vec![document]);
    }
    // A snippet could show a password, and a label such as `country: no` is text.
    let options = serde_saphyr::options! { with_snippet: false, strict_booleans: true };
    match serde_saphyr::from_str_multiple_with_options::<Value, Vec<_>>(text, options) {
        Ok(documents) if documents.is_empty() => Err("is empty".to_owned()),
        read => read.map_err(|error| format!("is not JSON or YAML: {error}")),
    }
}

pub(super) fn cluster_names() -> ArgValueCompleter {
    live_names::ids(&CLUSTERS, |it| {
        cells::optional(&it.settings.members.networks.first())
    })
}
