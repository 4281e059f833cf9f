//! Judges by the runtime's files whether it keeps layers after it has unpacked them. Pure.

use std::time::Duration;

use tokio::time::Instant;

use super::{RuntimeFile, SETTLED_AFTER};

/// A runtime that discards layers has done so by then, even after a long pull.
const PULL_TIME: Duration = Duration::from_secs(10 * 60);

#[derive(Debug, Default)]
pub(super) struct LayerRetention {
    /// When the runtime was last seen to drop a new layer.
    dropped_at: Option<Instant>,
}

impl LayerRetention {
    pub(super) fn dropped(&mut self, now: Instant) {
        self.dropped_at = Some(now);
    }

    pub(super) fn removed(&mut self, file: &RuntimeFile, now: Instant) {
        if file.is_layer && file.is_new && now < file.first_seen + PULL_TIME {
            self.dropped(now);
        }
    }

    /// A runtime that discards layers has images without them. One without any image has not done
    /// so: it counts as keeping layers, and the store copies what it drops all the same.
    ///
    /// A runtime that discards layers still keeps those of imported images. So after a drop, only
    /// later layers count.
    pub(super) fn keeps_layers<'a>(
        &self,
        mut files: impl Iterator<Item = &'a RuntimeFile> + Clone,
        now: Instant,
    ) -> bool {
        if let Some(at) = self.dropped_at {
            return files
                .any(|it| it.is_layer && it.first_seen > at && now >= it.first_seen + PULL_TIME);
        }
        let mut settled = files.filter(|it| !it.is_new || now >= it.first_seen + SETTLED_AFTER);
        settled.clone().next().is_none() || settled.any(|file| file.is_layer)
    }
}
