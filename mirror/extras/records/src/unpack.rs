//! Adds fast unpacking to the record of its pull.

use darner_proto::pulls::{FastUnpack, PullId, bounded_text};

use crate::PullRecorder;

/// Keeps the pull running until it is dropped. It is no request, so it takes no share of the waits of the layers' requests.
#[derive(Debug)]
pub struct RecordedUnpack {
    recorder: PullRecorder,
    pull: PullId,
    began_at: u64,
    pub layers: u64,
    pub reason: String,
}

impl PullRecorder {
    pub fn begin_unpack(&self, pull: PullId) -> RecordedUnpack {
        self.0.state.lock().grouping.begin_unpack(pull);
        let reason = "the response with the config has ended early".to_owned();
        RecordedUnpack {
            recorder: self.clone(),
            pull,
            began_at: self.now(),
            layers: 0,
            reason,
        }
    }
}

impl Drop for RecordedUnpack {
    fn drop(&mut self) {
        let mut state = self.recorder.0.state.lock();
        let now = self.recorder.now();
        let outcome = FastUnpack {
            layers: self.layers,
            duration_ms: (now - self.began_at) / 1000,
            reason: bounded_text(&self.reason),
        };
        state.grouping.end_unpack(now, self.pull, outcome);
    }
}
