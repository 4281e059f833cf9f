//! Pins: images and models that nodes should always have.
//!
//! A pin comes from the manager's settings or is a row in the database. Each manager carries out
//! all pins for the nodes whose keep-alives it gets (`board`), shows the state of those nodes, and
//! names the other nodes.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use darner_api::jobs::{ItemState, JobItem, UnpackStage};
use darner_api::name::Name;
use darner_api::pins::{ImagePin, PinPlan};
use darner_proto::id::Role;
use darner_proto::invalid::Invalid;
use darner_proto_reports::preheat::MAX_PINS;
use darner_service::clock::now_ms;
use darner_service::shutdown::ProcessShutdown;
use darner_service_settings::PinSettings;
use sqlx::Row as _;
use sqlx::any::AnyRow;

use super::{JobRequest, Jobs, MAX_IMAGES};
use crate::database::named::{ChangeOutcome, NamedChange, NamedTable};
use crate::database::poll::poll_every;
use crate::database::statement::{JsonText, json_column, statement};
use crate::database::{DatabaseError, ManagerDatabase};
use crate::membership::MembershipState;
use crate::membership::unheard::{NodeContact, summarise};
use crate::users::hash_of;

pub(super) mod board;

use board::BoardPin;

/// Begins the job in the ids of a pin's orders. Real jobs have hexadecimal ids.
pub(super) const ID_PREFIX: &str = "pin";
/// The actor of pins from the settings. No account name contains a slash.
const BY_SETTINGS: &str = "manager/settings";
/// The settings may have half of all pins, and the database the other.
const MAX_OF_EACH: usize = MAX_PINS / 2;
const TABLE: NamedTable = NamedTable {
    name: "pin",
    max_rows: MAX_OF_EACH as i64,
};
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The pins. Clones share them.
#[derive(Debug, Clone)]
pub struct Pins {
    database: ManagerDatabase,
    jobs: Jobs,
    configured: Arc<ConfiguredPins>,
    /// Counts this manager's changes of the table.
    writes: Arc<AtomicU64>,
}

/// The checked `[[pin]]` of the settings, by name.
#[derive(Debug, Default)]
pub struct ConfiguredPins(BTreeMap<String, ImagePin>);

/// # Errors
/// A part of it is invalid.
pub fn check_pin(plan: &PinPlan) -> Result<(), Invalid> {
    let (what, why) = if !plan.job.files.is_empty() {
        ("files", "cannot be pinned: use a schedule".to_owned())
    } else if plan.job.at_once.is_some() {
        (
            "at_once",
            "is not for pins: limit the rate instead".to_owned(),
        )
    } else if plan.job.images.len() > MAX_IMAGES {
        ("images", format!("are more than {MAX_IMAGES}"))
    } else if plan.check_every_seconds == Some(0) {
        ("check_every", "is less than a second".to_owned())
    } else {
        return JobRequest::of(&plan.job).map(drop);
    };
    Err(Invalid::new(what, why))
}

fn named_pin(plan: PinPlan, name: String, by: String, version: i64) -> ImagePin {
    let default = PinSettings::CHECK_EVERY.as_secs();
    ImagePin {
        name,
        job: plan.job,
        check_every_seconds: plan.check_every_seconds.unwrap_or(default),
        by,
        version,
        ..ImagePin::default()
    }
}

impl ConfiguredPins {
    /// # Errors
    /// A pin is invalid, two have one name, or there are too many.
    pub fn new(settings: &[PinSettings]) -> Result<Self, Invalid> {
        if settings.len() > MAX_OF_EACH {
            return Err(Invalid::new("pins", format!("are more than {MAX_OF_EACH}")));
        }
        let mut pins = BTreeMap::new();
        for pin in settings {
            let (name, plan) = (&pin.name, PinPlan::from(pin.clone()));
            let checked = name.parse::<Name>().and_then(|_| check_pin(&plan));
            checked.map_err(|error| {
                Invalid::new(error.what, format!("{} (in {name:?})", error.why))
            })?;
            let pin = named_pin(plan, name.clone(), BY_SETTINGS.to_owned(), 1);
            if pins.insert(name.clone(), pin).is_some() {
                return Err(Invalid::new("name", format!("{name:?} is used twice")));
            }
        }
        Ok(Self(pins))
    }
}

/// The same on all managers, and another after a change.
fn pin_id(pin: &ImagePin) -> String {
    let content = serde_json::json!([pin.name, pin.job, pin.check_every_seconds]);
    format!(
        "{ID_PREFIX}{}",
        &hex::encode(hash_of(&content.to_string()))[..16]
    )
}

impl Pins {
    /// Nodes get no orders before [`Pins::reload`].
    pub fn new(database: ManagerDatabase, jobs: Jobs, configured: ConfiguredPins) -> Self {
        Self {
            database,
            jobs,
            configured: Arc::new(configured),
            writes: Arc::default(),
        }
    }

    /// Whether the settings have a pin of this name. It hides one in the database.
    pub fn is_configured(&self, name: &Name) -> bool {
        self.configured.0.contains_key(name.as_str())
    }

    /// The pins whose names come behind `after`.
    ///
    /// # Errors
    /// The database cannot be read.
    pub async fn list(&self, after: &str) -> Result<Vec<ImagePin>, DatabaseError> {
        let pins = self
            .all()
            .await?
            .into_values()
            .filter(|pin| pin.name.as_str() > after);
        let nodes = self.nodes();
        Ok(pins
            .map(|pin| self.with_state(pin, &nodes, false))
            .collect())
    }

    /// # Errors
    /// The database cannot be read.
    pub async fn get(&self, name: &Name) -> Result<Option<ImagePin>, DatabaseError> {
        let pin = self.all().await?.remove(name.as_str());
        Ok(pin.map(|pin| self.with_state(pin, &self.nodes(), true)))
    }

    /// # Errors
    /// The database fails, and nothing is changed.
    pub async fn create(
        &self,
        change: NamedChange<'_>,
        plan: &PinPlan,
    ) -> Result<ChangeOutcome, DatabaseError> {
        let sql = "INSERT INTO pin (name, plan, version, made_by) VALUES ($1, $2, 1, $3)";
        let insert = statement!(sql, change.name.as_str(), JsonText(plan), change.actor);
        let detail = plan.job.to_string();
        self.written(
            TABLE
                .create(&self.database, change, (&detail).into(), insert)
                .await,
        )
    }

    /// # Errors
    /// The database fails, and nothing is changed.
    pub async fn change(
        &self,
        change: NamedChange<'_>,
        plan: &PinPlan,
    ) -> Result<ChangeOutcome, DatabaseError> {
        let sql = "UPDATE pin SET plan = $1 WHERE name = $2";
        let update = statement!(sql, JsonText(plan), change.name.as_str());
        let detail = plan.job.to_string();
        self.written(
            TABLE
                .change(&self.database, change, (&detail).into(), update)
                .await,
        )
    }

    /// # Errors
    /// The database fails, and nothing is changed.
    pub async fn remove(&self, change: NamedChange<'_>) -> Result<ChangeOutcome, DatabaseError> {
        self.written(TABLE.remove(&self.database, change).await)
    }

    /// Hands the current pins to the board.
    ///
    /// # Errors
    /// The database cannot be read.
    pub async fn reload(&self) -> Result<(), DatabaseError> {
        // A later version may have written a plan that this one cannot parse.
        let pins = self.all().await?.into_values().filter_map(|pin| {
            let interval_ms = pin.check_every_seconds.saturating_mul(1000);
            Some((
                pin_id(&pin),
                BoardPin::new(JobRequest::of(&pin.job).ok()?, interval_ms),
            ))
        });
        let pins = pins.collect();
        self.jobs.shared.pins.lock().set(pins);
        Ok(())
    }

    /// Follows changes until the process drains.
    pub async fn run(self, shutdown: ProcessShutdown) {
        let trouble = "pins cannot be read; nodes keep those that were read last";
        let loaded = AtomicU64::new(0);
        poll_every(&self.database, POLL_INTERVAL, &shutdown, trouble, || {
            self.step(&loaded)
        })
        .await;
    }

    async fn step(&self, loaded: &AtomicU64) -> Result<(), DatabaseError> {
        self.jobs.shared.pins.lock().forget_absent(now_ms());
        let writes = self.writes.load(Ordering::Relaxed);
        if writes != loaded.load(Ordering::Relaxed) || self.database.is_shared() {
            self.reload().await?;
            loaded.store(writes, Ordering::Relaxed);
        }
        Ok(())
    }

    fn written<T>(&self, outcome: T) -> T {
        self.writes.fetch_add(1, Ordering::Relaxed);
        outcome
    }

    async fn all(&self) -> Result<BTreeMap<String, ImagePin>, DatabaseError> {
        let stored = TABLE
            .list(&self.database, "", TABLE.max_rows, stored_pin)
            .await?;
        let stored = stored.into_iter().map(|pin| (pin.name.clone(), pin));
        Ok(stored.chain(self.configured.0.clone()).collect())
    }

    fn nodes(&self) -> Vec<NodeContact> {
        self.jobs
            .shared
            .members
            .with_state(MembershipState::contacts)
    }

    fn with_state(&self, pin: ImagePin, nodes: &[NodeContact], with_items: bool) -> ImagePin {
        let Ok(request) = JobRequest::of(&pin.job) else {
            return pin;
        };
        let unlabelled = self.jobs.unlabelled(&pin.job.to);
        let (mut heard, mut unheard) = (HashSet::new(), Vec::new());
        let labels = self.jobs.shared.node_labels.lock();
        for (host, cause) in nodes
            .iter()
            .filter(|(host, _)| request.to.includes(host, &labels))
        {
            if let Some(cause) = cause {
                unheard.push((cause, host.id.as_str()));
            } else {
                heard.insert((host.id.as_str(), host.role == Role::Seed));
            }
        }
        let id = pin_id(&pin);
        let board = self.jobs.shared.pins.lock();
        // The board keeps a node for a while after its last keep-alive.
        let items: Vec<_> = board
            .items(&id)
            .filter(|item| heard.contains(&(item.node.as_str(), item.seed)))
            .collect();
        let count = |is: fn(&JobItem) -> bool| items.iter().filter(|item| is(item)).count();
        ImagePin {
            digests: board.digests(&id),
            total: (heard.len() + unheard.len()) * request.images.len(),
            done: count(|item| item.state == ItemState::Done),
            unpacked: count(|item| item.unpack == Some(UnpackStage::Unpacked)),
            why: items.iter().find_map(|item| item.failure()).or(unlabelled),
            unconfirmed: summarise(unheard),
            items: with_items.then(|| items.iter().copied().cloned().collect()),
            ..pin
        }
    }
}

fn stored_pin(row: &AnyRow) -> Result<ImagePin, sqlx::Error> {
    Ok(named_pin(
        json_column(row, "plan", "pin")?,
        row.try_get("name")?,
        row.try_get("made_by")?,
        row.try_get("version")?,
    ))
}
