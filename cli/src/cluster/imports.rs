//! The list of imported images, at the manager or, in a cluster without one, at a mirror.

use std::collections::BTreeSet;
use std::path::Path;

use darner_proto::imports::{
    ChangedImports, IMPORTS_PATH, ImportRow, ImportedImage, NewImports, NodeImports,
};
use darner_proto::oci::ImageName;
use reqwest::{Method, RequestBuilder};
use serde_json::json;

use super::cells;
use super::client::{ClientError, ManagerApiClient, NO_FILTER, typed};
use super::mirror_client::MirrorClient;
use super::output::OutputFlags;
use super::table::ColumnFit::{Omit, Shorten};
use super::table::{CliTable, column, formatted};
use crate::run::say;

const API_PATH: &str = "/api/v1/imports";

pub(super) const IMPORTS: CliTable = CliTable {
    id: "name",
    columns: &[
        column("IMPORTED IMAGE", "/name").or(Shorten),
        formatted("SIZE", "/size_bytes", cells::bytes),
        formatted("IMPORTED", "/imported_ms", cells::ago).or(Omit),
        column("DIGEST", "/digest"),
    ],
};

const REMOVED: CliTable = CliTable {
    id: "name",
    columns: &[
        column("REMOVED IMPORT", "/name").or(Shorten),
        column("DIGEST", "/digest"),
    ],
};

pub(super) enum ImportRegister {
    Manager(ManagerApiClient),
    Mirror(MirrorClient),
}

impl ImportRegister {
    /// The one from which this mirror takes its list.
    pub(super) async fn of_mirror(
        mirror: &MirrorClient,
        login: Option<&Path>,
    ) -> Result<Self, ClientError> {
        let NodeImports { has_manager, .. } = mirror.get(IMPORTS_PATH).await?;
        if has_manager {
            return ManagerApiClient::logged_in(login).map(Self::Manager);
        }
        Ok(Self::Mirror(mirror.clone()))
    }

    pub(super) async fn list(&self) -> Result<Vec<ImportRow>, ClientError> {
        match self {
            Self::Manager(client) => match client.list(API_PATH, NO_FILTER).await {
                // A manager of an earlier version.
                Err(error) if error.is_not_found() => Ok(Vec::new()),
                items => typed(json!(items?)),
            },
            Self::Mirror(mirror) => Ok(mirror.get::<NodeImports>(IMPORTS_PATH).await?.items),
        }
    }

    pub(super) async fn add(
        &self,
        images: Vec<ImportedImage>,
    ) -> Result<ChangedImports, ClientError> {
        self.change(Method::POST, |it| it.json(&NewImports { images }))
            .await
    }

    /// Removes the imports that `given` names, or whose digest begins with it. Returns whether there were any.
    pub(super) async fn remove(
        &self,
        given: &str,
        output: &OutputFlags,
    ) -> Result<bool, ClientError> {
        let (rows, name) = (self.list().await?, given.parse::<ImageName>().ok());
        let by_name = name
            .map(|it| it.to_string())
            .filter(|name| rows.iter().any(|row| row.name == *name));
        let digits = given
            .rsplit('@')
            .next()
            .unwrap_or(given)
            .trim_start_matches("sha256:");
        let has_digits = |digest: &&String| {
            !digits.is_empty() && digest.split(':').any(|hex| hex.starts_with(digits))
        };
        let digests: BTreeSet<_> = rows
            .iter()
            .map(|row| &row.digest)
            .filter(has_digits)
            .collect();
        let image = match (by_name, Vec::from_iter(digests).as_slice()) {
            (Some(name), _) => name,
            (None, [digest]) => (*digest).clone(),
            (None, []) => return Ok(false),
            (None, several) => {
                let count = several.len();
                return Err(ClientError::Usage(format!(
                    "{given} matches {count} imported images; give more digits"
                )));
            }
        };
        let removed = self
            .change(Method::DELETE, |it| it.query(&json!({ "image": image })))
            .await?;
        print(output, &REMOVED, &removed);
        Ok(true)
    }

    async fn change(
        &self,
        method: Method,
        complete: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Result<ChangedImports, ClientError> {
        match self {
            Self::Manager(client) => typed(
                client
                    .json(complete(client.request(method, API_PATH)))
                    .await?,
            ),
            Self::Mirror(mirror) => {
                mirror
                    .json(complete(mirror.request(method, IMPORTS_PATH)))
                    .await
            }
        }
    }
}

pub(super) fn print(output: &OutputFlags, table: &CliTable, changed: &ChangedImports) {
    let whole = json!(changed);
    output.rows(table, &whole, cells::elements(&whole["items"]));
    if changed.nodes_behind > 0 {
        let count = changed.nodes_behind;
        say(format_args!(
            "note: not all nodes have confirmed this yet ({count} behind); they get it when they can"
        ));
    }
}
