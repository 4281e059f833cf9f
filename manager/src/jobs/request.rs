//! The request to create a job, its actor, and its idempotency key.

use darner_api::jobs::{Job, JobItem, JobLimits, UnpackStage};
use darner_api::name::Name;
use darner_api::plan::PullPodSettings;
use darner_proto::file::FileUrl;
use darner_proto::name::Reference;
use darner_proto::oci::{ImageName, Platform};
use darner_proto_reports::preheat::OrderTarget;

use super::TargetNodes;
use crate::users::hash_of;

#[derive(Debug, Clone)]
pub struct JobRequest {
    pub images: Vec<ImageName>,
    pub files: Vec<FileUrl>,
    /// The platform to pick from an index.
    pub platform: Option<Platform>,
    pub to: TargetNodes,
    pub limits: JobLimits,
    pub unpack: bool,
    pub pod: PullPodSettings,
}

/// The actor that creates a job.
#[derive(Debug, Clone, Copy)]
pub struct Requester<'a> {
    /// The actor's name for the audit log.
    pub actor: &'a str,
    /// The request's idempotency key: a retry with the same key returns the same job.
    pub request: Option<&'a IdempotencyKey>,
    /// Whether a person reads the response. A person is told if no node has the target label; a
    /// schedule or webhook creates the job for the seeds alone, where nodes with that label find
    /// the content once they join.
    pub interactive: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdempotencyKey(pub(super) String);

/// The result of a request to create a job.
#[derive(Debug, Clone)]
pub enum CreatedJob {
    New(Job),
    /// An earlier request with the same key has created it.
    Existing(Job),
}

impl IdempotencyKey {
    /// The client's `key`, which is unique within `account`.
    pub fn new(account: &Name, key: &str) -> Self {
        let hash = hash_of(&format!("{account} {key}"));
        Self(hex::encode(hash))
    }

    /// The key of an automatic request: the `number`-th of `name`, which is a `kind` such as a
    /// schedule.
    pub fn of(kind: &str, name: &str, number: i64) -> Self {
        // No account name contains a slash.
        let hash = hash_of(&format!("{kind}/{name} {number}"));
        Self(hex::encode(hash))
    }
}

impl CreatedJob {
    pub fn job(self) -> Job {
        match self {
            Self::New(job) | Self::Existing(job) => job,
        }
    }
}

impl JobRequest {
    /// The image at this index, as it was named; `None` for a file.
    pub(super) fn image_target(&self, image: u32) -> Option<OrderTarget> {
        Some(OrderTarget::Image {
            image: self.images.get(usize::try_from(image).ok()?)?.clone(),
            platform: self.platform.clone(),
            tag: None,
        })
    }

    pub(super) fn item(&self, image: u32, node: String, seed: bool) -> JobItem {
        let is_image = || {
            self.image_target(image)
                .is_some_and(|target| target.runtime_name().is_some())
        };
        JobItem {
            unpack: (self.unpack && is_image()).then_some(UnpackStage::Pending),
            ..JobItem::new(image, node, seed)
        }
    }

    pub(super) fn urls(&self) -> impl Iterator<Item = String> {
        self.files.iter().map(|file| file.url().to_string())
    }

    /// The digests of images that are requested by digest.
    pub(super) fn digests(&self) -> impl Iterator<Item = Option<String>> {
        let images = self.images.iter();
        images.map(|image| match &image.reference {
            Reference::Digest(digest) => Some(digest.to_string()),
            Reference::Tag(_) => None,
        })
    }

    /// Whether `job` was created by an equal request; the list of nodes may have changed since.
    pub(super) fn matches(&self, job: &Job) -> bool {
        let images = self.images.iter().map(ToString::to_string);
        images.eq(job.images.iter().cloned())
            && self.urls().eq(job.files.iter().cloned())
            && self.platform.as_ref().map(ToString::to_string) == job.platform
            && self.to.to_string() == job.to
            && self.limits == job.limits
            && (self.unpack, &self.pod) == (job.unpack, &job.pod)
    }
}
