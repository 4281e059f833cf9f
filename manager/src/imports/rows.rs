//! Imported images in the database.

use std::collections::BTreeSet;

use darner_proto::imports::{ImportList, ImportRow, ImportedImage};

use crate::database::audit;
use crate::database::{DatabaseError, ManagerDatabase};

pub(super) async fn ids(database: &ManagerDatabase) -> Result<BTreeSet<u64>, DatabaseError> {
    let mut connection = database.read().await?;
    let query = sqlx::query_scalar("SELECT id FROM imported_image");
    let ids = query.fetch_all(&mut *connection).await;
    let ids: Vec<i64> = ids.map_err(|error| database.failed(error))?;
    Ok(ids.into_iter().map(i64::cast_unsigned).collect())
}

/// The entries with these ids.
pub(super) async fn read(
    database: &ManagerDatabase,
    ids: &BTreeSet<u64>,
) -> Result<Vec<ImportedImage>, DatabaseError> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let failed = |error| database.failed(error);
    let mut connection = database.read().await?;
    let query = sqlx::query_as("SELECT id, entry FROM imported_image");
    let rows: Vec<(i64, String)> = query.fetch_all(&mut *connection).await.map_err(failed)?;
    let rows = rows.iter().filter(|it| ids.contains(&it.0.cast_unsigned()));
    let parsed = rows.map(|(_, entry)| serde_json::from_str(entry));
    let parsed = parsed.collect::<Result<_, _>>();
    parsed.map_err(|error| failed(sqlx::Error::Decode(error.into())))
}

/// Replaces the entries with the `stored` ids by those of `list`. Each `changed` image gets a line in the audit log.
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
    let work = async {
        for id in stored - &list.ids() {
            let query = sqlx::query("DELETE FROM imported_image WHERE id = $1");
            query.bind(id.cast_signed()).execute(&mut *tx).await?;
        }
        for image in new {
            let entry = serde_json::to_string(image);
            let sql =
                "INSERT INTO imported_image (id, entry) VALUES ($1, $2) ON CONFLICT DO NOTHING";
            sqlx::query(sql)
                .bind(image.id().cast_signed())
                .bind(entry.map_err(|error| sqlx::Error::Encode(error.into()))?)
                .execute(&mut *tx)
                .await?;
        }
        for ImportRow { name, digest, .. } in changed {
            audit::add(&mut tx, actor, action, name, digest).await?;
        }
        Ok(())
    };
    work.await.map_err(|error| database.failed(error))?;
    tx.commit(database).await
}
