//! Unpacking: after the download, a node's container runtime pulls the image. The host's unpacker makes it do so, or
//! else a pod. This module decides what the reports of both mean for an item of a job or a pin. Pure.

use darner_proto::invalid::Invalid;
use darner_proto::preheat::{OrderOutcome, OrderReport, OrderStage};
use serde::{Deserialize, Serialize};

use super::job::{ItemState, JobItem};
use super::kubelet::KubeletOutcome;

const MAX_PULL_SECRETS: usize = 16;
/// The longest name of a Kubernetes object.
const MAX_NAME: usize = 253;
const NO_UNPACKER: &str = "downloaded, but the node has no unpacker: start the service darner-unpacker there, or on Kubernetes set the chart's unpack.enabled";
const EARLIER_VERSION: &str =
    "downloaded, but the node's version of Darner cannot unpack: upgrade it";

/// On Kubernetes: the pods that make kubelets pull.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = PullPod))]
pub struct PullPodSettings {
    /// Their namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Their pull secrets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schema(max_items = 16))]
    pub pull_secrets: Vec<String>,
    /// Their service account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_account: Option<String>,
}

/// How far unpacking is: `pending` until the download ends, then with the `unpacker` or the `kubelet`, then `unpacked`.
/// A seed without an unpacker has `skipped` it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub enum UnpackStage {
    Pending,
    Skipped,
    Unpacker,
    Kubelet,
    Unpacked,
}

/// What becomes of an item whose node has no unpacker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WithoutUnpacker {
    Skip,
    Kubelet,
    Fail,
}

impl WithoutUnpacker {
    /// Seeds take part in every job, mostly to serve mirrors. They must unpack only if they are all that it is for.
    pub(super) fn of(seed: bool, is_for_mirrors: bool, has_kubelets: bool) -> Self {
        if seed && is_for_mirrors {
            Self::Skip
        } else if !seed && has_kubelets {
            Self::Kubelet
        } else {
            Self::Fail
        }
    }
}

impl PullPodSettings {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn check(&self) -> Result<(), Invalid> {
        if self.pull_secrets.len() > MAX_PULL_SECRETS {
            return Err(Invalid::new(
                "pull_secrets",
                format!("are more than {MAX_PULL_SECRETS}"),
            ));
        }
        let is_label = |label: &str| {
            let fits = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
            !label.is_empty() && label.trim_matches('-') == label && label.bytes().all(fits)
        };
        let is_invalid = |name: &&String| name.len() > MAX_NAME || !name.split('.').all(is_label);
        for (what, names) in [
            ("namespace", self.namespace.as_slice()),
            ("pull_secrets", self.pull_secrets.as_slice()),
            ("service_account", self.service_account.as_slice()),
        ] {
            if let Some(name) = names.iter().find(is_invalid) {
                let why = format!(
                    "{name:?} is not a Kubernetes name: use lower-case letters, digits, - and ."
                );
                return Err(Invalid::new(what, why));
            }
        }
        Ok(())
    }
}

/// What the audit log adds for a job, schedule, webhook or pin that unpacks.
pub fn audit_detail(unpack: bool, pod: &PullPodSettings) -> String {
    let pod = serde_json::to_string(pod)
        .ok()
        .filter(|_| !pod.is_default());
    match (unpack, pod) {
        (false, _) => String::new(),
        (true, None) => ", unpacked".to_owned(),
        (true, Some(pod)) => format!(", unpacked by pods with {pod}"),
    }
}

impl JobItem {
    /// Whether the node's own download has ended well, or was left to its runtime.
    pub fn is_past_download(&self) -> bool {
        self.state == ItemState::Done || self.unpack > Some(UnpackStage::Pending)
    }

    /// Whether the node's store or its runtime has all of the content.
    pub fn is_downloaded(&self) -> bool {
        match self.unpack {
            None | Some(UnpackStage::Unpacked) => self.state == ItemState::Done,
            Some(_) => self.held.blobs > 0 && self.held.blobs == self.held.total_blobs,
        }
    }

    pub(super) fn is_with_kubelet(&self) -> bool {
        self.state == ItemState::Running && self.unpack == Some(UnpackStage::Kubelet)
    }

    /// Whether the node has an order for it.
    pub(super) fn is_with_node(&self) -> bool {
        self.state == ItemState::Running && !self.is_with_kubelet()
    }

    /// Takes in the node's report on the current attempt.
    pub(super) fn node_reported(
        &mut self,
        now: u64,
        report: OrderReport,
        without: WithoutUnpacker,
    ) {
        // If the item is still waiting here, another manager gave the order and died before storing that.
        self.state = ItemState::Running;
        self.update(&report.progress);
        let stage = self.unpack.map(|_| report.progress.stage);
        let is_done = report.outcome == OrderOutcome::Done;
        let cannot_unpack = match stage {
            Some(OrderStage::NoUnpacker) => Some(NO_UNPACKER),
            Some(OrderStage::Download) if is_done => Some(EARLIER_VERSION),
            _ => None,
        };
        if stage == Some(OrderStage::Unpack) {
            self.unpack = Some(UnpackStage::Unpacker);
        }
        match (cannot_unpack, without, report.outcome) {
            (_, _, OrderOutcome::Running) => return,
            (Some(_), WithoutUnpacker::Kubelet, _) => self.unpack = Some(UnpackStage::Kubelet),
            (Some(_), WithoutUnpacker::Skip, _) => self.finish(UnpackStage::Skipped),
            (_, _, OrderOutcome::Failed { why, permanent }) => self.fail(now, why, permanent),
            (Some(why), _, OrderOutcome::Done) => self.fail(now, why.to_owned(), true),
            (None, _, OrderOutcome::Done) => self.finish(UnpackStage::Unpacked),
        }
        self.coming.clear();
    }

    /// Takes in the end of a kubelet's pull. Returns `false` if the item does not wait for that.
    pub(super) fn kubelet_ended(
        &mut self,
        now: u64,
        attempt: u32,
        outcome: &KubeletOutcome,
    ) -> bool {
        if !self.is_with_kubelet() || self.attempt != attempt {
            return false;
        }
        match outcome {
            KubeletOutcome::Unpacked { .. } => self.finish(UnpackStage::Unpacked),
            KubeletOutcome::Failed { why, permanent } => self.fail(now, why.clone(), *permanent),
        }
        true
    }

    pub(super) fn finish(&mut self, stage: UnpackStage) {
        self.state = ItemState::Done;
        self.unpack = self.unpack.and(Some(stage));
    }
}
