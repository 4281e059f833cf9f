use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use darner_proto::id::{Host, Role, SigningKey};
use darner_service::health::ProcessHealth;
use darner_service::shutdown::ProcessShutdown;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};
use sqlx::{ConnectOptions as _, Connection as _};
use tokio_util::sync::CancellationToken;

use super::backup::backup;
use super::members::{MemberChanges, StoredMembers};
use super::members_writer::MembersWriter;
use super::poll::poll_every;
use super::testing::{ProxiedDatabase, TestDatabase, wait_for_blocked_statement};
use super::*;
use crate::members::Members;
use crate::membership::{MemberKey, MemberRecord, MembershipSnapshot, RemoteMembers, Timing};
use crate::metrics::ManagerMetrics;
use crate::users::now;

fn record(id: &str, role: Role, last_seen: u64) -> (MemberKey, MemberRecord) {
    let host = Host {
        id: id.parse().unwrap(),
        address: format!("{id}.example:7421"),
        role,
        labels: [("zone".to_owned(), "ä \" '); DROP TABLE host".to_owned())].into(),
        signing_key: (role != Role::Scheduler).then_some(SigningKey([7; 32])),
        upload_slots: 16,
    };
    let key = MemberKey::of(&host);
    let host = std::sync::Arc::new(host);
    (key, MemberRecord { host, last_seen })
}

fn snapshot(version: u64, hosts: &[(MemberKey, MemberRecord)]) -> MembershipSnapshot {
    MembershipSnapshot {
        version,
        hosts: hosts.iter().cloned().collect(),
    }
}

fn path(place: &TestDatabase) -> &Path {
    match &place.location {
        DatabaseLocation::File(path) => path,
        DatabaseLocation::Postgres(_) => panic!("not a file"),
    }
}

async fn open(path: &Path) -> Result<ManagerDatabase, DatabaseError> {
    ManagerDatabase::open(DatabaseLocation::File(path.to_owned()), Counter::default()).await
}

async fn stored(database: &ManagerDatabase) -> MembershipSnapshot {
    StoredMembers::read(database).await.unwrap().1
}

async fn write(database: &ManagerDatabase, wanted: &MembershipSnapshot) {
    let (mut remembered, _) = StoredMembers::read(database).await.unwrap();
    remembered.write(database, wanted).await.unwrap();
}

async fn execute(path: &Path, sql: &'static str) {
    let options = SqliteConnectOptions::new().filename(path);
    let mut connection = options.connect().await.unwrap();
    sqlx::raw_sql(sql).execute(&mut connection).await.unwrap();
    connection.close().await.unwrap();
}

#[tokio::test]
async fn written_members_are_read_back() {
    for place in TestDatabase::each() {
        let database = place.open().await;
        let (mut remembered, empty) = StoredMembers::read(&database).await.unwrap();
        assert_eq!(empty, MembershipSnapshot::default());
        let hosts = [
            record("node", Role::Mirror, 5),
            record("node", Role::Seed, 6),
            record("s", Role::Scheduler, 7),
        ];
        let first = snapshot(1_800_000_000_000, &hosts);
        remembered.write(&database, &first).await.unwrap();
        // Not closed, as after a crash.
        let database = place.open().await;
        assert_eq!(stored(&database).await, first);

        let moved = record("node", Role::Mirror, 60_005);
        let second = snapshot(1_800_000_000_001, &[moved, hosts[2].clone()]);
        remembered.write(&database, &second).await.unwrap();
        database.close().await;
        let database = place.open().await;
        assert_eq!(stored(&database).await, second);
    }
}

#[tokio::test]
async fn an_uncommitted_transaction_is_rolled_back() {
    for place in TestDatabase::each() {
        let database = place.open().await;
        let sql = "UPDATE configuration SET version = 7";
        let mut step = database.begin().await.unwrap();
        sqlx::query(sql).execute(&mut *step).await.unwrap();
        drop(step);
        assert_eq!(stored(&database).await.version, 0);
        let mut step = database.begin().await.unwrap();
        sqlx::query(sql).execute(&mut *step).await.unwrap();
        step.commit(&database).await.unwrap();
        assert_eq!(stored(&database).await.version, 7);
    }
}

#[tokio::test]
async fn concurrent_opens_of_a_new_database_all_find_the_full_schema() {
    for place in TestDatabase::each() {
        let opened = futures_util::future::join_all((0..8).map(|_| place.open())).await;
        for database in opened {
            assert_eq!(stored(&database).await.version, 0);
        }
    }
}

#[tokio::test]
async fn several_managers_see_each_others_hosts() {
    let place = TestDatabase::postgres();
    let (one, other) = (place.open().await, place.open().await);
    let (mut at_one, _) = StoredMembers::read(&one).await.unwrap();
    let (mut at_other, _) = StoredMembers::read(&other).await.unwrap();
    let (a, b) = (record("a", Role::Seed, 5), record("b", Role::Seed, 6));
    let heard = |hosts: &RemoteMembers| hosts.hosts.keys().cloned().collect::<Vec<_>>();

    let hears = at_one
        .write(&one, &snapshot(100, std::slice::from_ref(&a)))
        .await;
    assert_eq!(heard(&hears.unwrap().unwrap()), []);
    let hears = at_other
        .write(&other, &snapshot(90, std::slice::from_ref(&b)))
        .await;
    let hears = hears.unwrap().unwrap();
    assert_eq!((heard(&hears), hears.version), (vec![a.0.clone()], 100));

    // The host moves to another manager, which owns it from then on.
    let moved = record("a", Role::Seed, 9);
    let at = snapshot(101, &[b.clone(), moved.clone()]);
    at_other.write(&other, &at).await.unwrap();
    let hears = at_one
        .write(&one, &snapshot(100, std::slice::from_ref(&a)))
        .await;
    assert_eq!(
        heard(&hears.unwrap().unwrap()),
        [moved.0.clone(), b.0.clone()]
    );
    at_one.write(&one, &snapshot(100, &[])).await.unwrap();
    let all = stored(&one).await;
    assert_eq!(all.hosts.keys().collect::<Vec<_>>(), [&moved.0, &b.0]);
    assert_eq!(all.version, 101);
}

/// A host that moves between managers stays in the database from then on, whatever their clocks
/// say.
#[tokio::test]
async fn a_host_that_moves_between_managers_with_other_clocks_is_not_lost() {
    for (early, late) in [(3600, 0), (0, 3600)] {
        let place = TestDatabase::postgres();
        let (one, other) = (place.open().await, place.open().await);
        let (mut at_one, _) = StoredMembers::read(&one).await.unwrap();
        let (mut at_other, _) = StoredMembers::read(&other).await.unwrap();
        let clock = |ahead: u32| match ahead {
            0 => now,
            _ => || now() + 3_600_000,
        };
        (at_one.clock, at_other.clock) = (clock(early), clock(late));
        let heard = |ahead: u32, later: u64| {
            let at = clock(ahead)().unsigned_abs() + later;
            snapshot(0, &[record("a", Role::Seed, at)])
        };
        at_one.write(&one, &heard(early, 0)).await.unwrap();
        at_other.write(&other, &heard(late, 3000)).await.unwrap();
        let none = MembershipSnapshot::default();
        let hears = at_one.write(&one, &none).await.unwrap().unwrap();
        assert_eq!(hears.hosts.len(), 1);
        assert_eq!(stored(&one).await.hosts.len(), 1);
    }
}

#[tokio::test]
async fn a_host_that_comes_back_to_its_manager_is_not_lost() {
    let place = TestDatabase::postgres();
    let (one, other) = (place.open().await, place.open().await);
    let (mut at_one, _) = StoredMembers::read(&one).await.unwrap();
    let (mut at_other, _) = StoredMembers::read(&other).await.unwrap();
    let heard = |last_seen| snapshot(0, &[record("a", Role::Seed, last_seen)]);
    at_one.write(&one, &heard(1000)).await.unwrap();
    at_other.write(&other, &heard(2000)).await.unwrap();
    // It is still a member here and need not register again.
    at_one.write(&one, &heard(3000)).await.unwrap();
    let hears = at_one.write(&one, &heard(4000)).await.unwrap().unwrap();
    assert_eq!(hears.hosts.len(), 0, "it is heard here");
    at_other
        .write(&other, &MembershipSnapshot::default())
        .await
        .unwrap();
    assert_eq!(stored(&one).await.hosts.len(), 1);
}

/// The slower writer continues when the other one has released the lock.
#[tokio::test]
async fn a_host_that_another_manager_has_heard_later_is_written_when_that_one_drops_it() {
    let place = TestDatabase::postgres();
    let (one, other) = (place.open().await, place.open().await);
    let (mut at_one, _) = StoredMembers::read(&one).await.unwrap();
    let (mut at_other, _) = StoredMembers::read(&other).await.unwrap();
    let heard = |last_seen| snapshot(0, &[record("a", Role::Seed, last_seen)]);
    at_one.write(&one, &heard(2000)).await.unwrap();
    at_other.write(&other, &heard(1000)).await.unwrap();
    at_one
        .write(&one, &MembershipSnapshot::default())
        .await
        .unwrap();
    at_other.write(&other, &heard(1000)).await.unwrap();
    assert_eq!(stored(&one).await.hosts.len(), 1);
}

#[tokio::test]
async fn only_its_owner_can_read_it() {
    let place = TestDatabase::file();
    let database = place.open().await;
    write(&database, &snapshot(1, &[record("node", Role::Mirror, 5)])).await;
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let directory = path(&place).parent().unwrap();
    assert_eq!(mode(directory), 0o700);
    for file in ["manager.db", "manager.db-wal", "manager.db-shm"] {
        assert_eq!(mode(&directory.join(file)), 0o600, "{file}");
    }
}

#[tokio::test]
async fn a_crash_leaves_what_was_committed() {
    let place = TestDatabase::file();
    let database = place.open().await;
    let before = snapshot(7, &[record("node", Role::Mirror, 5)]);
    write(&database, &before).await;
    // Its log has committed changes and a part of an uncommitted one that exceeds the cache.
    let mut step = database.begin().await.unwrap();
    let sql = "PRAGMA cache_size = 1; UPDATE configuration SET version = 8;
        CREATE TABLE much (bytes); INSERT INTO much VALUES (zeroblob(1000000))";
    sqlx::raw_sql(sql).execute(&mut *step).await.unwrap();
    let crashed = tempfile::tempdir().unwrap();
    for name in ["manager.db", "manager.db-wal"] {
        let from = path(&place).with_file_name(name);
        std::fs::copy(from, crashed.path().join(name)).unwrap();
    }
    let log = std::fs::metadata(crashed.path().join("manager.db-wal"));
    assert!(log.unwrap().len() > 500_000);
    let database = open(&crashed.path().join("manager.db")).await.unwrap();
    assert_eq!(stored(&database).await, before);
}

/// Databases of earlier versions have a rollback journal, and some file systems support nothing
/// else.
#[tokio::test]
async fn a_crash_with_a_rollback_journal_leaves_what_was_there_before() {
    let place = TestDatabase::file();
    let database = place.open().await;
    let before = snapshot(7, &[record("node", Role::Mirror, 5)]);
    write(&database, &before).await;
    database.close().await;

    let options = SqliteConnectOptions::new().filename(path(&place));
    let options = options.journal_mode(SqliteJournalMode::Delete);
    let mut writer = options.connect().await.unwrap();
    let mut write = writer.begin_with("BEGIN IMMEDIATE").await.unwrap();
    let sql = "PRAGMA cache_size = 1; UPDATE configuration SET version = 8;
        CREATE TABLE much (bytes); INSERT INTO much VALUES (zeroblob(1000000))";
    sqlx::raw_sql(sql).execute(&mut *write).await.unwrap();
    let crashed = tempfile::tempdir().unwrap();
    for name in ["manager.db", "manager.db-journal"] {
        let from = path(&place).with_file_name(name);
        std::fs::copy(from, crashed.path().join(name)).unwrap();
    }
    write.rollback().await.unwrap();
    let database = open(&crashed.path().join("manager.db")).await.unwrap();
    assert_eq!(stored(&database).await, before);
}

#[tokio::test]
async fn keep_alives_are_written_once_a_minute() {
    let stored = snapshot(1, &[record("node", Role::Mirror, 100_000)]);
    let heard = |last_seen| snapshot(1, &[record("node", Role::Mirror, last_seen)]);
    assert!(MemberChanges::between(&stored, &heard(159_999)).is_empty());
    assert!(!MemberChanges::between(&stored, &heard(160_000)).is_empty());
}

#[tokio::test]
async fn a_database_of_a_later_version_is_left_as_it_is() {
    let place = TestDatabase::file();
    place.open().await.close().await;
    execute(
        path(&place),
        "PRAGMA journal_mode = DELETE;
         INSERT INTO _sqlx_migrations (version, description, success, checksum, execution_time)
         VALUES (900, 'later', 1, x'00', 1);
         ALTER TABLE host RENAME TO member;",
    )
    .await;
    let before = std::fs::read(path(&place)).unwrap();
    let refused = open(path(&place)).await.unwrap_err();
    assert!(
        matches!(refused, DatabaseError::Newer { found: 900, .. }),
        "{refused:?}"
    );
    assert_eq!(std::fs::read(path(&place)).unwrap(), before);

    let place = TestDatabase::postgres();
    let database = place.open().await;
    let sql =
        "INSERT INTO _sqlx_migrations (version, description, success, checksum, execution_time)
        VALUES (900, 'later', true, ''::bytea, 1)";
    let mut step = database.begin().await.unwrap();
    sqlx::query(sql).execute(&mut *step).await.unwrap();
    step.commit(&database).await.unwrap();
    let refused = ManagerDatabase::open(place.location.clone(), Counter::default()).await;
    let refused = refused.unwrap_err();
    assert!(
        matches!(refused, DatabaseError::Newer { found: 900, .. }),
        "{refused:?}"
    );
}

/// Both kinds have the same schema.
#[test]
fn both_schemas_have_the_same_migrations() {
    let steps = |migrations: &'static Migrator| {
        let steps = migrations.iter();
        steps
            .map(|step| (step.version, step.description.clone()))
            .collect::<Vec<_>>()
    };
    assert_eq!(steps(&sqlite::MIGRATIONS), steps(&postgres::MIGRATIONS));
}

#[tokio::test]
async fn a_file_that_is_no_database_is_refused_and_left_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("manager.db");
    let text = "not a database ".repeat(1000);
    std::fs::write(&path, &text).unwrap();
    let refused = open(&path).await.unwrap_err();
    assert!(matches!(refused, DatabaseError::Open { .. }), "{refused:?}");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
}

#[tokio::test]
async fn an_unreachable_server_is_named_without_its_password() {
    let url = Secret::new("postgres://darner:hunter2@127.0.0.1:1/darner");
    let refused = ManagerDatabase::open(DatabaseLocation::Postgres(url), Counter::default()).await;
    let said = format!("{:?} {}", refused, refused.as_ref().unwrap_err());
    assert!(
        said.contains("127.0.0.1:1, darner cannot be opened"),
        "{said}"
    );
    assert!(!said.contains("hunter2"), "{said}");
}

/// Connections to a dead host stay open, so a running statement would wait for minutes.
#[tokio::test]
async fn members_are_written_again_after_a_connection_is_lost_mid_write() {
    let place = ProxiedDatabase::new().await;
    let (near, far) = (place.near.open().await, place.far.open().await);
    let (remembered, known) = StoredMembers::read(&far).await.unwrap();
    let members = Members::new(known, true, Timing::default(), ManagerMetrics::default());
    let (_, seed) = record("seed", Role::Seed, 5);
    members.register(Host::clone(&seed.host)).unwrap();

    let mut others = near.begin().await.unwrap();
    let sql = "UPDATE configuration SET version = 1";
    sqlx::query(sql).execute(&mut *others).await.unwrap();
    let health = ProcessHealth::default();
    let keeper = MembersWriter::new(far, remembered, health.part("database"));
    let (served, shutdown) = (CancellationToken::new(), ProcessShutdown::default());
    shutdown.spawn(keeper.run(members, served, shutdown.clone()));
    wait_for_blocked_statement(&mut near.read().await.unwrap()).await;
    place.lose();
    tokio::time::pause();
    let is_lost = |(_, why): &(_, String)| why.contains("has not answered for");
    while !health.degraded().iter().any(is_lost) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    tokio::time::resume();
    drop(others);
    while stored(&near).await.hosts.is_empty() {}
}

#[tokio::test]
async fn dead_connections_do_not_exhaust_the_pool() {
    let place = ProxiedDatabase::new().await;
    let database = place.far.open().await;
    let mut begun = Vec::new();
    for _ in 0..CONNECTIONS {
        begun.push(database.begin().await.unwrap());
    }
    place.lose();
    drop(begun);
    tokio::time::pause();
    tokio::time::sleep(ANSWER_TIMEOUT).await;
    tokio::time::resume();
    assert_eq!(stored(&database).await, MembershipSnapshot::default());
}

#[tokio::test]
async fn polling_is_not_blocked_by_one_stuck_poll() {
    let database = TestDatabase::file().open().await;
    let shutdown = ProcessShutdown::default();
    let looks = std::cell::Cell::new(0);
    let look = async || {
        looks.set(looks.get() + 1);
        match looks.get() {
            1 => std::future::pending().await,
            _ => shutdown.drain(),
        }
        Ok::<_, DatabaseError>(())
    };
    tokio::time::pause();
    poll_every(
        &database,
        Duration::from_secs(1),
        &shutdown,
        "it rains",
        look,
    )
    .await;
    assert_eq!(looks.get(), 2);
}

#[tokio::test]
async fn a_deleted_file_is_noticed_and_recreated() {
    let place = TestDatabase::file();
    let database = place.open().await;
    let wanted = snapshot(3, &[record("node", Role::Mirror, 5)]);
    let (mut remembered, _) = StoredMembers::read(&database).await.unwrap();
    remembered.write(&database, &wanted).await.unwrap();
    std::fs::remove_file(path(&place)).unwrap();
    assert_eq!(stored(&database).await, MembershipSnapshot::default());
    assert_eq!(database.generation(), 1);
    remembered.write(&database, &wanted).await.unwrap();
    assert_eq!(stored(&database).await, wanted);
}

#[tokio::test]
async fn an_invalid_row_is_skipped() {
    for place in TestDatabase::each() {
        let database = place.open().await;
        let hosts = [record("a", Role::Seed, 5), record("b", Role::Seed, 5)];
        write(&database, &snapshot(9, &hosts)).await;
        let mut step = database.begin().await.unwrap();
        let sql = "UPDATE host SET address = 'nowhere' WHERE id = 'a'";
        sqlx::query(sql).execute(&mut *step).await.unwrap();
        step.commit(&database).await.unwrap();
        assert_eq!(stored(&database).await, snapshot(9, &hosts[1..]));
    }
}

#[tokio::test]
async fn writes_succeed_again_after_the_disk_was_full() {
    let database = TestDatabase::file().open().await;
    for _ in 0..2 * CONNECTIONS {
        let mut step = database.begin().await.unwrap();
        // SQLite rolls back by itself when the disk is full.
        sqlx::raw_sql("ROLLBACK").execute(&mut *step).await.unwrap();
    }
}

#[tokio::test]
async fn a_backup_is_whole_and_private_and_overwrites_nothing() {
    let place = TestDatabase::file();
    let database = place.open().await;
    let wanted = snapshot(3, &[record("node", Role::Mirror, 5)]);
    write(&database, &wanted).await;
    let dir = tempfile::tempdir().unwrap();
    let to = dir.path().join("it's a copy.db");
    // Another task is writing at the same time.
    let step = database.begin().await.unwrap();
    let size = backup(&place.location, &to).await.unwrap();
    drop(step);
    let file = std::fs::metadata(&to).unwrap();
    assert_eq!(
        (file.len(), file.permissions().mode() & 0o777),
        (size, 0o600)
    );
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);

    let refused = backup(&place.location, &to).await.unwrap_err().to_string();
    assert!(refused.contains("File exists"), "{refused}");
    assert_eq!(std::fs::metadata(&to).unwrap().len(), size);
    let copy = open(&to).await.unwrap();
    assert_eq!(stored(&copy).await, wanted);

    let nowhere = DatabaseLocation::File(dir.path().join("nowhere.db"));
    let refused = backup(&nowhere, &dir.path().join("b")).await.unwrap_err();
    assert!(refused.to_string().contains("there is no database"));
    assert!(!dir.path().join("nowhere.db").exists());
    assert!(!dir.path().join("b").exists());
}
