//! The nodes on which jobs have just ended, and whose reports of those images may still be on their
//! way. Pure.

use std::collections::{BTreeSet, HashMap};

use darner_api::jobs::{ItemState, Job, UnpackStage};
use darner_proto::name::Repository;
use darner_proto::oci::ImageName;

/// A node lists containerd's folder every five seconds, and delays its report by up to two. The
/// rest is for busy nodes.
const REPORT_DELAY_MS: u64 = 15_000;
/// Further ones are left out.
const MAX_REPOSITORIES: usize = 4096;

/// For each repository: when its last job ended, and the nodes that are done.
#[derive(Debug, Default)]
pub(super) struct JustEndedJobs(HashMap<Repository, (u64, BTreeSet<String>)>);

impl JustEndedJobs {
    pub(super) fn add(&mut self, now: u64, job: &Job) {
        self.expire(now);
        let room = MAX_REPOSITORIES.saturating_sub(self.0.len());
        for (index, image) in (0..).zip(&job.images).take(room) {
            let Ok(image) = image.parse::<ImageName>() else {
                continue;
            };
            let done = job.items.iter().filter(|it| {
                it.image == index
                    && it.state == ItemState::Done
                    && it.unpack != Some(UnpackStage::Skipped)
            });
            let (ended_ms, nodes) = self.0.entry(image.repository).or_default();
            *ended_ms = now;
            nodes.extend(done.map(|it| it.node.clone()));
        }
    }

    pub(super) fn nodes(&mut self, now: u64, repository: &Repository) -> BTreeSet<String> {
        self.expire(now);
        self.0
            .get(repository)
            .map(|(_, nodes)| nodes.clone())
            .unwrap_or_default()
    }

    fn expire(&mut self, now: u64) {
        self.0
            .retain(|_, (ended_ms, _)| now.abs_diff(*ended_ms) < REPORT_DELAY_MS);
    }
}
