//! Whether one node has an image. Pure.
//!
//! A node has an image if its mirror's store or its runtime has all of it. The node reports what
//! the store and containerd's folder hold. Other runtimes have no such folder, and containerd may
//! discard unpacked layers, so the runtime's last pull is evidence too: a runtime requests exactly
//! the layers that it lacks.
//!
//! The runtime may have removed the image since. So a pull counts only while containerd's folder
//! still has the manifest, or, where the mirror cannot see that, while the store still has a part
//! of the image.

use darner_api::images::RolloutState;
use darner_proto_reports::holdings::RuntimeCopy;
use darner_proto_reports::pulls::{PullOutcome, PullRecord};

const CONTAINERD: &str = "containerd";
/// Products in `User-Agent`; Podman sends `containers` or `libpod`. Other clients, such as Skopeo
/// and scanners, read only parts of an image.
const RUNTIMES: [&str; 5] = [CONTAINERD, "containers", "libpod", "cri-o", "docker"];

/// What the mirror's stores hold of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StoredCopy {
    Absent,
    Partial,
    Whole,
}

/// What a node's records of pulls say about an image.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PullEvidence {
    is_running: bool,
    has_bypassed: bool,
    /// The runtime's last check or complete pull; `None` if a later pull has broken off.
    last: Option<RuntimePull>,
}

#[derive(Debug, Clone, Copy)]
struct RuntimePull {
    is_by_containerd: bool,
    /// False if the runtime has only checked the name.
    has_downloaded: bool,
}

impl PullEvidence {
    /// Takes the records of the image, the oldest first.
    pub(super) fn add(&mut self, pull: &PullRecord) {
        self.add_outcome(&pull.client, pull.outcome);
    }

    fn add_outcome(&mut self, client: &str, outcome: PullOutcome) {
        let product = client.split('/').next().unwrap_or_default();
        let pull = RuntimePull {
            is_by_containerd: product == CONTAINERD,
            has_downloaded: outcome == PullOutcome::Complete,
        };
        match outcome {
            PullOutcome::Running => self.is_running = true,
            PullOutcome::Bypassed => self.has_bypassed = true,
            _ if !RUNTIMES.contains(&product) => {}
            PullOutcome::Complete => self.last = Some(pull),
            PullOutcome::Checked => self.last = self.last.or(Some(pull)),
            PullOutcome::Cancelled | PullOutcome::Failed | PullOutcome::Unknown => self.last = None,
            PullOutcome::Refused => {}
        }
    }

    /// `folder` is `None` if the node cannot tell what containerd has.
    pub(super) fn state(self, stored: StoredCopy, folder: Option<RuntimeCopy>) -> RolloutState {
        // A host with Docker or Podman may have an idle containerd too.
        let is_removed =
            |pull: &RuntimePull| pull.is_by_containerd && folder == Some(RuntimeCopy::Absent);
        match (stored, folder, self.last.filter(|pull| !is_removed(pull))) {
            (StoredCopy::Whole, ..) | (_, Some(RuntimeCopy::Whole), _) => RolloutState::Complete,
            _ if self.is_running => RolloutState::Pulling,
            (_, Some(RuntimeCopy::WithoutLayers), Some(_)) => RolloutState::Complete,
            (StoredCopy::Partial, _, Some(pull)) if pull.has_downloaded => RolloutState::Complete,
            _ if self.has_bypassed => RolloutState::Bypassed,
            (_, Some(RuntimeCopy::WithoutLayers), _) | (_, _, Some(_)) => RolloutState::Unconfirmed,
            (StoredCopy::Partial, ..) => RolloutState::Partial,
            (StoredCopy::Absent, ..) => RolloutState::Missing,
        }
    }
}

#[cfg(test)]
mod tests {
    use PullOutcome::{Bypassed, Cancelled, Checked, Complete, Running};

    use super::*;

    #[test]
    fn a_pull_counts_until_other_evidence_contradicts_it() {
        let (containerd, podman) = ("containerd/v2.1.4", "containers/5.23.1");
        let (none, part) = (StoredCopy::Absent, StoredCopy::Partial);
        let [absent, bare, whole] = [
            RuntimeCopy::Absent,
            RuntimeCopy::WithoutLayers,
            RuntimeCopy::Whole,
        ]
        .map(Some);
        for (stored, folder, client, outcomes, expected) in [
            (part, None, podman, &[Complete][..], "complete"),
            (part, absent, podman, &[Complete, Checked], "complete"),
            (part, None, podman, &[Cancelled, Complete], "complete"),
            (part, None, podman, &[Complete, Cancelled], "partial"),
            (part, None, podman, &[Complete, Running], "pulling"),
            (part, None, podman, &[Checked], "unconfirmed"),
            (none, None, podman, &[Complete], "unconfirmed"),
            (part, None, "skopeo/1.9.3", &[Complete], "partial"),
            (part, absent, containerd, &[Complete], "partial"),
            (none, absent, containerd, &[Complete], "missing"),
            (none, whole, containerd, &[Bypassed], "complete"),
            (none, bare, containerd, &[Complete], "complete"),
            (none, bare, containerd, &[Checked], "complete"),
            (part, bare, containerd, &[Running], "pulling"),
            (part, bare, containerd, &[Cancelled], "unconfirmed"),
        ] {
            let mut pulls = PullEvidence::default();
            outcomes
                .iter()
                .for_each(|it| pulls.add_outcome(client, *it));
            let state = pulls.state(stored, folder).to_string();
            assert_eq!(
                state, expected,
                "{stored:?} {folder:?} {client} {outcomes:?}"
            );
        }
    }
}
