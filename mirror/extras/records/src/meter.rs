//! Measures a download or a pass-through: its bytes by source, and what it waits for.
//!
//! A meter outlasts its download, so that a layer that was prefetched for a pull does not count as
//! one from the store.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use darner_mirror_download::observer::{DownloadObserver, ObservedDownload};
use darner_mirror_download::waits::{DownloadWaits, NamedWaits};
use darner_proto::amounts::{ByteSource, SourceBytes};
use darner_proto::digest::Digest;
use darner_proto::file::ContentOrigin;
use darner_proto::id::HostId;
use darner_proto::name::Repository;
use darner_proto_reports::pulls::bounded_text;
use parking_lot::Mutex;
use tokio::time::Instant;
use url::{Position, Url};

use crate::peer_bytes::PeerBytes;
use crate::{PullRecorder, micros};

/// Meters of ended downloads that are kept, and names of files.
const MAX_REMEMBERED: usize = 1024;

/// A digest, and whether the content is private.
pub(crate) type ContentKey = (Digest, bool);

#[derive(Debug, Default)]
pub(crate) struct RecentMeters {
    by_content: HashMap<ContentKey, Arc<DownloadMeter>>,
    /// The oldest first.
    ended: VecDeque<Arc<DownloadMeter>>,
    /// The store keeps no URLs.
    file_names: VecDeque<(Digest, String)>,
    preheats: Vec<Weak<HashSet<ContentKey>>>,
}

/// While this exists, new downloads of its content count as preheated, also those for other nodes.
pub type PreheatedContent = Arc<HashSet<ContentKey>>;

#[derive(Debug)]
pub(crate) struct DownloadMeter {
    key: ContentKey,
    repository: Option<Repository>,
    epoch: Instant,
    began_at: u64,
    state: Mutex<DownloadMeterState>,
}

#[derive(Debug, Default)]
struct DownloadMeterState {
    /// Of the latest download. A pass-through has one for each range.
    waits: Arc<DownloadWaits>,
    earlier_waits: NamedWaits,
    bytes: SourceBytes,
    sent_by_registry: u64,
    /// The fetched and the preheated bytes that are in the node's totals.
    counted: [SourceBytes; 2],
    peers: PeerBytes,
    /// Concurrent pass-throughs of one content share a meter.
    users: usize,
    is_preheat: bool,
    /// When it had all pieces. Storing them may outlast the pull.
    complete_at: Option<u64>,
    ended_at: Option<u64>,
}

/// Keeps a meter running. When the last one is dropped, the remaining bytes are added to the node's
/// totals.
#[derive(Debug)]
struct MeteredDownload {
    meter: Arc<DownloadMeter>,
    recorder: PullRecorder,
    has_ended: AtomicBool,
}

impl DownloadObserver for PullRecorder {
    fn begin_download(
        &self,
        digest: Digest,
        is_private: bool,
        origin: Option<&ContentOrigin>,
    ) -> Box<dyn ObservedDownload> {
        let (key, mut meters) = ((digest, is_private), self.0.meters.lock());
        let running = meters.by_content.get(&key);
        let running = running.filter(|meter| meter.state.lock().users > 0);
        let meter = running.cloned().unwrap_or_else(|| {
            Arc::new(DownloadMeter {
                key,
                repository: origin.and_then(ContentOrigin::repository).cloned(),
                epoch: self.0.epoch,
                began_at: self.now(),
                state: Mutex::new(DownloadMeterState {
                    is_preheat: meters
                        .preheats
                        .iter()
                        .filter_map(Weak::upgrade)
                        .any(|it| it.contains(&key)),
                    ..DownloadMeterState::default()
                }),
            })
        });
        meter.state.lock().users += 1;
        meters.by_content.insert(key, meter.clone());
        if let Some(ContentOrigin::File(file)) = origin
            && let Ok(url) = Url::parse(&file.url)
        {
            let name = bounded_text(&url[Position::BeforeHost..Position::AfterPath]);
            meters.file_names.truncate(MAX_REMEMBERED - 1);
            meters.file_names.push_front((digest, name));
        }
        Box::new(MeteredDownload {
            meter,
            recorder: self.clone(),
            has_ended: AtomicBool::new(false),
        })
    }
}

impl PullRecorder {
    /// Counts downloads of `content` as preheated, also those that have begun within the last
    /// `head_start`.
    pub fn preheat(&self, content: HashSet<ContentKey>, head_start: Duration) -> PreheatedContent {
        let (content, since) = (
            Arc::new(content),
            self.now().saturating_sub(micros(head_start)),
        );
        let (mut meters, mut ended) = (self.0.meters.lock(), Vec::new());
        meters.preheats.retain(|it| it.strong_count() > 0);
        meters.preheats.push(Arc::downgrade(&content));
        let latest = content.iter().filter_map(|key| meters.by_content.get(key));
        for meter in latest.filter(|meter| meter.began_at >= since) {
            let mut state = meter.state.lock();
            if !std::mem::replace(&mut state.is_preheat, true) && state.ended_at.is_some() {
                ended.push(meter.clone());
            }
        }
        drop(meters);
        ended.iter().for_each(|meter| self.add_download(meter));
        content
    }

    /// Adds what running downloads have fetched so far to the totals, since a killed node never
    /// ends them.
    pub(crate) fn add_running_downloads(&self) {
        let meters = self.0.meters.lock();
        let all = meters.by_content.values();
        let running = Vec::from_iter(all.filter(|it| it.state.lock().users > 0).cloned());
        drop(meters);
        running.iter().for_each(|meter| self.add_download(meter));
    }

    fn add_download(&self, meter: &DownloadMeter) {
        let name = meter.repository.clone().map(|name| (name, meter.key.1));
        let uncounted = meter.state.lock().take_uncounted();
        let [fetched, preheated] = uncounted.map(|it| SourceBytes { store: 0, ..it });
        self.0.metrics.preheated(preheated);
        let mut state = self.0.state.lock();
        state.add_to_totals(|totals, hour| {
            totals.add_fetched(hour, name.clone(), fetched, preheated)
        });
    }

    /// Host and path of the files that this process has downloaded last.
    pub fn file_names(&self) -> HashMap<Digest, String> {
        self.0.meters.lock().file_names.iter().cloned().collect()
    }

    /// The meter of the content's latest download, unless that had ended at `time`.
    pub(crate) fn meter_since(&self, key: &ContentKey, time: u64) -> Option<Arc<DownloadMeter>> {
        let meter = self.0.meters.lock().by_content.get(key)?.clone();
        let ended_at = meter.state.lock().ended_at;
        ended_at.is_none_or(|at| at > time).then_some(meter)
    }

    /// The bytes of the content's latest download, unless the node had them all at `time`.
    pub(crate) fn downloaded_since(&self, key: &ContentKey, time: u64) -> Option<SourceBytes> {
        let meter = self.meter_since(key, time)?;
        let state = meter.state.lock();
        state
            .complete_at
            .is_none_or(|at| at > time)
            .then_some(state.bytes)
    }
}

impl ObservedDownload for MeteredDownload {
    fn end(&self) {
        if self.has_ended.swap(true, Ordering::Relaxed) {
            return;
        }
        let Some(discarded) = self.recorder.0.meters.lock().release(&self.meter) else {
            return;
        };
        self.recorder.0.metrics.discarded(discarded);
        self.recorder.add_download(&self.meter);
    }

    fn received(&self, source: ByteSource, bytes: u64) {
        self.meter.state.lock().bytes[source] += bytes;
        self.recorder.0.metrics.received(source, bytes);
    }

    fn peer_sent(&self, peer: &HostId, bytes: u64) {
        self.meter.state.lock().peers.add(peer, bytes);
    }

    fn registry_sent(&self, bytes: u64) {
        self.meter.state.lock().sent_by_registry += bytes;
    }

    fn observe(&self, waits: Arc<DownloadWaits>) {
        let mut state = self.meter.state.lock();
        let earlier = std::mem::replace(&mut state.waits, waits).totals(Instant::now());
        state.earlier_waits.add(earlier.times, earlier.limit.0);
        state.complete_at = None;
    }

    fn completed(&self) {
        self.meter.state.lock().complete_at = Some(self.meter.now());
    }
}

impl Drop for MeteredDownload {
    fn drop(&mut self) {
        self.end();
    }
}

impl RecentMeters {
    /// Returns the registry's bytes that the download has discarded, if the meter's last user has
    /// left.
    fn release(&mut self, meter: &Arc<DownloadMeter>) -> Option<u64> {
        let mut state = meter.state.lock();
        state.users -= 1;
        if state.users > 0 {
            return None;
        }
        state.ended_at = Some(meter.now());
        self.ended.push_back(meter.clone());
        if self.ended.len() > MAX_REMEMBERED
            && let Some(oldest) = self.ended.pop_front()
            && let Some(latest) = self.by_content.get(&oldest.key)
            && Arc::ptr_eq(latest, &oldest)
        {
            self.by_content.remove(&oldest.key);
        }
        Some(state.sent_by_registry.saturating_sub(state.bytes.registry))
    }
}

impl DownloadMeterState {
    /// The fetched and the preheated bytes since the last call.
    fn take_uncounted(&mut self) -> [SourceBytes; 2] {
        let fetched = self.fetched();
        let preheated = if self.is_preheat {
            fetched
        } else {
            SourceBytes::default()
        };
        let before = std::mem::replace(&mut self.counted, [fetched, preheated]);
        [fetched.since(&before[0]), preheated.since(&before[1])]
    }

    /// What the download has cost, which may be more than it has kept.
    fn fetched(&self) -> SourceBytes {
        SourceBytes {
            registry: self.bytes.registry.max(self.sent_by_registry),
            ..self.bytes
        }
    }
}

impl DownloadMeter {
    pub(crate) fn peers(&self) -> PeerBytes {
        self.state.lock().peers.clone()
    }

    pub(crate) fn waits(&self, now: u64) -> NamedWaits {
        let state = self.state.lock();
        let until = self.epoch + Duration::from_micros(state.ended_at.unwrap_or(now));
        let mut waits = state.waits.totals(until);
        waits.add(state.earlier_waits.times, state.earlier_waits.limit.0);
        waits
    }

    fn now(&self) -> u64 {
        micros(self.epoch.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use darner_service::metrics::MetricsRegistry;
    use darner_service_directory::pulls::PullsSource as _;

    use super::*;

    #[test]
    fn each_report_has_the_new_bytes_of_a_running_download() {
        let recorder = PullRecorder::new(&MetricsRegistry::default());
        let reported = || {
            let traffic = recorder.take_report().traffic;
            Vec::from_iter(
                traffic
                    .iter()
                    .map(|it| [it.fetched.registry, it.preheated.registry]),
            )
        };
        let digest = Digest::sha256(b"a");
        let download = recorder.begin_download(digest, true, None);
        download.registry_sent(7);
        assert_eq!(reported(), [[7, 0]]);
        assert!(reported().is_empty());
        let _preheat = recorder.preheat([(digest, true)].into(), Duration::from_secs(3600));
        download.registry_sent(9);
        download.received(ByteSource::Registry, 16);
        drop(download);
        assert_eq!(reported(), [[9, 16]]);
    }

    #[test]
    fn a_download_counts_as_preheated_once_and_only_within_its_job() {
        let recorder = PullRecorder::new(&MetricsRegistry::default());
        let digest = Digest::sha256(b"a");
        let download = |bytes| {
            recorder
                .begin_download(digest, false, None)
                .received(ByteSource::Registry, bytes)
        };
        let preheat = |head_start| recorder.preheat([(digest, false)].into(), head_start);
        let preheated = || -> u64 {
            recorder
                .list()
                .traffic
                .iter()
                .map(|it| it.preheated.registry)
                .sum()
        };
        download(1);
        let downloaded_at = recorder.now();
        while recorder.now() == downloaded_at {}
        let running = preheat(Duration::ZERO);
        download(2);
        drop(running);
        download(4);
        assert_eq!(preheated(), 2);
        for _ in 0..2 {
            preheat(Duration::from_secs(3600));
            assert_eq!(preheated(), 6);
        }
    }
}
