//! How far running pulls are, and what they have saved so far. Pure.

use std::collections::BTreeMap;

use darner_api::pulls::totals::TrafficSums;
use darner_api::pulls::views::PullView;
use darner_proto::holdings::HeldImageBlob;
use darner_proto::pulls::{PullKind, PullOutcome, PullRecord};

use crate::images::catalog::Catalog;

/// A pull, and the bytes that it will have at its end.
#[derive(Debug, Clone)]
pub(crate) struct SizedPull {
    pub(crate) view: PullView,
    pub(crate) size_bytes: u64,
}

impl SizedPull {
    /// `view` must have its layers.
    pub(crate) fn new(view: PullView, catalog: &Catalog) -> Self {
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

    pub(crate) fn is_running(&self) -> bool {
        self.view.record.outcome == PullOutcome::Running
    }
}

/// A client does not say which layers it lacks. Runtimes request the lowest one first, so they have those below it.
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

/// The traffic of running pulls that the totals lack: nodes add a pull or a download only when it ends. A layer that is still
/// arriving counts as read upstream once.
pub(crate) fn uncounted_traffic(running: &[SizedPull]) -> TrafficSums {
    let records = running.iter().map(|pull| &pull.view.record);
    let (mut served, mut furthest) = (0_u64, BTreeMap::new());
    for record in records.filter(|it| it.kind == PullKind::Pull) {
        served = served.saturating_add(record.bytes.total());
        for layer in record.layers.iter().filter(|it| it.bytes.store == 0) {
            let bytes = furthest
                .entry((layer.digest, layer.size_bytes))
                .or_insert(0);
            *bytes = layer.bytes.total().max(*bytes);
        }
    }
    let arriving = furthest
        .into_iter()
        .filter(|((_, size), bytes)| bytes < size);
    TrafficSums::of_bytes(served, arriving.map(|it| it.1).fold(0, u64::saturating_add))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pulls::tests::record;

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

    #[test]
    fn an_arriving_layer_counts_as_read_once() {
        let pull =
            |node: &str| SizedPull::new(PullView::new(node.into(), running()), &Catalog::default());
        let sums = uncounted_traffic(&["a", "b"].map(pull));
        assert_eq!((sums.served_bytes, sums.upstream_bytes), (3 * MIB, MIB / 2));
    }
}
