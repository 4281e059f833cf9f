//! Unpacking: after the download, a node's container runtime pulls the image. The host's unpacker
//! makes it do so, or else a pod. This module decides what the reports of both mean for an item of
//! a job or a pin. Pure.

use darner_api::jobs::{ItemState, JobItem, UnpackStage};
use darner_proto_reports::preheat::{OrderOutcome, OrderReport, OrderStage};

use super::kubelet::KubeletOutcome;

const NO_UNPACKER: &str = "downloaded, but the node has no unpacker: start the service darner-unpacker there, or on Kubernetes set the chart's unpack.enabled";
const EARLIER_VERSION: &str =
    "downloaded, but the node's version of Darner cannot unpack: upgrade it";

/// What becomes of an item whose node has no unpacker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WithoutUnpacker {
    Skip,
    Kubelet,
    Fail,
}

impl WithoutUnpacker {
    /// Seeds take part in every job, mostly to serve mirrors. They must unpack only if they are all
    /// that it is for.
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

/// Takes in the node's report on the current attempt.
pub(super) fn node_reported(
    item: &mut JobItem,
    now: u64,
    report: OrderReport,
    without: WithoutUnpacker,
) {
    // If the item is still waiting here, another manager gave the order and died before storing
    // that.
    item.state = ItemState::Running;
    item.update(&report.progress);
    let stage = item.unpack.map(|_| report.progress.stage);
    let is_done = report.outcome == OrderOutcome::Done;
    let cannot_unpack = match stage {
        Some(OrderStage::NoUnpacker) => Some(NO_UNPACKER),
        Some(OrderStage::Download) if is_done => Some(EARLIER_VERSION),
        _ => None,
    };
    if stage == Some(OrderStage::Unpack) {
        item.unpack = Some(UnpackStage::Unpacker);
    }
    match (cannot_unpack, without, report.outcome) {
        (_, _, OrderOutcome::Running) => return,
        (Some(_), WithoutUnpacker::Kubelet, _) => item.unpack = Some(UnpackStage::Kubelet),
        (Some(_), WithoutUnpacker::Skip, _) => item.finish(UnpackStage::Skipped),
        (_, _, OrderOutcome::Failed { why, permanent }) => item.fail(now, why, permanent),
        (Some(why), _, OrderOutcome::Done) => item.fail(now, why.to_owned(), true),
        (None, _, OrderOutcome::Done) => item.finish(UnpackStage::Unpacked),
    }
    item.coming.clear();
}

/// Takes in the end of a kubelet's pull. Returns `false` if the item does not wait for that.
pub(super) fn kubelet_ended(
    item: &mut JobItem,
    now: u64,
    attempt: u32,
    outcome: &KubeletOutcome,
) -> bool {
    if !item.is_with_kubelet() || item.attempt != attempt {
        return false;
    }
    match outcome {
        KubeletOutcome::Unpacked { .. } => item.finish(UnpackStage::Unpacked),
        KubeletOutcome::Failed { why, permanent } => item.fail(now, why.clone(), *permanent),
    }
    true
}
