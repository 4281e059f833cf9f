//! The file system that the public and the private store share with other programs.
//!
//! The stores keep one reserve free together, and evict for it in one order: the quarantine,
//! abandoned downloads, unverified files, the least recently used blobs, running downloads,
//! irreplaceable blobs. [`super::reserve`] decides how much and how far. A thread measures the
//! disk, and does so every second near the reserve. It evicts no counted copy of an import: it only
//! states the [`RoomDemand`], for which the node hands such copies over and releases them.

use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use darner_service::threads::{self, RepeatedWork, StopSignal};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::disk::{self, DiskSpace};
use super::group::StoreGroup;
use super::ledger::{Ledger, footprint};
use super::reserve::{DiskPressure, DiskReserve, EvictionScope, RoomDemand};
use super::{StoreError, StoreInner};

const MEASURE_INTERVALS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(5);
/// No disk fills faster, in bytes per second.
const MAX_WRITE_RATE: u64 = 2 << 30;
/// XFS frees the blocks of a removed file in the background.
const FREEING_TIME: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct SharedDisk {
    /// The directory of the first store.
    path: PathBuf,
    pub(super) reserve: DiskReserve,
    stores: StoreGroup,
    admission: Mutex<()>,
    /// Locked before any ledger.
    pub(super) demand: Mutex<RoomDemand>,
    /// The container runtime's blobs, which may be on another disk.
    runtime_folder: OnceLock<PathBuf>,
    _thread: SyncSender<()>,
}

impl SharedDisk {
    pub(super) fn start(path: &Path, reserve: DiskReserve) -> Result<Arc<Self>, StoreError> {
        let (thread, stop) = sync_channel(1);
        let disk = Arc::new(Self {
            path: path.to_owned(),
            reserve,
            stores: StoreGroup::default(),
            admission: Mutex::default(),
            demand: Mutex::default(),
            runtime_folder: OnceLock::new(),
            _thread: thread,
        });
        let (pause, work) = (
            *MEASURE_INTERVALS.start(),
            keep_reserve(Arc::downgrade(&disk)),
        );
        threads::repeat("store-reserve", pause, StopSignal(stop), work)
            .map_err(|error| StoreError::io("start a thread for", path, error))?;
        Ok(disk)
    }

    pub(super) fn add(&self, store: &Arc<StoreInner>) {
        self.stores.add(store);
    }

    pub(super) fn contains(&self, path: &Path) -> bool {
        disk::is_same_file_system(&self.path, path)
    }

    pub(super) fn set_runtime_folder(&self, folder: &Path) {
        self.runtime_folder.get_or_init(|| folder.to_owned());
    }

    pub(super) fn stores(&self) -> Vec<Arc<StoreInner>> {
        self.stores.all()
    }

    /// The bytes to free before a file of `size` bytes fits. No other file is admitted while the
    /// guard lives.
    pub(super) fn admit(&self, size: u64) -> io::Result<(u64, MutexGuard<'_, ()>)> {
        let admission = self.admission.lock();
        let needed = footprint(size).saturating_add(self.stores.sum(Ledger::unallocated));
        let shortage = self.reserve.shortage(disk::space(&self.path)?, needed);
        Ok((shortage, admission))
    }

    /// The bytes that [`EvictionScope::Cache`] can free.
    pub(super) fn evictable(&self) -> u64 {
        self.stores.sum(Ledger::evictable)
    }

    /// The bytes that fit above the reserve once all replaceable content is evicted.
    pub(super) fn room_for_irreplaceable(&self) -> u64 {
        let replaceable = self.allocated_beside(Ledger::irreplaceable_bytes);
        disk::space(&self.path).map_or(0, |space| {
            (space.free + replaceable).saturating_sub(self.reserve.bytes(space))
        })
    }

    fn allocated_beside(&self, kept: fn(&Ledger) -> u64) -> u64 {
        self.stores.sum(|ledger| {
            ledger
                .used()
                .saturating_sub(ledger.unallocated() + kept(ledger))
        })
    }

    fn measure_demand(&self, pressure: &DiskPressure) {
        let mut demand = self.demand.lock();
        *demand = match disk::space(&self.path) {
            Ok(space) if self.reserve.shortage(space, 0) > 0 => {
                let others = self.allocated_beside(Ledger::counted_bytes);
                pressure.demand(self.reserve, space, others, Instant::now())
            }
            Ok(_) | Err(_) => RoomDemand::default(),
        };
    }

    /// [`StoreError::DiskFull`] if eviction cannot restore the reserve.
    pub(super) fn problem(&self) -> Option<StoreError> {
        let space = disk::space(&self.path).ok()?;
        full(&self.path, self.reserve, space, self.evictable())
    }

    /// Evicts at least `bytes`, if `scope` has that many. Returns the evicted bytes.
    pub(super) fn evict(&self, bytes: u64, scope: EvictionScope) -> u64 {
        let stores = self.stores();
        let mut evicted = 0;
        for store in &stores {
            evicted += store.prune_quarantine(0);
        }
        while evicted < bytes {
            let next = self.stores.evict_next().or_else(|| match scope {
                EvictionScope::Cache => None,
                EvictionScope::Everything => {
                    let cancelled = stores.iter().find_map(|store| store.cancel_download());
                    cancelled
                        .or_else(|| stores.iter().find_map(|store| store.evict_irreplaceable()))
                }
            });
            let Some(size) = next else { break };
            evicted += footprint(size);
        }
        evicted
    }

    fn relieve(&self, pressure: &mut DiskPressure) -> io::Result<()> {
        let space = disk::space(&self.path)?;
        let has_room = self.reserve.shortage(space, 0) == 0 && !self.is_runtime_short();
        for store in self.stores() {
            // Closed after the ledger is unlocked, since closing a removed file frees its blocks.
            let closed = store.ledger.lock().keep_runtime_files(has_room);
            drop(closed);
        }
        let Some((bytes, scope)) = pressure.measured(self.reserve, space, Instant::now()) else {
            return Ok(());
        };
        let evicted = self.evict(bytes, scope);
        if evicted > 0 {
            std::thread::sleep(FREEING_TIME);
            let gained = disk::space(&self.path)?.free.saturating_sub(space.free);
            pressure.evicted(evicted, gained, Instant::now());
        }
        Ok(())
    }

    fn measure_runtime_disk(&self) {
        let folder = disk::nearest_existing(self.runtime_folder.get().unwrap_or(&self.path));
        let (Ok(space), Some(store)) = (disk::space(folder), self.stores().pop()) else {
            return;
        };
        let evictable = if self.contains(folder) {
            self.evictable()
        } else {
            0
        };
        store
            .metrics
            .runtime_disk(space.total, self.reserve.room_for_runtime(space, evictable));
    }

    /// The time until the next measurement, within which no disk can reach its reserve.
    fn measure_interval(&self) -> Duration {
        let room = |path: &PathBuf| {
            disk::space(path).map_or(0, |space| {
                space.free.saturating_sub(self.reserve.bytes(space))
            })
        };
        let least = self
            .runtime_folder
            .get()
            .map_or(u64::MAX, room)
            .min(room(&self.path));
        Duration::from_secs(least / MAX_WRITE_RATE)
            .clamp(*MEASURE_INTERVALS.start(), *MEASURE_INTERVALS.end())
    }

    /// Whether the runtime's own disk has less than the share to keep free.
    fn is_runtime_short(&self) -> bool {
        let (DiskReserve::KeepFree(_), Some(folder)) = (self.reserve, self.runtime_folder.get())
        else {
            return false;
        };
        disk::space(folder).is_ok_and(|space| self.reserve.shortage(space, 0) > 0)
    }
}

pub(super) fn full(
    path: &Path,
    reserve: DiskReserve,
    space: DiskSpace,
    evictable: u64,
) -> Option<StoreError> {
    let wanted = reserve.unreachable(space, evictable)?;
    Some(StoreError::DiskFull {
        path: path.to_owned(),
        wanted_mib: wanted.div_ceil(1 << 20),
    })
}

impl StoreInner {
    /// Cancels the largest running download. Its clients retry, and the content is then passed
    /// through.
    fn cancel_download(&self) -> Option<u64> {
        let live = self.ledger.lock().live();
        let mut live: Vec<_> = live.iter().filter_map(Weak::upgrade).collect();
        live.sort_by_key(|download| std::cmp::Reverse(download.size()));
        let size = live.iter().find(|download| download.cancel())?.size();
        tracing::warn!(
            size,
            "cancelled a download, because other programs need the disk"
        );
        Some(size)
    }

    fn evict_irreplaceable(&self) -> Option<u64> {
        self.evict_one(|ledger| {
            let victim = ledger.next_victim_for_workloads()?;
            let digest = victim.digest();
            tracing::warn!(%digest, "evicting irreplaceable content, because other programs need the disk");
            Some(victim)
        })
    }
}

/// Runs until the disk's last store is closed.
fn keep_reserve(disk: Weak<SharedDisk>) -> RepeatedWork {
    let (mut pressure, mut was_full) = (DiskPressure::default(), false);
    Box::new(move |_| {
        let disk = disk.upgrade()?;
        let interval = disk.measure_interval();
        // The stores report a directory that is missing.
        if disk.relieve(&mut pressure).is_err() {
            return Some(interval);
        }
        disk.measure_demand(&pressure);
        disk.measure_runtime_disk();
        let problem = disk.problem();
        match &problem {
            Some(error) if !was_full => tracing::warn!(%error, "the disk is full"),
            None if was_full => tracing::info!("the disk has room again"),
            Some(_) | None => {}
        }
        was_full = problem.is_some();
        Some(interval)
    })
}
