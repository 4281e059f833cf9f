//! The last week's traffic by registry and by node, in the database.
//!
//! Bytes to clients and from registries come from the same totals as the savings, in the same
//! transaction. Requests, errors and uploads come from the nodes' [counters](crate::figures). The
//! rows of all registries add up to the cluster's traffic. There are thousands of nodes, so their
//! rows cover a day each.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use darner_api::pulls::query::{DAY_HOURS, HOURLY_RETENTION_HOURS};
use darner_proto_reports::figures::BytesBySource;
use darner_proto_reports::pulls::{HOUR_MS, TrafficTotal};
use sqlx::{AnyConnection, Row as _};

use super::disk_rows::member_text;
use super::total_rows::{MAX_COUNT, add_capped, plausible_hour};
use crate::database::batch::for_rows;
use crate::database::conditions::{SqlValue, fetch};
use crate::figures::MAX_REGISTRIES;
use crate::membership::MemberKey;

/// Nodes report all hosts of plain files under this name.
pub const FILE_HOSTS: &str = "files";
/// The default period of the savings.
const WEEK_HOURS: u64 = 7 * DAY_HOURS;
/// In the order of [`TrafficCounts::columns`].
const COLUMNS: [&str; 11] = [
    "served_store",
    "served_peer",
    "served_seed",
    "served_upstream",
    "upstream_bytes",
    "preheat_upstream",
    "uploaded_bytes",
    "requests",
    "errors",
    "upstream_requests",
    "upstream_errors",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TrafficCounts {
    /// Bytes sent to clients.
    pub served: BytesBySource,
    pub upstream_bytes: u64,
    /// The part of `upstream_bytes` that was read for preheats and pins.
    pub(crate) preheat_upstream: u64,
    /// Bytes sent to other nodes.
    pub uploaded_bytes: u64,
    /// Requests of clients.
    pub requests: u64,
    pub errors: u64,
    pub upstream_requests: u64,
    pub(crate) upstream_errors: u64,
}

/// Traffic that is not stored yet, by node, hour and registry. The registry is empty for counts
/// that belong to none.
#[derive(Debug, Default)]
pub(crate) struct NewTraffic(BTreeMap<(MemberKey, u64, String), TrafficCounts>);

/// Which rows a query sums.
#[derive(Debug, Clone, Copy)]
pub enum TrafficScope<'a> {
    Registries,
    Nodes,
    Node(&'a MemberKey),
}

#[derive(Debug)]
pub struct WeekTraffic {
    /// The start of the week, or of the count if that is later. Unix time in ms.
    pub since_ms: u64,
    pub by_name: HashMap<String, TrafficCounts>,
    /// The database has not answered, so the counts are unknown.
    pub(crate) is_unread: bool,
}

impl TrafficCounts {
    fn columns(&mut self) -> [&mut u64; COLUMNS.len()] {
        [
            &mut self.served.store,
            &mut self.served.peer,
            &mut self.served.seed,
            &mut self.served.upstream,
            &mut self.upstream_bytes,
            &mut self.preheat_upstream,
            &mut self.uploaded_bytes,
            &mut self.requests,
            &mut self.errors,
            &mut self.upstream_requests,
            &mut self.upstream_errors,
        ]
    }

    fn add(&mut self, mut more: Self) {
        for (sum, more) in self.columns().into_iter().zip(more.columns()) {
            *sum = sum.saturating_add(*more).min(MAX_COUNT);
        }
    }
}

impl NewTraffic {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn add(&mut self, node: &MemberKey, hour: u64, registry: &str, more: TrafficCounts) {
        if more != TrafficCounts::default() {
            let key = (node.clone(), hour, registry.to_owned());
            self.0.entry(key).or_default().add(more);
        }
    }

    pub(super) fn add_total(&mut self, node: &MemberKey, total: &TrafficTotal) {
        let (served, repository) = (total.served, total.repository.as_ref());
        let counts = TrafficCounts {
            served: BytesBySource {
                store: served.store,
                peer: served.same_zone.saturating_add(served.other_zone),
                seed: served.seed.saturating_add(served.seed_other_zone),
                upstream: served.registry.saturating_add(served.patch),
            },
            upstream_bytes: total.fetched.registry,
            preheat_upstream: total.preheated.registry,
            ..TrafficCounts::default()
        };
        let registry = repository.map_or(FILE_HOSTS, |it| it.registry.as_str());
        self.add(node, total.hour, registry, counts);
    }
}

impl TrafficScope<'_> {
    /// The kind of its rows, and the hours that each covers.
    fn rows(self) -> (&'static str, u64) {
        match self {
            Self::Registries => ("registry", 1),
            Self::Nodes | Self::Node(_) => ("node", DAY_HOURS),
        }
    }

    fn first_hour_of_row(self, hour: u64) -> u64 {
        hour - hour % self.rows().1
    }
}

impl WeekTraffic {
    pub(super) fn empty(since_ms: u64) -> Self {
        Self {
            since_ms,
            by_name: HashMap::new(),
            is_unread: false,
        }
    }

    pub fn total(&self) -> TrafficCounts {
        let mut total = TrafficCounts::default();
        self.by_name.values().for_each(|it| total.add(*it));
        total
    }

    pub(crate) fn of_node(&self, node: &MemberKey) -> TrafficCounts {
        let counts = self.by_name.get(&member_text(node));
        counts.copied().unwrap_or_default()
    }
}

pub(super) async fn add(
    tx: &mut AnyConnection,
    traffic: NewTraffic,
    now_ms: u64,
) -> Result<(), sqlx::Error> {
    let hours = traffic.0.keys().map(|it| plausible_hour(it.1, now_ms));
    let Some(first_hour) = hours.min() else {
        return Ok(());
    };
    let mut listed = registries_since(tx, first_hour).await?;
    let mut sums = BTreeMap::<_, TrafficCounts>::new();
    for ((node, hour, mut registry), counts) in traffic.0 {
        // Clients choose the hosts below a pattern.
        if listed.len() < MAX_REGISTRIES {
            listed.insert(registry.clone());
        } else if !listed.contains(&registry) {
            registry.clear();
        }
        for (scope, name) in [
            (TrafficScope::Registries, registry),
            (TrafficScope::Nodes, member_text(&node)),
        ] {
            let first_hour = scope.first_hour_of_row(plausible_hour(hour, now_ms));
            let key = (scope.rows().0, first_hour, name);
            sums.entry(key).or_default().add(counts);
        }
    }
    let rows = sums.into_iter().map(|((kind, hour, name), mut counts)| {
        let mut row = vec![kind.into(), hour.into(), SqlValue::Text(name)];
        row.extend(counts.columns().map(|count| SqlValue::from(*count)));
        row
    });
    let sql = format!(
        "INSERT INTO traffic_total (kind, first_hour, name, {}) VALUES ?
        ON CONFLICT (kind, first_hour, name) DO UPDATE SET {}",
        COLUMNS.join(", "),
        add_capped("traffic_total", &COLUMNS)
    );
    for_rows(tx, &sql, rows.collect()).await.map(drop)
}

async fn registries_since(
    tx: &mut AnyConnection,
    first_hour: u64,
) -> Result<BTreeSet<String>, sqlx::Error> {
    let sql =
        "SELECT DISTINCT name FROM traffic_total WHERE kind = 'registry' AND first_hour >= $1";
    let rows = fetch(tx, sql, vec![first_hour.into()]).await?;
    rows.iter().map(|row| row.try_get(0)).collect()
}

pub(super) async fn expire(tx: &mut AnyConnection, now_ms: u64) -> Result<(), sqlx::Error> {
    let sql = "DELETE FROM traffic_total WHERE kind IN ('registry', 'node') AND first_hour < $1";
    let oldest = (now_ms / HOUR_MS).saturating_sub(HOURLY_RETENTION_HOURS);
    fetch(tx, sql, vec![oldest.into()]).await.map(drop)
}

pub(super) async fn week(
    connection: &mut AnyConnection,
    scope: TrafficScope<'_>,
    now_ms: u64,
) -> Result<WeekTraffic, sqlx::Error> {
    let first_hour = scope.first_hour_of_row((now_ms / HOUR_MS).saturating_sub(WEEK_HOURS));
    let mut values = vec![scope.rows().0.into(), first_hour.into()];
    let mut name = "";
    if let TrafficScope::Node(node) = scope {
        name = "AND name = $3";
        values.push(SqlValue::Text(member_text(node)));
    }
    let sums = COLUMNS.map(|column| format!("CAST(SUM({column}) AS BIGINT)"));
    let sql = format!(
        "SELECT name, {} FROM traffic_total WHERE kind = $1 AND first_hour >= $2 {name} GROUP BY name",
        sums.join(", ")
    );
    let mut week = WeekTraffic::empty(first_hour * HOUR_MS);
    for row in fetch(connection, "SELECT since_ms FROM traffic_start", Vec::new()).await? {
        week.since_ms = week.since_ms.max(row.try_get::<i64, _>(0)?.unsigned_abs());
    }
    for row in fetch(connection, sql, values).await? {
        let number = |at: usize| row.try_get(at).map(i64::unsigned_abs);
        let counts = week.by_name.entry(row.try_get(0)?).or_default();
        for (at, count) in (1..).zip(counts.columns()) {
            *count = number(at)?;
        }
    }
    Ok(week)
}
