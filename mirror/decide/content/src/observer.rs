//! How front ends and preheats report their requests to the records of pulls. No decision depends
//! on an observer.

use std::fmt::Debug;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::ops::Range;
use std::sync::{Arc, LazyLock};

use darner_mirror_download::waits::Bottleneck;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto_reports::pulls::{PullId, PullKind, PullProblem};
use prometheus_client::metrics::counter::Counter;

use crate::{Descriptor, ResolutionReason};

pub trait PullObserver: Debug + Send + Sync {
    /// The request first waits for the registry, which decides about names and access.
    fn begin(
        &self,
        client: PullClient<'_>,
        repository: &Repository,
        target: PullTarget,
    ) -> Arc<dyn ObservedRequest>;

    /// Counts the bytes of a response with a file, which is in no pull.
    fn file_counter(&self, file: &Descriptor) -> Box<dyn FnMut(u64) + Send>;
}

/// One request of a pull. It ends when this is dropped.
pub trait ObservedRequest: Debug + Send + Sync {
    fn pull_id(&self) -> PullId;

    fn wait_for(&self, bottleneck: Bottleneck);

    fn wait_for_content(&self);

    /// Corrects the cause of the present wait.
    fn has_waited_for(&self, bottleneck: Bottleneck);

    /// Notes a manifest or blob that the client may read.
    fn resolved(&self, content: &Descriptor);

    /// Notes why the request has got its answer.
    fn explain(&self, reason: ResolutionReason);

    /// Begins to wait for `ranges` of a layer.
    fn read(&self, layer: &Descriptor, ranges: &[Range<u64>]);

    /// For a range without an end, of which the client may take only a part. `served` gets the
    /// bytes that no other such response of the pull had, once a second. Returns the counter if the
    /// response has no layer.
    fn count_without_overlap(&self, served: Counter) -> Option<Counter>;

    fn sent(&self, bytes: u64);

    /// Notes that the client has its response's headers.
    fn answered(&self);

    /// The first problem of a request is kept.
    fn fail(&self, problem: PullProblem, detail: &str);
}

/// What a request asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PullTarget {
    Manifest(Reference),
    Blob(Digest),
    /// The description of a model, or a list of its files.
    ModelInfo,
    ModelFile(String),
}

/// The program that pulls.
#[derive(Debug)]
pub struct PullClient<'a> {
    pub kind: PullKind,
    pub name: &'a str,
    /// Only requests with equal keys can belong to one pull.
    pub key: u64,
}

impl<'a> PullClient<'a> {
    pub fn new(kind: PullKind, name: &'a str, key: impl Hash) -> Self {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        Self {
            kind,
            name,
            key: HASHER.hash_one(key),
        }
    }
}
