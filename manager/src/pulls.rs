//! What nodes report about their pulls: records, totals of traffic, and what fills their disks.
//!
//! All of it is in the database, so every manager gives the same answers, also after a restart. A
//! node repeats a report until it gets a reply, and gets one only after the commit. The same
//! transaction stores the report's number, so a repeated report changes nothing.
//!
//! Memory holds only a bounded queue of reports. `writer` stores them in batches; `record_rows`,
//! `total_rows`, `traffic_rows` and `disk_rows` each bound their table. `wait_writer` adds how long
//! pods waited. [`darner_api::pulls`] turns their rows into responses.

use std::time::Duration;

use darner_api::pulls::query::{PullFilter, TotalsPeriod};
use darner_api::pulls::totals::{BypassList, Savings, TotalKind};
use darner_api::pulls::views::{DiskView, PullView};
use darner_api::pulls::waits::{PodWaits, WaitSample};
use darner_proto::id::{HostId, Role};
use darner_proto::name::Repository;
use darner_proto_reports::pulls::{HOUR_MS, PullId, PullOutcome, SettingsPlace};
use darner_service::clock::now_ms;

use crate::database::conditions::SqlConditions;
use crate::database::{DatabaseError, ManagerDatabase};
use crate::images::{ImageCatalogHandle, Visibility};
use crate::membership::MemberKey;

mod disk_rows;
pub mod metrics;
pub mod progress;
mod record_rows;
#[cfg(test)]
mod tests;
mod total_rows;
pub mod traffic_rows;
mod wait_rows;
pub mod wait_writer;
pub mod writer;

pub use record_rows::MAX_RECORD_BYTES;
pub use total_rows::MAX_REPOSITORIES;
use traffic_rows::{TrafficScope, WeekTraffic};
pub use wait_rows::MAX_WAITS;
pub use writer::MAX_QUEUED_BYTES;

/// More than the ring of running pulls holds of usual records.
const MAX_RUNNING: usize = 20_000;
/// The longest that the cluster's health waits for its traffic.
const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads what nodes have reported. A method fails only if the database cannot be read.
#[derive(Debug, Clone)]
pub struct PullHistory {
    database: ManagerDatabase,
    images: ImageCatalogHandle,
}

impl PullHistory {
    pub fn new(database: ManagerDatabase, images: ImageCatalogHandle) -> Self {
        Self { database, images }
    }

    fn shows(&self, visibility: Visibility, name: &str) -> bool {
        !self.images.with_state(|it| it.hides_name(visibility, name))
    }

    fn shows_pull(&self, visibility: Visibility, pull: &PullView) -> bool {
        !self
            .images
            .with_state(|it| it.hides(visibility, &pull.record.repository))
    }

    /// Pulls without their layers.
    pub async fn list(
        &self,
        visibility: Visibility,
        filter: &PullFilter,
        limit: usize,
    ) -> Result<Vec<PullView>, DatabaseError> {
        self.list_as(visibility, filter, limit, PullView::without_layers)
            .await
    }

    /// Pulls as `shape` makes them from their whole records.
    pub(crate) async fn list_as(
        &self,
        visibility: Visibility,
        filter: &PullFilter,
        limit: usize,
        shape: fn(PullView) -> PullView,
    ) -> Result<Vec<PullView>, DatabaseError> {
        let mut connection = self.database.read().await?;
        let (mut filter, mut shown) = (filter.clone(), Vec::new());
        loop {
            let found =
                record_rows::list(&mut connection, visibility, &filter, limit, shape, now_ms())
                    .await;
            let found = found.map_err(|error| self.database.failed(error))?;
            let is_last = found.len() < limit;
            filter.after = found.last().map(|it| filter.sort_key(&it.record));
            shown.extend(
                found
                    .into_iter()
                    .filter(|it| self.shows_pull(visibility, it)),
            );
            if is_last || shown.len() >= limit {
                shown.truncate(limit);
                return Ok(shown);
            }
        }
    }

    /// The pulls and preheats in progress on all nodes.
    pub async fn running(&self, visibility: Visibility) -> Result<Vec<PullView>, DatabaseError> {
        let filter = PullFilter {
            outcome: Some(PullOutcome::Running),
            ..PullFilter::default()
        };
        self.list(visibility, &filter, MAX_RUNNING).await
    }

    /// The latest pulls from a repository, and from those whose names contain its name.
    pub async fn of_repository(
        &self,
        visibility: Visibility,
        repository: &Repository,
    ) -> Result<Vec<PullView>, DatabaseError> {
        let name = repository.to_string().to_lowercase();
        let filter = PullFilter {
            names: Some([name.clone(), name]),
            ..PullFilter::default()
        };
        self.list(visibility, &filter, MAX_RUNNING).await
    }

    pub async fn get(
        &self,
        visibility: Visibility,
        id: PullId,
    ) -> Result<Option<PullView>, DatabaseError> {
        let mut connection = self.database.read().await?;
        let found = record_rows::get(&mut connection, visibility, id, now_ms()).await;
        let found = found.map_err(|error| self.database.failed(error))?;
        Ok(found.filter(|it| self.shows_pull(visibility, it)))
    }

    /// The savings of a period, with the `limit` repositories that saved most.
    pub async fn savings(
        &self,
        visibility: Visibility,
        period: TotalsPeriod,
        limit: usize,
    ) -> Result<Savings, DatabaseError> {
        let failed = |error| self.database.failed(error);
        let mut connection = self.database.read().await?;
        // Names first: if a report arrives in between, they still do not exceed the whole.
        let by_name = total_rows::by_name(
            &mut connection,
            TotalKind::Traffic,
            visibility,
            period,
            limit + 1,
        );
        let mut by_name = by_name.await.map_err(failed)?;
        by_name.retain(|it| self.shows(visibility, &it.name));
        let by_hour = total_rows::traffic_by_hour(&mut connection, period).await;
        Ok(Savings::new(
            period,
            &by_hour.map_err(failed)?,
            by_name,
            limit,
        ))
    }

    /// Empty while the database fails, since the pages with these figures must still show the
    /// cluster's health.
    pub async fn week(&self, scope: TrafficScope<'_>) -> WeekTraffic {
        let read = async {
            let mut connection = self.database.read().await?;
            let week = traffic_rows::week(&mut connection, scope, now_ms()).await;
            week.map_err(|error| self.database.failed(error))
        };
        match tokio::time::timeout(TRAFFIC_TIMEOUT, read).await {
            Ok(Ok(week)) => week,
            unread => {
                if unread.is_err() {
                    self.database.timed_out();
                }
                WeekTraffic {
                    is_unread: true,
                    ..WeekTraffic::empty(now_ms())
                }
            }
        }
    }

    /// The waits of pods in a period, with the `limit` repositories that they waited longest for.
    pub async fn waits(
        &self,
        visibility: Visibility,
        period: TotalsPeriod,
        limit: usize,
    ) -> Result<PodWaits, DatabaseError> {
        let conditions = SqlConditions::default()
            .and("ready_at_ms >=", Some(period.first_hour * HOUR_MS))
            .and("ready_at_ms <", Some(period.end_hour * HOUR_MS));
        let samples = self.samples(visibility, conditions).await?;
        let is_partial = samples.len() == wait_rows::MAX_SAMPLES;
        Ok(PodWaits::new(
            period,
            &samples,
            is_partial,
            visibility == Visibility::All,
            limit,
        ))
    }

    /// The waits for the images of a repository, the latest first.
    pub async fn waits_for(
        &self,
        visibility: Visibility,
        repository: &Repository,
    ) -> Result<Vec<WaitSample>, DatabaseError> {
        let conditions = SqlConditions::default()
            .and("repository =", Some(repository.to_string().as_str()))
            .and(
                "is_private =",
                (visibility == Visibility::Public).then_some(0_i64),
            );
        let mut samples = self.samples(visibility, conditions).await?;
        samples.retain(|it| visibility == Visibility::All || !it.private);
        Ok(samples)
    }

    async fn samples(
        &self,
        visibility: Visibility,
        conditions: SqlConditions,
    ) -> Result<Vec<WaitSample>, DatabaseError> {
        let mut connection = self.database.read().await?;
        let found = wait_rows::latest(&mut connection, visibility, conditions).await;
        let mut found = found.map_err(|error| self.database.failed(error))?;
        for sample in &mut found {
            sample.private |= !self.shows(visibility, &sample.repository);
        }
        Ok(found)
    }

    /// The `limit` registries and causes with the most bypassing pulls.
    pub async fn bypasses(
        &self,
        period: TotalsPeriod,
        limit: usize,
    ) -> Result<BypassList, DatabaseError> {
        let mut connection = self.database.read().await?;
        let mut by_name = Vec::new();
        for kind in TotalKind::bypasses() {
            let found =
                total_rows::by_name(&mut connection, kind, Visibility::All, period, usize::MAX);
            by_name.extend(found.await.map_err(|error| self.database.failed(error))?);
        }
        Ok(BypassList::new(
            period,
            by_name,
            limit,
            SettingsPlace::Rules,
        ))
    }

    /// Those of `nodes` that have sent no report. The first report has the node's disk.
    pub async fn silent(&self, mut nodes: Vec<MemberKey>) -> Result<Vec<MemberKey>, DatabaseError> {
        let mut connection = self.database.read().await?;
        let members: Vec<_> = nodes.iter().map(disk_rows::member_text).collect();
        let known = disk_rows::known(&mut connection, &members).await;
        let known = known.map_err(|error| self.database.failed(error))?;
        nodes.retain(|key| !known.contains(&disk_rows::member_text(key)));
        Ok(nodes)
    }

    /// The disk of the mirror with this id, else that of the seed.
    pub async fn disk(
        &self,
        visibility: Visibility,
        id: &HostId,
    ) -> Result<Option<DiskView>, DatabaseError> {
        let mut connection = self.database.read().await?;
        for role in [Role::Mirror, Role::Seed] {
            let key = MemberKey {
                role,
                id: id.clone(),
            };
            let found = disk_rows::get(&mut connection, &key).await;
            if let Some((reported_ms, mut usage)) =
                found.map_err(|error| self.database.failed(error))?
            {
                usage.keep(usize::MAX, |item| {
                    visibility == Visibility::All
                        || !item.private && self.shows(visibility, &item.name)
                });
                return Ok(Some(DiskView::new(id.to_string(), reported_ms, usage)));
            }
        }
        Ok(None)
    }
}
