//! Adds fast unpacking to the record of its pull, and counts its layers.
//!
//! The process that unpacks reports how many layers it leaves to containerd. Where it cannot,
//! containerd's own requests for layers are counted instead.

use std::time::Duration;

use darner_proto_reports::pulls::{FastUnpack, PullId, bounded_text};
use darner_service::fast_unpack::{LayerCounts, UnpackObstacle};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

use crate::PullRecorder;

/// Keeps the pull running until it is dropped. It is no request, so it takes no share of the waits
/// of the layers' requests.
#[derive(Debug)]
pub struct RecordedUnpack {
    recorder: PullRecorder,
    pull: PullId,
    began_at: u64,
    pub layers: u64,
    pub counts: Option<LayerCounts>,
    pub reason: String,
    pub obstacle: UnpackObstacle,
    /// The time in which the image has waited for unpacking, and not for its download.
    pub waited: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ObstacleLabel {
    reason: &'static str,
}

darner_service::metrics! {
    #[derive(Debug)]
    pub(crate) struct UnpackMetrics {
        unpacked: Counter = ("fast_unpack_layers", "Layers that fast unpacking has unpacked"),
        left: Family<ObstacleLabel, Counter> = (
            "fast_unpack_left_layers",
            "Layers that fast unpacking has left to containerd, by reason"
        ),
    }
}

impl UnpackMetrics {
    fn leave(&self, layers: u64, obstacle: UnpackObstacle) {
        if layers > 0 {
            let reason = obstacle.as_str();
            self.left
                .get_or_create(&ObstacleLabel { reason })
                .inc_by(layers);
        }
    }
}

impl PullRecorder {
    pub fn begin_unpack(&self, pull: PullId) -> RecordedUnpack {
        self.0.state.lock().grouping.begin_unpack(pull);
        let reason = "the client has stopped waiting".to_owned();
        RecordedUnpack {
            recorder: self.clone(),
            pull,
            began_at: self.now(),
            layers: 0,
            counts: None,
            reason,
            obstacle: UnpackObstacle::Cancelled,
            waited: Duration::ZERO,
        }
    }

    /// Notes that containerd has begun to download a layer itself, on a node with fast unpacking.
    pub fn containerd_fetches_layer(&self, pull: PullId) {
        let uncounted = self.0.state.lock().grouping.containerd_fetches_layer(pull);
        if let Some(obstacle) = uncounted {
            self.0.unpack_metrics.leave(1, obstacle);
        }
    }
}

impl Drop for RecordedUnpack {
    fn drop(&mut self) {
        let (metrics, counts) = (&self.recorder.0.unpack_metrics, self.counts);
        metrics
            .unpacked
            .inc_by(counts.map_or(self.layers, |it| it.unpacked));
        metrics.leave(counts.map_or(0, |it| it.left), self.obstacle);
        let mut state = self.recorder.0.state.lock();
        let now = self.recorder.now();
        let outcome = FastUnpack {
            layers: self.layers,
            duration_ms: (now - self.began_at) / 1000,
            reason: bounded_text(&self.reason),
            obstacle: if self.reason.is_empty() {
                String::new()
            } else {
                self.obstacle.as_str().to_owned()
            },
            waited_ms: self.waited.as_millis() as u64,
        };
        let uncounted = counts.is_none().then_some(self.obstacle);
        state
            .grouping
            .end_unpack(now, self.pull, outcome, uncounted);
    }
}
