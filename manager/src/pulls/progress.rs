//! How far running pulls are. Pure.

use darner_api::pulls::views::PullView;
use darner_proto_reports::holdings::HeldImageBlob;
use darner_proto_reports::pulls::{PullKind, PullOutcome, PullRecord};

use crate::images::catalog::Catalog;

/// A pull, and the bytes that it will have at its end.
#[derive(Debug, Clone)]
pub struct SizedPull {
    pub view: PullView,
    pub size_bytes: u64,
}

impl SizedPull {
    /// `view` must have its layers.
    pub fn new(view: PullView, catalog: &Catalog) -> Self {
        let record = &view.record;
        let size_bytes = match record.outcome {
            PullOutcome::Complete | PullOutcome::Checked => view.total_bytes,
            _ => {
                let blobs = record.digest.and_then(|it| catalog.blobs_of(&it));
                expected_bytes(record, blobs.unwrap_or_default())
            }
        };
        Self { view, size_bytes }
    }

    pub fn is_running(&self) -> bool {
        self.view.record.outcome == PullOutcome::Running
    }
}

/// A client does not say which layers it lacks. Runtimes request the lowest one first, so they have
/// those below it.
fn expected_bytes(record: &PullRecord, blobs: &[HeldImageBlob]) -> u64 {
    let is_requested =
        |blob: &HeldImageBlob| record.layers.iter().any(|it| it.digest == blob.digest);
    let layers = || blobs.iter().filter(|blob| !blob.config);
    let is_ordered = record.kind == PullKind::Pull
        && record.layers_left_off == 0
        && record.layers.iter().all(|it| it.path.is_empty());
    let lowest = layers().position(is_requested).filter(|_| is_ordered);
    let listed = layers().skip(lowest.unwrap_or(0)).map(|blob| blob.size);
    let outstanding = record
        .layers
        .iter()
        .map(|it| it.size_bytes.saturating_sub(it.bytes.total()));
    let requested = outstanding.fold(record.bytes.total(), u64::saturating_add);
    listed.fold(0, u64::saturating_add).max(requested)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::pulls::record;

    const MIB: u64 = 1 << 20;

    /// Of eight layers, the pull has the third and half of the fourth.
    fn running() -> PullRecord {
        let mut pull = record(1, "r.test/app");
        pull.outcome = PullOutcome::Running;
        pull.layers = pull.layers[2..4].to_vec();
        pull.layers[1].bytes.seed = MIB / 2;
        pull.bytes.seed = MIB + MIB / 2;
        pull
    }

    #[test]
    fn a_running_pull_has_the_size_of_the_layers_that_its_client_lacks() {
        let layers = record(1, "r.test/app").layers;
        let blobs = Vec::from_iter(layers.iter().map(|it| HeldImageBlob {
            digest: it.digest,
            size: it.size_bytes,
            config: false,
        }));
        let mut pull = running();
        assert_eq!(expected_bytes(&pull, &blobs), 6 * MIB);
        assert_eq!(expected_bytes(&pull, &[]), 2 * MIB);
        pull.kind = PullKind::Preheat;
        assert_eq!(expected_bytes(&pull, &blobs), 8 * MIB);
    }
}
