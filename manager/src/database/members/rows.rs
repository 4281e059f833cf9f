//! Reads and writes one member as a row.

use std::collections::BTreeMap;
use std::sync::Arc;

use darner_proto::id::{Host, Role, SigningKey, parse_address};
use darner_proto::invalid::Invalid;
use sqlx::any::AnyRow;
use sqlx::{AnyConnection, Row as _};

use super::Replica;
use crate::membership::{MemberKey, MemberRecord};

/// How far this process's clock is ahead of the database's, in ms; rows have the database's time.
/// Rounded to whole seconds, so that times are unchanged if the clocks agree.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ClockOffset(i64);

impl ClockOffset {
    pub(super) async fn of(
        clock: fn() -> i64,
        connection: &mut AnyConnection,
    ) -> Result<Self, sqlx::Error> {
        let sql = "SELECT CAST(extract(epoch FROM clock_timestamp()) * 1000 AS BIGINT)";
        let asked = clock();
        let theirs: i64 = sqlx::query_scalar(sql).fetch_one(connection).await?;
        Ok(Self::between(asked, theirs, clock()))
    }

    /// The database read its clock at some time between question and answer. The smallest offset
    /// that explains the reading is taken, because a slow answer is no evidence of a wrong clock.
    fn between(asked: i64, theirs: i64, answered: i64) -> Self {
        let own = theirs.max(asked).min(answered);
        let seconds = (own - theirs).saturating_add(500).div_euclid(1000);
        Self(seconds * 1000)
    }

    fn to_database_time(self, own: u64) -> i64 {
        let own = i64::try_from(own).unwrap_or(i64::MAX);
        own.saturating_sub(self.0)
    }

    fn to_local_time(self, theirs: i64) -> u64 {
        u64::try_from(theirs.saturating_add(self.0)).unwrap_or(0)
    }
}

/// Reads the last published version.
pub(super) async fn version(connection: &mut AnyConnection) -> Result<u64, sqlx::Error> {
    let version: i64 = sqlx::query_scalar("SELECT version FROM configuration")
        .fetch_one(connection)
        .await?;
    u64::try_from(version).map_err(|error| sqlx::Error::Decode(error.into()))
}

/// Reads members. A row that cannot be parsed is left out: its host will register again.
pub(super) async fn hosts(
    connection: &mut AnyConnection,
    sql: &'static str,
    bound: &[&str],
    clock_offset: ClockOffset,
) -> Result<BTreeMap<MemberKey, MemberRecord>, sqlx::Error> {
    let mut query = sqlx::query(sql);
    for value in bound {
        query = query.bind((*value).to_owned());
    }
    let mut hosts = BTreeMap::new();
    for row in query.fetch_all(connection).await? {
        hosts.extend(parse_member(&row, clock_offset)?);
    }
    Ok(hosts)
}

pub(super) fn parse_member(
    row: &AnyRow,
    clock_offset: ClockOffset,
) -> Result<Option<(MemberKey, MemberRecord)>, sqlx::Error> {
    match record(row, clock_offset)? {
        Ok(record) => Ok(Some((MemberKey::of(&record.host), record))),
        Err(error) => {
            tracing::warn!(%error, "a host in the database cannot be read and is skipped");
            Ok(None)
        }
    }
}

/// Writes a member, unless another manager has heard it since; returns whether it was written.
pub(super) async fn put(
    connection: &mut AnyConnection,
    replica: &Replica,
    record: &MemberRecord,
    clock_offset: ClockOffset,
) -> Result<bool, sqlx::Error> {
    let host = &record.host;
    let labels = serde_json::to_string(&host.labels);
    let sql = "INSERT INTO host
        (role, id, address, labels, signing_key, upload_slots, last_seen, replica)
        VALUES ($1, $2, $3, $4, $5, $6, $7, $8)
        ON CONFLICT (role, id) DO UPDATE SET address = excluded.address,
        labels = excluded.labels, signing_key = excluded.signing_key,
        upload_slots = excluded.upload_slots, last_seen = excluded.last_seen,
        replica = excluded.replica
        WHERE host.replica = excluded.replica OR host.last_seen <= excluded.last_seen";
    let written = sqlx::query(sql)
        .bind(host.role.to_string())
        .bind(host.id.as_str())
        .bind(host.address.as_str())
        .bind(labels.map_err(|error| sqlx::Error::Encode(error.into()))?)
        .bind(host.signing_key.map(|key| key.0.to_vec()))
        .bind(i64::from(host.upload_slots))
        .bind(clock_offset.to_database_time(record.last_seen))
        .bind(replica.as_str())
        .execute(connection)
        .await?;
    Ok(written.rows_affected() > 0)
}

/// Removes a member, unless it belongs to another manager by now.
pub(super) async fn remove(
    connection: &mut AnyConnection,
    replica: &Replica,
    key: &MemberKey,
) -> Result<(), sqlx::Error> {
    sqlx::query("DELETE FROM host WHERE role = $1 AND id = $2 AND replica = $3")
        .bind(key.role.to_string())
        .bind(key.id.as_str())
        .bind(replica.as_str())
        .execute(connection)
        .await?;
    Ok(())
}

/// Stores the last published version; it never goes backwards.
pub(super) async fn put_version(
    connection: &mut AnyConnection,
    version: u64,
) -> Result<(), sqlx::Error> {
    sqlx::query("UPDATE configuration SET version = $1 WHERE version < $1")
        .bind(i64::try_from(version).unwrap_or(i64::MAX))
        .execute(connection)
        .await?;
    Ok(())
}

fn record(
    row: &AnyRow,
    clock_offset: ClockOffset,
) -> Result<Result<MemberRecord, Invalid>, sqlx::Error> {
    let (role, id): (String, String) = (row.try_get("role")?, row.try_get("id")?);
    let labels: String = row.try_get("labels")?;
    let key: Option<Vec<u8>> = row.try_get("signing_key")?;
    let address = row.try_get("address")?;
    let upload_slots: i64 = row.try_get("upload_slots")?;
    let last_seen: i64 = row.try_get("last_seen")?;
    let host = || {
        Ok(Host {
            id: id.parse()?,
            address: parse_address(address)?,
            role: parse_role(&role)?,
            labels: serde_json::from_str(&labels)
                .map_err(|error| Invalid::new("labels", error.to_string()))?,
            signing_key: key.map(parse_key).transpose()?,
            upload_slots: u32::try_from(upload_slots)
                .map_err(|error| Invalid::new("upload slots", error.to_string()))?,
        })
    };
    Ok(host().map(|host| MemberRecord {
        host: Arc::new(host),
        last_seen: clock_offset.to_local_time(last_seen),
    }))
}

fn parse_role(text: &str) -> Result<Role, Invalid> {
    match text {
        "mirror" => Ok(Role::Mirror),
        "seed" => Ok(Role::Seed),
        "scheduler" => Ok(Role::Scheduler),
        _ => Err(Invalid::new("role", format!("{text:?} is not known"))),
    }
}

fn parse_key(bytes: Vec<u8>) -> Result<SigningKey, Invalid> {
    let bytes = bytes.try_into();
    bytes
        .map(SigningKey)
        .map_err(|_| Invalid::new("signing key", "is not 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_answer_is_no_offset_between_the_clocks() {
        let offset = |asked, theirs, answered| ClockOffset::between(asked, theirs, answered).0;
        assert_eq!(offset(10_000, 10_001, 13_000), 0);
        assert_eq!(offset(10_000, 12_999, 13_000), 0);
        assert_eq!(offset(70_000, 10_001, 70_002), 60_000);
        assert_eq!(offset(10_000, 70_001, 10_002), -60_000);
    }
}
