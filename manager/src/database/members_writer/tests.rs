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
    let place = TestDatabase::file();
    let database = place.open().await;
    let (remembered, known) = StoredMembers::read(&database).await.unwrap();
    let members = Members::new(known, false, Timing::default(), ManagerMetrics::default());
    let health = ProcessHealth::default();
    let mut keeper = MembersWriter::new(database.clone(), remembered, health.part("database"));
    assert!(keeper.write(&members).await);

    let DatabaseLocation::File(path) = &place.location else {
        panic!("not a file");
    };
    let options = SqliteConnectOptions::new().filename(path);
    let mut other = options.connect().await.unwrap();
    let locked = other.begin_with("BEGIN IMMEDIATE").await.unwrap();
    let others = async {
        database.begin().await.unwrap_err();
        reaches(|| !health.degraded().is_empty()).await;
        locked.rollback().await.unwrap();
        reaches(|| health.degraded().is_empty()).await;
    };
    tokio::select! {
        () = keeper.follow(&members) => {}
        () = others => {}
    }
}

async fn reaches(what: impl Fn() -> bool) {
    let reached = timeout(LAST_SEEN_STEP / 2, async {
        while !what() {
            sleep(Duration::from_millis(10)).await;
        }
    });
    reached.await.unwrap();
}
