//! The [roster](crate::membership::roster) as rows, which all managers over one database share.

use darner_proto::id::HostId;
use sqlx::Row as _;

use super::rows::{ClockOffset, parse_member};
use crate::database::audit;
use crate::database::statement::{JsonText, statement};
use crate::database::{DatabaseError, ManagerDatabase, WriteTransaction};
use crate::members::Members;
use crate::membership::roster::{Departure, RosterChange};

/// Gives `members` the stored departures.
pub async fn load(database: &ManagerDatabase, members: &Members) -> Result<(), DatabaseError> {
    members.roster_read(read(database).await?);
    Ok(())
}

/// Stores this manager's changes, and loads those of the others.
pub(crate) async fn sync(
    database: &ManagerDatabase,
    members: &Members,
) -> Result<(), DatabaseError> {
    let changes = members.with_state(|it| it.roster().unstored().clone());
    if !changes.is_empty() {
        let mut tx = database.begin().await?;
        for (id, change) in &changes {
            write(&mut tx, id, change).await?;
        }
        tx.commit().await?;
        members.roster_stored(changes);
    }
    if database.is_shared() {
        load(database, members).await?;
    }
    Ok(())
}

/// Adds an operator's removal of a node to the audit log.
pub(crate) async fn audit_removal(
    database: &ManagerDatabase,
    id: &HostId,
    actor: &str,
) -> Result<(), DatabaseError> {
    let mut tx = database.begin().await?;
    audit::add(&mut tx, actor, "node.remove", id.as_str(), "").await?;
    tx.commit().await
}

async fn read(database: &ManagerDatabase) -> Result<Vec<Departure>, DatabaseError> {
    let departures = database.rows(statement!("SELECT * FROM departure"), |row| {
        let Some((_, record)) = parse_member(row, ClockOffset::default())? else {
            return Ok(None);
        };
        Ok(Some(Departure {
            record,
            since_ms: row.try_get::<i64, _>("since")?.unsigned_abs(),
            has_left: row.try_get::<i64, _>("has_left")? != 0,
        }))
    });
    Ok(departures.await?.into_iter().flatten().collect())
}

async fn write(
    tx: &mut WriteTransaction,
    id: &HostId,
    change: &RosterChange,
) -> Result<(), DatabaseError> {
    let (RosterChange::Put(departure) | RosterChange::PutIfMissing(departure)) = change else {
        let delete = statement!("DELETE FROM departure WHERE id = $1", id.as_str());
        return tx.run(delete).await.map(drop);
    };
    let host = &departure.record.host;
    let sql = "INSERT INTO departure
        (id, role, address, labels, signing_key, upload_slots, last_seen, since, has_left)
        VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9)
        ON CONFLICT (id) DO UPDATE SET role = excluded.role, address = excluded.address,
        labels = excluded.labels, signing_key = excluded.signing_key,
        upload_slots = excluded.upload_slots, last_seen = excluded.last_seen,
        since = excluded.since, has_left = excluded.has_left
        WHERE $10 = 1";
    let put = statement!(
        sql,
        id.as_str(),
        host.role.to_string(),
        host.address.as_str(),
        JsonText(&host.labels),
        host.signing_key.map(|key| key.0.to_vec()),
        i64::from(host.upload_slots),
        departure.record.last_seen.cast_signed(),
        departure.since_ms.cast_signed(),
        i64::from(departure.has_left),
        i64::from(matches!(change, RosterChange::Put(_)))
    );
    tx.run(put).await.map(drop)
}

#[cfg(test)]
mod tests {
    use darner_proto::id::Role;

    use super::*;
    use crate::database::testing::TestDatabase;
    use crate::membership::MemberKey;
    use crate::membership::tests::host;

    #[tokio::test]
    async fn another_manager_learns_of_a_departure_a_removal_and_a_return() {
        for test_db in TestDatabase::each() {
            let database = test_db.open().await;
            let manager = || {
                Members::new(
                    Default::default(),
                    false,
                    Default::default(),
                    Default::default(),
                )
            };
            let (one, other, node) = (manager(), manager(), host("m", Role::Mirror));
            let absent_and_left = async || {
                sync(&database, &one).await.unwrap();
                assert!(one.with_state(|it| it.roster().unstored().is_empty()));
                load(&database, &other).await.unwrap();
                other.with_state(|it| (it.absent_nodes().count(), it.left_nodes().count()))
            };
            one.register(node.clone()).unwrap();
            one.deregister(MemberKey::of(&node));
            assert_eq!(absent_and_left().await, (1, 0));
            let away = read(&database).await.unwrap().remove(0);
            assert_eq!(*away.record.host, node);

            one.leave(node.id.clone(), "test");
            assert_eq!(absent_and_left().await, (0, 1));
            let mut tx = database.begin().await.unwrap();
            write(&mut tx, &node.id, &RosterChange::PutIfMissing(away))
                .await
                .unwrap();
            tx.commit().await.unwrap();
            assert_eq!(
                absent_and_left().await,
                (0, 1),
                "a late manager undid the removal"
            );

            one.register(node).unwrap();
            assert_eq!(absent_and_left().await, (0, 0));
        }
    }
}
