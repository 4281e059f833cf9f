//! Measures one request of a pull, from its arrival to the end of its response.

use std::ops::Range;
use std::sync::Arc;

use darner_mirror_content::held_manifest::HeldManifest;
use darner_mirror_content::observer::{ObservedRequest, PullClient, PullObserver, PullTarget};
use darner_mirror_content::{Descriptor, ResolutionReason};
use darner_mirror_download::waits::Bottleneck;
use darner_proto::amounts::{ByteSource, SourceBytes, WaitTimes};
use darner_proto::name::Repository;
use darner_proto_reports::pulls::{PullId, PullKind, PullProblem, bounded_text};
use darner_service::clock::now_ms;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use crate::PullRecorder;
use crate::grouping::{LayerRead, ManifestListing, RequestStart, RequestSummary};
use crate::meter::{ContentKey, DownloadMeter};

/// Parsed manifests that are kept, so that a warm pull parses none.
const MAX_LISTINGS: usize = 256;
/// The bytes of a file are added to the totals in steps of this size, and at its end.
const FILE_STEP: u64 = 256 << 10;

/// The request ends when this is dropped.
#[derive(Debug)]
struct PullRequest {
    recorder: PullRecorder,
    number: u64,
    open: Arc<Mutex<OpenRequest>>,
}

#[derive(Debug)]
pub(crate) struct OpenRequest {
    summary: RequestSummary,
    kind: PullKind,
    /// `None` stands for the content, whose download knows the cause.
    waits_for: Option<Bottleneck>,
    since: u64,
    waited_for_content: u64,
    /// How long the process had been starved of CPU time when the request began.
    starved_before: u64,
    is_private: bool,
    /// The download that was running when the request began to read, and its waits until then.
    joined: Option<(Arc<DownloadMeter>, WaitTimes)>,
    /// The counter of served bytes, for a range that may overlap others.
    pub(crate) served: Option<Counter>,
}

/// A response with a file outside any pull.
#[derive(Debug)]
struct ServedFile {
    recorder: PullRecorder,
    key: ContentKey,
    began_at: u64,
    uncounted: u64,
}

impl PullObserver for PullRecorder {
    fn begin(
        &self,
        client: PullClient<'_>,
        repository: &Repository,
        target: PullTarget,
    ) -> Arc<dyn ObservedRequest> {
        let unix_ms = now_ms();
        let mut state = self.0.state.lock();
        state.last_request += 1;
        let (number, now) = (state.last_request, self.now());
        let start = RequestStart {
            key: client.key,
            kind: client.kind,
            client: client.name,
            repository,
            target,
            unused_id: PullId::new(self.hash(number)),
            unix_ms,
        };
        let open = Arc::new(Mutex::new(OpenRequest {
            summary: state.grouping.begin(now, start),
            kind: client.kind,
            waits_for: Some(Bottleneck::Registry),
            since: now,
            waited_for_content: 0,
            starved_before: self.0.starvation.lock().total(),
            is_private: false,
            joined: None,
            served: None,
        }));
        state.open.insert(number, open.clone());
        if let Some(ended) = state.grouping.evict() {
            self.keep(&mut state, ended);
        }
        Arc::new(PullRequest {
            recorder: self.clone(),
            number,
            open,
        })
    }

    fn file_counter(&self, file: &Descriptor) -> Box<dyn FnMut(u64) + Send> {
        let mut file = ServedFile {
            recorder: self.clone(),
            key: (file.digest, file.is_private()),
            began_at: self.now(),
            uncounted: 0,
        };
        Box::new(move |bytes| file.add(bytes))
    }
}

impl PullRecorder {
    fn listing(&self, manifest: &Descriptor) -> Arc<ManifestListing> {
        if let Some(known) = self.0.listings.lock().get(&manifest.digest) {
            return known.clone();
        }
        let digest = manifest.registry_digest();
        if manifest.manifest_bytes().is_empty() {
            // Like an index, it may lead to any layer.
            return Arc::new(ManifestListing::new(digest, true, []));
        }
        let listing = Arc::new(
            match HeldManifest::read(&digest, &manifest.manifest_bytes()) {
                HeldManifest::Image(image) => {
                    ManifestListing::new(digest, false, image.blobs.iter().map(|blob| &blob.digest))
                }
                HeldManifest::Index(entries) => {
                    ManifestListing::new(digest, true, entries.iter().map(|(digest, _)| digest))
                }
                HeldManifest::Other => ManifestListing::new(digest, false, []),
            },
        );
        let mut listings = self.0.listings.lock();
        if listings.len() == MAX_LISTINGS {
            listings.clear();
        }
        listings.insert(manifest.digest, listing.clone());
        listing
    }
}

impl ObservedRequest for PullRequest {
    fn pull_id(&self) -> PullId {
        self.open.lock().summary.pull
    }

    fn wait_for(&self, bottleneck: Bottleneck) {
        self.open
            .lock()
            .switch(self.recorder.now(), Some(bottleneck));
    }

    fn wait_for_content(&self) {
        self.open.lock().switch(self.recorder.now(), None);
    }

    fn has_waited_for(&self, bottleneck: Bottleneck) {
        self.open.lock().waits_for = Some(bottleneck);
    }

    fn resolved(&self, content: &Descriptor) {
        let listing = content
            .manifest
            .as_ref()
            .map(|_| self.recorder.listing(content));
        let (pull, is_private) = (self.open.lock().summary.pull, content.is_private());
        if let Some(repository) = content.repository() {
            let grouping = &mut self.recorder.0.state.lock().grouping;
            grouping.resolved(pull, repository, is_private, listing);
        }
    }

    fn explain(&self, reason: ResolutionReason) {
        self.open.lock().summary.resolution = reason.as_str();
    }

    fn read(&self, layer: &Descriptor, ranges: &[Range<u64>]) {
        let (now, key) = (self.recorder.now(), (layer.digest, layer.is_private()));
        let mut open = self.open.lock();
        open.switch(now, None);
        open.is_private = layer.is_private();
        if open.summary.layer.is_none() {
            open.joined = self.recorder.meter_since(&key, now).map(|meter| {
                let before = meter.waits(now).times;
                (meter, before)
            });
        }
        open.summary.layer = Some(LayerRead::new(layer.digest, layer.size, ranges));
    }

    fn count_without_overlap(&self, served: Counter) -> Option<Counter> {
        let open = &mut *self.open.lock();
        let Some(layer) = &mut open.summary.layer else {
            return Some(served);
        };
        layer.may_overlap = true;
        open.served = Some(served);
        None
    }

    fn sent(&self, bytes: u64) {
        if let Some(layer) = &mut self.open.lock().summary.layer {
            // The headers of a multipart response are no content.
            layer.sent = layer.wanted.min(layer.sent + bytes);
        }
    }

    fn answered(&self) {
        let mut open = self.open.lock();
        open.summary.is_answered = true;
        open.switch(self.recorder.now(), Some(Bottleneck::Client));
    }

    fn fail(&self, problem: PullProblem, detail: &str) {
        let summary = &mut self.open.lock().summary;
        summary
            .problem
            .get_or_insert_with(|| (problem, bounded_text(detail)));
    }
}

impl Drop for PullRequest {
    fn drop(&mut self) {
        let mut state = self.recorder.0.state.lock();
        state.open.remove(&self.number);
        let (now, open) = (self.recorder.now(), self.open.lock());
        let bytes = state.grouping.end(now, &open.summary(&self.recorder, now));
        if let Some((served, layer)) = open.served.as_ref().zip(open.summary.layer.as_ref()) {
            let key = (open.summary.pull, layer.digest);
            let counted = state.counted_ranges.remove(&key).unwrap_or(0);
            served.inc_by(bytes.saturating_sub(counted));
            // The rest belongs to the layer's other open ranges.
            if counted > bytes {
                state.counted_ranges.insert(key, counted - bytes);
            }
        }
    }
}

impl OpenRequest {
    fn switch(&mut self, now: u64, next: Option<Bottleneck>) {
        let time = now.saturating_sub(std::mem::replace(&mut self.since, now));
        match std::mem::replace(&mut self.waits_for, next) {
            Some(bottleneck) => self.summary.waits.book(bottleneck, time),
            None => self.waited_for_content += time,
        }
    }

    /// The request as if it ended now.
    pub(crate) fn summary(&self, recorder: &PullRecorder, now: u64) -> RequestSummary {
        let mut summary = self.summary.clone();
        let (present, mut for_content) = (now.saturating_sub(self.since), self.waited_for_content);
        match self.waits_for {
            Some(bottleneck) => summary.waits.book(bottleneck, present),
            None => for_content += present,
        }
        let Some(layer) = &mut summary.layer else {
            summary.waits.book(Bottleneck::Registry, for_content);
            return summary;
        };
        let key = (layer.digest, self.is_private);
        let of_pull = recorder.downloaded_since(&key, summary.pull_began_at);
        layer.sources = sources(of_pull);
        if let Some(meter) = of_pull.and_then(|_| recorder.meter_since(&key, summary.pull_began_at))
        {
            layer.peers = meter.peers();
        }
        if let Some(bytes) = of_pull.filter(|_| self.kind == PullKind::Preheat) {
            layer.sent = layer.sent.max(bytes.total()).min(layer.wanted);
        }
        match recorder.meter_since(&key, summary.began_at) {
            None => summary.waits.book(Bottleneck::Disk, for_content),
            Some(meter) => {
                let joined = self
                    .joined
                    .as_ref()
                    .filter(|(joined, _)| Arc::ptr_eq(joined, &meter));
                let before = joined.map(|(_, before)| *before).unwrap_or_default();
                let waits = meter.waits(now);
                summary.waits.add(
                    waits.times.since(&before).scaled_to(for_content),
                    waits.limit.0,
                );
            }
        }
        let starved = recorder.0.starvation.lock().total() - self.starved_before;
        summary.waits.times = with_starvation(summary.waits.times, starved);
        summary
    }
}

/// To a process that is not running, the disk, other nodes and its client all seem slow. So the
/// time for which it was `starved` is taken from those waits. A limit would have delayed the
/// request in any case.
fn with_starvation(waits: WaitTimes, starved: u64) -> WaitTimes {
    let others = WaitTimes { limit: 0, ..waits };
    let cpu = starved.saturating_sub(waits.limit).min(others.total());
    WaitTimes {
        limit: waits.limit,
        cpu,
        ..others.scaled_to(others.total() - cpu)
    }
}

/// The proportions of the sources of content with this download, or without one.
fn sources(download: Option<SourceBytes>) -> SourceBytes {
    match download {
        None => SourceBytes::of(ByteSource::Store, 1),
        // Only a node that reads upstream sends bytes before it has a whole piece.
        Some(bytes) if bytes.total() == 0 => SourceBytes::of(ByteSource::Registry, 1),
        Some(bytes) => bytes,
    }
}

impl ServedFile {
    fn add(&mut self, bytes: u64) {
        self.uncounted += bytes;
        if self.uncounted >= FILE_STEP {
            self.count();
        }
    }

    fn count(&mut self) {
        let download = self.recorder.downloaded_since(&self.key, self.began_at);
        let served = sources(download).scaled_to(std::mem::take(&mut self.uncounted));
        self.recorder.0.metrics.served(served.total());
        let mut state = self.recorder.0.state.lock();
        state.add_to_totals(|totals, hour| totals.add_served(hour, None, served));
    }
}

impl Drop for ServedFile {
    fn drop(&mut self) {
        self.count();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn starvation_takes_its_time_from_all_waits_but_limits() {
        let waits = |disk, peer, cpu| WaitTimes {
            limit: 10,
            disk,
            peer,
            cpu,
            ..WaitTimes::default()
        };
        for (starved, expected) in [
            (0, waits(60, 20, 0)),
            (70, waits(15, 5, 60)),
            (999, waits(0, 0, 80)),
        ] {
            assert_eq!(with_starvation(waits(60, 20, 0), starved), expected);
        }
    }
}
