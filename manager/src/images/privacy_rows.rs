//! Keeps [the privacy of repositories](super::privacy) in the database, and reads what other
//! managers have found.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use darner_service::shutdown::ProcessShutdown;
use sqlx::Row as _;
use sqlx::any::AnyRow;
use tokio_util::sync::CancellationToken;

use super::ImageCatalogHandle;
use super::privacy::PrivacyTimes;
use crate::database::batch::for_rows;
use crate::database::poll::poll_every;
use crate::database::statement::{number, statement};
use crate::database::{DatabaseError, ManagerDatabase};

const INTERVAL: Duration = Duration::from_secs(1);

const UPSERT: &str = "INSERT INTO repository_privacy AS known (name, private_ms, public_ms) VALUES ?
    ON CONFLICT (name) DO UPDATE SET
    private_ms = CASE WHEN excluded.private_ms > known.private_ms THEN excluded.private_ms ELSE known.private_ms END,
    public_ms = CASE WHEN excluded.public_ms > known.public_ms THEN excluded.public_ms ELSE known.public_ms END";

impl ImageCatalogHandle {
    /// A manager calls this before it serves its first request.
    pub async fn load_privacy(&self, database: &ManagerDatabase) -> Result<(), DatabaseError> {
        let parse = |row: &AnyRow| {
            let time = |column: &str| row.try_get(column).map(i64::unsigned_abs);
            let times = PrivacyTimes {
                private_ms: time("private_ms")?,
                public_ms: time("public_ms")?,
            };
            Ok((row.try_get::<String, _>("name")?, times))
        };
        let all = statement!("SELECT * FROM repository_privacy");
        let rows = database.rows(all, parse).await?;
        let privacy = &mut self.catalog.lock().privacy;
        for (name, times) in rows {
            privacy.add_stored(&name, times);
        }
        Ok(())
    }

    pub async fn save_privacy(&self, database: &ManagerDatabase) -> Result<(), DatabaseError> {
        let unsaved = self.catalog.lock().privacy.unsaved();
        if unsaved.is_empty() {
            return Ok(());
        }
        let (mut changed, mut forgotten) = (Vec::new(), Vec::new());
        for (name, times) in &unsaved {
            let name = name.as_str().into();
            match times {
                Some(it) => changed.push(vec![name, it.private_ms.into(), it.public_ms.into()]),
                None => forgotten.push(vec![name]),
            }
        }
        let mut tx = database.begin().await?;
        let delete = "DELETE FROM repository_privacy WHERE name IN (VALUES ?)";
        for (sql, rows) in [(UPSERT, changed), (delete, forgotten)] {
            let written = for_rows(&mut tx, sql, rows).await;
            written.map_err(|error| database.failed(error))?;
        }
        tx.commit().await?;
        self.catalog.lock().privacy.saved(&unsaved);
        Ok(())
    }

    /// Runs until the process drains, and saves once more when `served_all` says that no report can
    /// follow.
    pub async fn sync_privacy(
        self,
        database: ManagerDatabase,
        served_all: CancellationToken,
        shutdown: ProcessShutdown,
    ) {
        // Times only grow, so their sum shows whether any has changed.
        let sql = "SELECT CAST(COALESCE(SUM(private_ms + public_ms), 0) AS BIGINT) FROM repository_privacy";
        let loaded_sum = AtomicI64::new(0);
        let sync = || async {
            self.save_privacy(&database).await?;
            if database.is_shared() {
                let sum = database.row(statement!(sql), number).await?.unwrap_or(0);
                if sum != loaded_sum.load(Ordering::Relaxed) {
                    self.load_privacy(&database).await?;
                    loaded_sum.store(sum, Ordering::Relaxed);
                }
            }
            Ok::<_, DatabaseError>(())
        };
        let message = "the list of private repositories cannot be stored or read";
        poll_every(&database, INTERVAL, &shutdown, message, sync).await;
        served_all.cancelled().await;
        // After a failure, the nodes' next reports have most of it again.
        let _ = tokio::time::timeout(INTERVAL, self.save_privacy(&database)).await;
    }
}
