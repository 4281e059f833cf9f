//! The list of imported images, at the manager or, in a cluster without one, at a mirror.

use std::collections::BTreeSet;
use std::path::Path;

use darner_api::imports::{AdditionQuery, ImportQuery, RecoveryQuery};
use darner_cli_client::output::say;
use darner_proto_reports::imports::{
    COPIES_PATH, ChangedImports, CountedImports, IMPORTS_PATH, ImportRow, ImportSelector,
    ImportedImage, NewImports, NodeImports, RecoveredImports, UnconfirmedImport, some_names,
};
use reqwest::{Method, RequestBuilder};

use super::cells;
use super::client::{ClientError, ManagerApiClient, NO_FILTER};
use super::mirror_client::{MirrorClient, MirrorFlags};
use super::output::OutputFlags;
use super::pull_source::PullSource;
use super::table::ColumnFit::{Keep, Omit, Shorten};
use super::table::{ApiTable, CliTable, column};
use super::with_json::WithJson;

const API_PATH: &str = "/api/v1/imports";
/// The digits that tables show. Fewer could be a slip of the hand, and a removal cannot be undone.
const MIN_DIGITS: usize = 12;

pub(super) const IMPORTS: ApiTable<ImportRow> = CliTable {
    id: |it| it.name.clone(),
    columns: &[
        column("IMPORTED IMAGE", Shorten, |it| it.name.clone()),
        column("STATE", Keep, |it| it.text("/state")),
        column("PLATFORMS", Shorten, |it| it.platforms.join(",")),
        column("COPIES", Keep, |it| match it.copies {
            Some(0) => "lost".to_owned(),
            Some(copies) => copies.to_string(),
            None => "-".to_owned(),
        }),
        column("SIZE", Omit, |it| cells::bytes(it.size_bytes)),
        column("IMPORTED", Omit, |it| cells::ago(it.imported_ms)),
        column("DIGEST", Keep, |it| it.digest.clone()),
    ],
};

const REMOVED: ApiTable<ImportRow> = CliTable {
    id: |it| it.name.clone(),
    columns: &[
        column("REMOVED IMPORT", Shorten, |it| it.name.clone()),
        column("DIGEST", Keep, |it| it.digest.clone()),
    ],
};

const RECOVERED: ApiTable<UnconfirmedImport> = CliTable {
    id: |it| it.image.name.clone(),
    columns: &[
        column("IMPORTED IMAGE", Shorten, |it| it.image.name.clone()),
        column("STATE", Keep, |it| it.text("/image/state")),
        column("KNOWN TO", Shorten, |it| it.witnesses.join(",")),
        column("DIGEST", Keep, |it| it.image.digest.clone()),
    ],
};

pub(super) enum ImportRegister {
    Manager(ManagerApiClient),
    Mirror(MirrorClient),
}

impl ImportRegister {
    /// The manager, unless a mirror says that the cluster has none.
    pub(super) async fn open(
        flags: &MirrorFlags,
        login: Option<&Path>,
    ) -> Result<Self, ClientError> {
        match flags.open(login)? {
            PullSource::Manager(client) => Ok(Self::Manager(client)),
            PullSource::Mirror(mirror) => match Self::of_mirror(&mirror, login).await {
                Err(_) if !flags.names_a_mirror() => Err(ClientError::NoLogin),
                register => register,
            },
        }
    }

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

    pub(super) async fn list(&self) -> Result<Vec<WithJson<ImportRow>>, ClientError> {
        match self {
            Self::Manager(client) => client.list(API_PATH, NO_FILTER).await,
            Self::Mirror(mirror) => {
                let CountedImports { items, .. } = mirror.get(COPIES_PATH).await?;
                Ok(items.into_iter().map(WithJson::of).collect())
            }
        }
    }

    pub(super) async fn add(
        &self,
        images: Vec<ImportedImage>,
        replace: bool,
    ) -> Result<ChangedImports, ClientError> {
        let query = AdditionQuery {
            replace: Some(replace),
        };
        let added = self.change(Method::POST, |it| {
            it.query(&query).json(&NewImports { images })
        });
        Ok(added.await?.value)
    }

    /// Removes the imports that `given` names. Returns whether there were any.
    pub(super) async fn remove(
        &self,
        given: &str,
        output: &OutputFlags,
    ) -> Result<bool, ClientError> {
        let mut rows = Vec::from_iter(self.list().await?.into_iter().map(|it| it.value));
        rows.extend(self.unconfirmed().await.into_iter().flatten());
        let image = with_whole_digest(given, &rows)?;
        // A bare digest that is no import's may still be that of a platform, which is not removed
        // alone.
        if matches!(image.parse(), Err(_) | Ok(ImportSelector::Manifest(_))) {
            return Ok(false);
        }
        let removed = self
            .change(Method::DELETE, |it| it.query(&ImportQuery { image }))
            .await?;
        if removed.items.is_empty() {
            return Ok(false);
        }
        print(output, &REMOVED, &removed);
        Ok(true)
    }

    /// The imports that only nodes know; `None` unless a manager shows them to this user.
    async fn unconfirmed(&self) -> Option<Vec<ImportRow>> {
        let Self::Manager(client) = self else {
            return None;
        };
        let listed = request_recovery(client, true, true).await.ok()?;
        Some(listed.value.items.into_iter().map(|it| it.image).collect())
    }

    async fn change(
        &self,
        method: Method,
        complete: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Result<WithJson<ChangedImports>, ClientError> {
        let changed: WithJson<ChangedImports> = match self {
            Self::Manager(client) => {
                client
                    .json(complete(client.request(method, API_PATH)))
                    .await?
            }
            Self::Mirror(mirror) => {
                let request = complete(mirror.request(method.clone(), IMPORTS_PATH));
                WithJson::parse(&method, API_PATH, mirror.json(request).await?)?
            }
        };
        Ok(changed)
    }
}

/// `NAME@DIGEST` if `given` is, or ends with, the first digits of an import's digest; otherwise
/// `given`.
fn with_whole_digest(given: &str, rows: &[ImportRow]) -> Result<String, ClientError> {
    let (name, digest) = given.rsplit_once('@').unwrap_or(("", given));
    let digits = digest
        .trim_start_matches("sha256:")
        .trim_start_matches("sha512:");
    let has_digits = |row: &&ImportRow| {
        !digits.is_empty()
            && row
                .digest
                .split_once(':')
                .is_some_and(|(_, hex)| hex.starts_with(digits))
    };
    let whole = |row: &ImportRow| {
        let name = if name.is_empty() {
            row.name.split('@').next().unwrap_or_default()
        } else {
            name
        };
        format!("{name}@{}", row.digest)
    };
    let mut matches: BTreeSet<_> = rows.iter().filter(has_digits).map(whole).collect();
    if matches.len() > 1 || !matches.is_empty() && digits.len() < MIN_DIGITS {
        let names = some_names(rows.iter().filter(has_digits).map(|row| &row.name));
        return Err(ClientError::Usage(format!(
            "{given} matches the imported {names}, which may have no other copy. Give the name to remove, or NAME@DIGEST with at least {MIN_DIGITS} digits"
        )));
    }
    Ok(matches.pop_first().unwrap_or_else(|| given.to_owned()))
}

/// `darner images recover`
pub(super) async fn recover(
    client: &ManagerApiClient,
    output: &OutputFlags,
    unverified: bool,
    dry_run: bool,
) -> Result<(), ClientError> {
    let recovered = request_recovery(client, unverified, dry_run).await?;
    output.rows(
        &RECOVERED,
        &recovered,
        &recovered.parts("/items", &recovered.items),
    );
    if recovered.skipped.is_empty() {
        return Ok(());
    }
    let names = some_names(recovered.skipped.iter().map(|it| &it.image.name));
    Err(ClientError::Failed(format!(
        "neither a seed nor two mirrors vouch for {names}. Check the digests with --unverified --dry-run. Then take them back with --unverified, or remove them with darner images rm"
    )))
}

async fn request_recovery(
    client: &ManagerApiClient,
    unverified: bool,
    dry_run: bool,
) -> Result<WithJson<RecoveredImports>, ClientError> {
    let query = RecoveryQuery {
        unverified: Some(unverified),
        dry_run: Some(dry_run),
    };
    let request = client.request(Method::POST, &format!("{API_PATH}/recover"));
    client.json(request.query(&query)).await
}

pub(super) fn print(
    output: &OutputFlags,
    table: &ApiTable<ImportRow>,
    changed: &WithJson<ChangedImports>,
) {
    output.rows(table, changed, &changed.parts("/items", &changed.items));
    if let count @ 1.. = changed.nodes_behind {
        say(format_args!(
            "note: not all nodes have confirmed this yet ({count} behind); they get it when they can"
        ));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn digits_remove_an_import_only_if_they_are_many_and_mean_one_name() {
        let digest = |digit: &str| format!("sha256:{}", digit.repeat(64));
        let row = |name, digit| json!({"name": name, "digest": digest(digit), "size_bytes": 1, "imported_ms": 1});
        let rows: Vec<ImportRow> = serde_json::from_value(json!([
            row("r/one:1", "a"),
            row("r/two:1", "a"),
            row("r/one:2", "b")
        ]))
        .unwrap();
        for (given, expected) in [
            ("bb", None),
            ("r/one@sha256:bb", None),
            (&digest("a"), None),
            ("bbbbbbbbbbbb", Some(format!("r/one:2@{}", digest("b")))),
            ("r/two@aaaaaaaaaaaa", Some(format!("r/two@{}", digest("a")))),
            ("r/one:1", Some("r/one:1".to_owned())),
            ("sha", Some("sha".to_owned())),
        ] {
            assert_eq!(with_whole_digest(given, &rows).ok(), expected, "{given}");
        }
    }
}
