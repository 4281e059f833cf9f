//! The free space that the stores leave on their disk for other programs, and when they evict to
//! restore it. Pure.
//!
//! The reserve is a fifth of a disk that workloads use. Elsewhere the default is a twentieth of the
//! disk or 2 GiB, whichever is more, but at most a quarter of the available space. All content
//! enters a store through `reserve_room`.
//!
//! Imported images may have no other source, so they stay longer. The node copies them to other
//! nodes when free space is 2 points below the reserve, and evicts them at 4.5 points below. Both
//! marks are at least half of the reserve.

use std::time::Duration;

use tokio::time::Instant;

use super::disk::DiskSpace;

/// The minimum of the default reserve, which is otherwise a twentieth of the disk.
const MIN_RESERVE: u64 = 2 << 30;
/// The percent to keep free on a disk that workloads use. By default the kubelet evicts pods
/// below 15.
pub const BESIDE_WORKLOADS: u32 = 20;
/// Whatever the reserve is, a disk is full with less free space than this and than a hundredth of
/// its size.
const FULL_BELOW: u64 = 1 << 30;
/// How long a shortage lasts before running downloads and irreplaceable blobs are given up. Most
/// downloads end sooner, and the kubelet measures the disk every ten seconds.
const GRACE: Duration = Duration::from_secs(5);
/// How long evicted bytes that have not become free count as free: readers have the files open, or
/// the file system frees blocks later. Evicting for them again would empty the store in vain.
const FREEING_DEADLINE: Duration = Duration::from_secs(10);

/// How far imported content may reach into the reserve, in thousandths of the disk, before other
/// nodes take copies of it and before it is evicted. The reserve is meant to be five percent above
/// the kubelet's threshold.
const HAND_OVER_DEPTH: u64 = 20;
const YIELD_DEPTH: u64 = 45;

/// What other programs need of the room that counted copies of imports take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RoomDemand {
    /// They may need it soon.
    pub is_near: bool,
    /// They need this much now.
    pub bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DiskReserve {
    /// Bytes, fixed at the start. Running downloads and irreplaceable blobs stay.
    Default(u64),
    /// Percent of the disk. Everything but imported content is evicted for it.
    KeepFree(u32),
}

/// What an eviction may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EvictionScope {
    /// Content that is neither irreplaceable nor being downloaded.
    Cache,
    /// Then running downloads, and last irreplaceable content that is not a counted copy of an
    /// import.
    Everything,
}

impl DiskReserve {
    /// The reserve on a disk of which the store takes `used` bytes.
    pub(super) fn new(keep_free: Option<u32>, space: DiskSpace, used: u64) -> Self {
        let available = space.free.saturating_add(used);
        let default = (space.total / 20).max(MIN_RESERVE).min(available / 4);
        keep_free.map_or(Self::Default(default), Self::KeepFree)
    }

    pub(super) fn bytes(self, space: DiskSpace) -> u64 {
        match self {
            Self::Default(bytes) => bytes,
            Self::KeepFree(percent) => space.total / 100 * u64::from(percent),
        }
    }

    /// The bytes that are missing for the reserve once `needed` more are taken.
    pub(super) fn shortage(self, space: DiskSpace, needed: u64) -> u64 {
        let wanted = self.bytes(space).saturating_add(needed);
        wanted.saturating_sub(space.free)
    }

    /// What a container runtime can write before it comes near the kubelet's thresholds, once
    /// `evictable` bytes are free.
    pub(super) fn room_for_runtime(self, space: DiskSpace, evictable: u64) -> u64 {
        let reserve = match self {
            Self::Default(_) => Self::KeepFree(BESIDE_WORKLOADS),
            Self::KeepFree(_) => self,
        };
        space
            .free
            .saturating_add(evictable)
            .saturating_sub(reserve.bytes(space))
    }

    pub(super) fn is_near_eviction(self, space: DiskSpace) -> bool {
        self.room_for_runtime(space, space.total / 1000 * YIELD_DEPTH) == 0
    }

    /// The free space that is wanted, if evicting `evictable` bytes would not reach it.
    pub(super) fn unreachable(self, space: DiskSpace, evictable: u64) -> Option<u64> {
        let wanted = self.bytes(space).max((space.total / 100).min(FULL_BELOW));
        (space.free.saturating_add(evictable) < wanted).then_some(wanted)
    }
}

/// The course of a shortage that other programs cause.
#[derive(Debug, Default)]
pub(super) struct DiskPressure {
    short_since: Option<Instant>,
    /// Evicted bytes that are not free yet, and until when they are expected.
    expected: Option<(u64, Instant)>,
}

impl DiskPressure {
    /// The bytes to evict now, if any.
    pub(super) fn measured(
        &mut self,
        reserve: DiskReserve,
        space: DiskSpace,
        now: Instant,
    ) -> Option<(u64, EvictionScope)> {
        let shortage = reserve.shortage(space, 0);
        if shortage == 0 {
            *self = Self::default();
            return None;
        }
        let lasted = now - *self.short_since.get_or_insert(now);
        let scope = match reserve {
            DiskReserve::KeepFree(_) if lasted >= GRACE => EvictionScope::Everything,
            DiskReserve::KeepFree(_) | DiskReserve::Default(_) => EvictionScope::Cache,
        };
        self.expected = self.expected.filter(|(_, deadline)| now < *deadline);
        let bytes = shortage.saturating_sub(self.expected.map_or(0, |(bytes, _)| bytes));
        (bytes > 0).then_some((bytes, scope))
    }

    /// The demand that is left once the stores have evicted `others`, which is all but their
    /// counted copies.
    pub(super) fn demand(
        &self,
        reserve: DiskReserve,
        space: DiskSpace,
        others: u64,
        now: Instant,
    ) -> RoomDemand {
        let (DiskReserve::KeepFree(_), Some(since)) = (reserve, self.short_since) else {
            return RoomDemand::default();
        };
        let free = space.free + others + self.expected.map_or(0, |(bytes, _)| bytes);
        let wanted = reserve.bytes(space);
        let lacking = |depth: u64| {
            let floor = wanted.saturating_sub(space.total / 1000 * depth);
            floor.max(wanted / 2).saturating_sub(free)
        };
        RoomDemand {
            is_near: lacking(HAND_OVER_DEPTH) > 0,
            bytes: if now - since >= GRACE {
                lacking(YIELD_DEPTH)
            } else {
                0
            },
        }
    }

    /// Evicting `evicted` bytes has raised the free space by `gained`.
    pub(super) fn evicted(&mut self, evicted: u64, gained: u64, now: Instant) {
        if gained < evicted / 2 {
            let (bytes, _) = self.expected.get_or_insert((0, now + FREEING_DEADLINE));
            *bytes += evicted - gained;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::EvictionScope::{Cache, Everything};
    use super::*;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    fn space(free: u64, total: u64) -> DiskSpace {
        DiskSpace { free, total }
    }

    #[test]
    fn reserves_suit_large_and_small_disks() {
        for (keep_free, free, total, used, expected) in [
            (None, 900 * GIB, 1000 * GIB, 0, 50 * GIB),
            (None, 20 * GIB, 20 * GIB, 0, 2 * GIB),
            (None, 64 * MIB, 64 * MIB, 0, 16 * MIB),
            (None, 0, 100 * GIB, 40 * GIB, 5 * GIB),
            (Some(20), 90 * GIB, 100 * GIB, 0, 20 * GIB),
            (Some(20), GIB, 100 * GIB, 0, 20 * GIB),
            (Some(0), GIB, 100 * GIB, 0, 0),
        ] {
            let space = space(free, total);
            let reserve = DiskReserve::new(keep_free, space, used);
            assert_eq!(reserve.bytes(space), expected, "{keep_free:?}, {space:?}");
        }
    }

    #[test]
    fn a_disk_is_full_if_eviction_cannot_restore_the_reserve() {
        let (fifth, tight) = (DiskReserve::KeepFree(20), space(15 * GIB, 100 * GIB));
        assert_eq!(fifth.unreachable(tight, 5 * GIB), None);
        assert_eq!(fifth.unreachable(tight, 4 * GIB), Some(20 * GIB));
        // A store that starts on a full disk has no reserve.
        let full = space(0, 100 * GIB);
        assert_eq!(
            DiskReserve::new(None, full, 0).unreachable(full, 0),
            Some(GIB)
        );
    }

    #[test]
    fn only_a_lasting_shortage_of_the_set_reserve_takes_everything() {
        let start = Instant::now();
        for (reserve, last) in [
            (DiskReserve::KeepFree(20), Everything),
            (DiskReserve::Default(20), Cache),
        ] {
            let mut pressure = DiskPressure::default();
            let mut measured = |free, at| pressure.measured(reserve, space(free, 100), start + at);
            assert_eq!(measured(17, Duration::ZERO), Some((3, Cache)));
            assert_eq!(measured(20, GRACE / 2), None);
            assert_eq!(measured(19, GRACE), Some((1, Cache)));
            assert_eq!(measured(19, GRACE * 2), Some((1, last)));
        }
    }

    #[test]
    fn imports_yield_only_just_before_the_kubelet_acts() {
        let start = Instant::now();
        let fifth = DiskReserve::KeepFree(20);
        for (reserve, free, others, lasted, is_near, bytes) in [
            (fifth, 190, 0, GRACE, false, 0),
            (fifth, 160, 0, GRACE, true, 0),
            (fifth, 150, 0, GRACE, true, 5),
            (fifth, 150, 0, GRACE / 2, true, 0),
            (fifth, 100, 90, GRACE, false, 0),
            (DiskReserve::KeepFree(4), 10, 0, GRACE, true, 10),
            (DiskReserve::Default(200), 0, 0, GRACE, false, 0),
        ] {
            let mut pressure = DiskPressure::default();
            pressure.measured(reserve, space(free, 1000), start);
            let demand = pressure.demand(reserve, space(free, 1000), others, start + lasted);
            assert_eq!(demand, RoomDemand { is_near, bytes }, "{reserve:?}, {free}");
        }
    }

    #[test]
    fn bytes_that_are_freed_late_are_not_evicted_twice() {
        let (now, reserve) = (Instant::now(), DiskReserve::Default(20));
        let mut pressure = DiskPressure::default();
        pressure.evicted(10, 0, now);
        let mut measured = |free, at| pressure.measured(reserve, space(free, 100), at);
        assert_eq!(measured(10, now), None);
        assert_eq!(measured(7, now), Some((3, Cache)), "a program writes on");
        assert_eq!(measured(10, now + FREEING_DEADLINE), Some((10, Cache)));
    }
}
