//! What the Kubernetes controller needs of jobs and pins: on a Node, a pod makes the kubelet pull
//! the image.

use std::collections::{BTreeMap, HashMap};

use darner_api::jobs::{Job, JobItem, JobLimits};
use darner_api::plan::PullPodSettings;
use darner_proto::oci::{ImageName, Platform};
use darner_proto_reports::preheat::{Order, OrderId};
use darner_service::clock::now_ms;

use super::board::BoardEvent;
use super::{IdempotencyKey, JobError, JobRequest, Jobs, Requester, TargetNodes};

/// An image that a kubelet should pull now.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct KubeletPull {
    /// Unique together with the node.
    pub id: OrderId,
    pub node: String,
    /// The full name that pods use.
    pub image: String,
    /// `None` if no node has found it: only a kubelet has credentials for the image.
    pub digest: Option<String>,
    pub on_nodes: ImageOnNodes,
    pub namespace: Option<String>,
    pub pull_secrets: Vec<String>,
    pub service_account: Option<String>,
}

/// What the nodes of a job or pin together have reported of an image.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImageOnNodes {
    /// Whether a store or a runtime has all of it.
    pub is_held: bool,
    /// The size of the layers, if a node has read the manifest.
    pub bytes: Option<u64>,
}

impl ImageOnNodes {
    /// By the index of the image.
    pub(super) fn of<'a>(items: impl Iterator<Item = &'a JobItem>) -> HashMap<u32, Self> {
        let mut images = HashMap::<_, Self>::new();
        for item in items {
            let image = images.entry(item.image).or_default();
            image.is_held |= item.is_downloaded();
            image.bytes = image
                .bytes
                .max(Some(item.held.total_bytes).filter(|bytes| *bytes > 0));
        }
        images
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KubeletOutcome {
    Unpacked {
        /// As the kubelet reports it, if it does.
        digest: Option<String>,
    },
    Failed {
        why: String,
        /// A retry would not help.
        permanent: bool,
    },
}

impl KubeletPull {
    pub(super) fn of(
        order: Order,
        item: &JobItem,
        digest: Option<&str>,
        images: &HashMap<u32, ImageOnNodes>,
        pod: &PullPodSettings,
    ) -> Option<Self> {
        Some(Self {
            image: order.target.runtime_name()?.to_string(),
            id: order.id,
            node: item.node.clone(),
            on_nodes: *images.get(&item.image)?,
            digest: digest.map(str::to_owned),
            namespace: pod.namespace.clone(),
            pull_secrets: pod.pull_secrets.clone(),
            service_account: pod.service_account.clone(),
        })
    }

    pub fn is_of_pin(&self) -> bool {
        self.id.job.starts_with(super::pins::ID_PREFIX)
    }
}

impl Jobs {
    /// From now on kubelets unpack for mirrors that have no unpacker.
    pub fn use_kubelets(&self) {
        self.shared.board.lock().use_kubelets();
        self.shared.pins.lock().use_kubelets();
    }

    /// All pulls that are wanted on the nodes whose keep-alives this manager gets.
    pub fn kubelet_pulls(&self) -> Vec<KubeletPull> {
        let mut pulls = self.shared.board.lock().kubelet_pulls(now_ms());
        pulls.extend(self.shared.pins.lock().kubelet_pulls());
        pulls
    }

    /// Ends a pull, unless it has ended.
    pub fn report_kubelet_pull(&self, pull: &KubeletPull, outcome: KubeletOutcome) {
        self.shared
            .pins
            .lock()
            .kubelet_ended(now_ms(), pull, &outcome);
        self.apply(BoardEvent::KubeletEnded(pull.clone(), outcome));
    }

    /// Sets the labels of a Node object, for the selectors of jobs and pins; `None` if it was
    /// deleted.
    pub fn set_node_labels(&self, node: &str, labels: Option<BTreeMap<String, String>>) {
        let mut known = self.shared.node_labels.lock();
        match labels {
            Some(labels) => known.insert(node.to_owned(), labels),
            None => known.remove(node),
        };
    }

    /// Creates a job for the seeds, once for each image, platform and `key`.
    ///
    /// # Errors
    /// As [`Jobs::create`].
    pub async fn preheat_seeds(
        &self,
        image: ImageName,
        platform: Option<Platform>,
        actor: &str,
        key: &str,
    ) -> Result<Job, JobError> {
        let image = ImageName::new(image.repository, image.reference);
        let named = platform
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default();
        let key = IdempotencyKey::of("kubernetes", &format!("{image} {named} {key}"), 0);
        let request = JobRequest {
            images: vec![image],
            files: Vec::new(),
            platform,
            to: TargetNodes::Seeds,
            limits: JobLimits::default(),
            unpack: false,
            pod: PullPodSettings::default(),
        };
        let by = Requester {
            actor,
            request: Some(&key),
            interactive: false,
        };
        Ok(self.create(request, by).await?.job())
    }
}
