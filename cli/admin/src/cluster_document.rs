//! The API's document of a cluster, of which each command changes a part.

use std::path::Path;

use clap_complete::ArgValueCompleter;
use darner_api::clusters::StoredCluster;
use darner_cli_client::name_list::read_text;
use darner_cli_client::output::say;
use reqwest::{Method, StatusCode};
use serde_json::Value;
use serde_saphyr::granit_parser::{Event, Parser, StructureStyle};

use super::client::ClientError;
use super::collection::{ApiCollection, ApiSession};
use super::table::ColumnFit::{Keep, Shorten};
use super::table::{CliTable, column};
use super::with_json::WithJson;
use super::{cells, live_names};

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

/// Changes the writable parts of a cluster. `change` edits JSON, so that the fields of a later
/// manager survive.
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
    for cluster in clusters {
        let name = cluster["name"].as_str().unwrap_or_default().to_owned();
        let change = cluster.clone();
        let stored = match api.update(&CLUSTERS, &name, Method::PUT, |_| change).await {
            Err(error) if error.is_not_found() => api.create(&CLUSTERS, &cluster).await,
            replaced => replaced,
        };
        applied.push(stored.inspect_err(|_| say(format_args!("stopped at the cluster {name:?}")))?);
    }
    api.output.list(&CLUSTERS.table, applied);
    Ok(())
}

/// The manager checks the other fields, since it may know more of them. A wrong password is named
/// here, so that no error quotes it.
fn parse(text: &str) -> Result<Vec<Value>, String> {
    let clusters = documents(text)?
        .into_iter()
        .flat_map(|document| match document {
            Value::Array(clusters) => clusters,
            cluster => vec![cluster],
        });
    let clusters: Vec<Value> = clusters.collect();
    let is_map_of_strings = |it: &Value| {
        it.as_object()
            .is_some_and(|it| it.values().all(Value::is_string))
    };
    let mut passwords = clusters.iter().filter_map(|it| it.get("passwords"));
    if !passwords.all(is_map_of_strings) {
        Err("has `passwords` that are not a map from registries to strings; put each password in quotes, as in registry.example: \"…\", or write {} for none".to_owned())
    } else if clusters.iter().all(|it| it["name"].is_string()) {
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
    check_syntax(text)?;
    // A label such as `country: no` is text.
    let options = serde_saphyr::options! { with_snippet: false, strict_booleans: true };
    match serde_saphyr::from_str_multiple_with_options::<Value, Vec<_>>(text, options) {
        Ok(documents) if documents.is_empty() => Err("is empty".to_owned()),
        Ok(documents) => Ok(documents),
        // The library's message may quote a password.
        Err(error) => {
            let why = match error {
                serde_saphyr::Error::DuplicateMappingKey { .. } => "a key is repeated",
                _ => "a value cannot be read; put it in quotes",
            };
            let place = error
                .location()
                .map(|at| format!(" in line {}, column {}", at.line(), at.column()));
            Err(format!(
                "is not JSON or YAML{}: {why}",
                place.unwrap_or_default()
            ))
        }
    }
}

/// A JSON template with an unset variable gives `{"upload": }`. YAML takes that for null, which
/// would lift the limit.
fn check_syntax(text: &str) -> Result<(), String> {
    let mut open = Vec::new();
    for event in Parser::new_from_str(text) {
        let (at, why) = match event {
            Ok((Event::MappingStart { style, .. } | Event::SequenceStart { style, .. }, _)) => {
                open.push(style);
                continue;
            }
            Ok((Event::MappingEnd { .. } | Event::SequenceEnd { .. }, _)) => {
                open.pop();
                continue;
            }
            Ok((Event::Scalar { style, .. }, span))
                if style.is_omitted() && open.last() == Some(&StructureStyle::Flow) =>
            {
                (
                    span.start,
                    "a value is missing; write it, or null for none".to_owned(),
                )
            }
            Ok(_) => continue,
            Err(error) => (*error.marker(), error.info()),
        };
        let (line, column) = (at.line(), at.col() + 1);
        return Err(format!(
            "is not JSON or YAML in line {line}, column {column}: {why}"
        ));
    }
    Ok(())
}

pub(super) fn cluster_names() -> ArgValueCompleter {
    live_names::ids(&CLUSTERS, |it| {
        cells::optional(&it.settings.members.networks.first())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_may_be_omitted_only_outside_of_braces() {
        for broken in [
            r#"{"name": "a", "rules": {"limits": {"upload": }}}"#,
            r#"{"name": "é", "rules": {"limits": {"upload":, "download": 1}}}"#,
            "[{\"name\": \"a\", \"rules\": {\"limits\": {\"upload\":\n}}}]",
            "name: a\n---\nname: b\nrules:\n  limits: {upload}",
            "name: a\nrules:\n  limits: {upload: # none\n    }",
            "name: a\nrules:\n  upstreams: [name: ]",
        ] {
            let error = parse(broken).unwrap_err();
            assert!(error.contains("a value is missing"), "{broken}: {error}");
        }
        for limits in [
            "{upload: null}",
            "{upload: ~}",
            "{upload: ~,}",
            "\n    upload:",
        ] {
            let clusters = parse(&format!("name: é\nrules:\n  limits: {limits}")).unwrap();
            assert_eq!(
                clusters[0]["rules"]["limits"],
                serde_json::json!({"upload": null})
            );
        }
    }

    #[test]
    fn no_error_quotes_a_password() {
        for passwords in [
            " 8374x",
            " [8374x]",
            " {r.test:8374x}",
            "\n  r.test: 8374",
            "\n  r.test: 8374e999",
            "\n  r.test: *8374x",
            "\n  r.test: &8374x",
            "\n  r.test: !!int 8374x",
            "\n  r.test: \"8374x",
            "\n  r.test: 8374x: y",
        ] {
            // A password that YAML reads as a string is accepted.
            if let Err(error) = parse(&format!("name: a\npasswords:{passwords}\n")) {
                assert!(!error.contains("8374"), "{error}");
            } else {
                assert!(passwords.contains("e999"), "{passwords}");
            }
        }
    }
}
