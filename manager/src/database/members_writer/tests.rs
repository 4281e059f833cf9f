use darner_service::health::ProcessHealth;
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{ConnectOptions as _, Connection as _};

use super::super::testing::TestDatabase;
use super::super::{DatabaseLocation, LAST_SEEN_STEP};
use super::*;
use crate::membership::Timing;
use crate::metrics::ManagerMetrics;

/// Members change rarely, so other statements notice a failing database first.
#[tokio::test]
async fn a_failure_in_another_task_degrades_health_at_once() {
    let test_db = TestDatabase::file();
    let database = test_db.open().await;
    let (stored_members, known) = StoredMembers::read(&database).await.unwrap();
    let members = Members::new(known, false, Timing::default(), ManagerMetrics::default());
    let health = ProcessHealth::default();
    let mut writer = MembersWriter::new(database.clone(), stored_members, health.part("database"));
    assert!(writer.write(&members).await);

    let DatabaseLocation::File(path) = &test_db.location else {
        panic!("not a file");
    };
    let options = SqliteConnectOptions::new().filename(path);
    let mut other = options.connect().await.unwrap();
    let locked = other.begin_with("BEGIN IMMEDIATE").await.unwrap();
    let others = async {
        database.begin().await.unwrap_err();
        wait_until(|| !health.degraded().is_empty()).await;
        locked.rollback().await.unwrap();
        wait_until(|| health.degraded().is_empty()).await;
    };
    tokio::select! {
        () = writer.follow(&members) => {}
        () = others => {}
    }
}

async fn wait_until(condition: impl Fn() -> bool) {
    let reached = timeout(LAST_SEEN_STEP / 2, async {
        while !condition() {
            sleep(Duration::from_millis(10)).await;
        }
    });
    reached.await.unwrap();
}
