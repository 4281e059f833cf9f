//! Imported images in the database.

use std::collections::BTreeSet;

use darner_proto_reports::imports::{ImportList, ImportRow, ImportedImage};

use crate::database::statement::{JsonText, json_column, number, statement};
use crate::database::{DatabaseError, ManagerDatabase, audit};

pub(super) async fn ids(database: &ManagerDatabase) -> Result<BTreeSet<u64>, DatabaseError> {
    let ids = database.rows(statement!("SELECT id FROM imported_image"), number);
    Ok(ids.await?.into_iter().map(i64::cast_unsigned).collect())
}

/// The entries with these ids.
pub(super) async fn read(
    database: &ManagerDatabase,
    ids: &BTreeSet<u64>,
) -> Result<Vec<ImportedImage>, DatabaseError> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let entries = database.rows(statement!("SELECT id, entry FROM imported_image"), |row| {
        let is_wanted = ids.contains(&number(row)?.cast_unsigned());
        is_wanted
            .then(|| json_column(row, "entry", "imported image"))
            .transpose()
    });
    Ok(entries.await?.into_iter().flatten().collect())
}

/// Replaces the entries with the `stored` ids by those of `list`. Each `changed` image gets a line
/// in the audit log.
pub(super) async fn write(
    database: &ManagerDatabase,
    list: &ImportList,
    stored: &BTreeSet<u64>,
    changed: &[ImportRow],
    actor: &str,
    action: &str,
) -> Result<(), DatabaseError> {
    let new = Vec::from_iter(list.others_than(stored));
    let mut tx = database.begin().await?;
    for id in stored - &list.ids() {
        let sql = "DELETE FROM imported_image WHERE id = $1";
        tx.run(statement!(sql, id.cast_signed())).await?;
    }
    for image in new {
        let sql = "INSERT INTO imported_image (id, entry) VALUES ($1, $2) ON CONFLICT DO NOTHING";
        tx.run(statement!(sql, image.id().cast_signed(), JsonText(image)))
            .await?;
    }
    for ImportRow { name, digest, .. } in changed {
        audit::add(&mut tx, actor, action, name, digest).await?;
    }
    tx.commit().await
}
