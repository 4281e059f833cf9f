//! The quotas and disruption budgets of a namespace, as far as a pull's pod would touch them. Pure.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::api::ObjectMeta;
use kube::core::{Selector, SelectorExt as _};

use super::fields::{SpecFields, StatusFields};
use super::objects::{WatchedObject, count};
use super::pull::PullPodOptions;

#[derive(Debug)]
pub(super) struct WatchedQuota {
    /// The pods that it has counted, and how many more it allows; `None` if it counts none.
    pub(super) pods: Option<QuotaPods>,
    /// Whether it limits processors or memory.
    pub(super) has_resources: bool,
    /// It counts the pods that are in all of these.
    scopes: Vec<String>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct QuotaPods {
    pub(super) used: usize,
    pub(super) free: usize,
}

impl WatchedObject for WatchedQuota {
    type Spec = SpecFields;
    type Status = StatusFields;

    fn new(_: ObjectMeta, spec: Self::Spec, status: Self::Status) -> Self {
        let pods = ["pods", "count/pods"].into_iter().filter_map(|name| {
            let used = count(&status.used, name).unwrap_or(0);
            let free = count(&spec.hard, name)?.saturating_sub(used);
            Some(QuotaPods { used, free })
        });
        let is_resource = |name: &String| matches!(name.rsplit('.').next(), Some("cpu" | "memory"));
        let selected = spec.scope_selector.match_expressions.into_iter();
        Self {
            pods: pods.min_by_key(|pods| pods.free),
            has_resources: spec.hard.keys().any(is_resource),
            scopes: selected
                .map(|it| it.scope_name)
                .chain(spec.scopes)
                .collect(),
        }
    }
}

impl WatchedQuota {
    /// A scope of priority classes may apply, since the cluster may have a default class.
    pub(super) fn applies_to(&self, pod: &PullPodOptions) -> bool {
        self.scopes.iter().all(|scope| match scope.as_str() {
            "NotTerminating" | "CrossNamespacePodAffinity" | "VolumeAttributesClass" => false,
            "BestEffort" => !pod.has_requests(),
            "NotBestEffort" => pod.has_requests(),
            _ => true,
        })
    }
}

#[derive(Debug)]
pub(super) struct WatchedBudget {
    /// `None` if it selects no pod, or states a number of available pods.
    selector: Option<Selector>,
}

impl WatchedObject for WatchedBudget {
    type Spec = SpecFields;
    type Status = StatusFields;

    fn new(_: ObjectMeta, spec: Self::Spec, _: Self::Status) -> Self {
        let is_number = matches!(spec.min_available, Some(IntOrString::Int(_)));
        let selector = spec.selector.filter(|_| !is_number);
        Self {
            selector: selector.map(|it| it.try_into().unwrap_or_default()),
        }
    }
}

impl WatchedBudget {
    /// A budget that counts replicas allows no eviction while it selects a pod whose controller has
    /// none.
    pub(super) fn is_stopped_by(&self, pod: &PullPodOptions) -> bool {
        self.selector
            .as_ref()
            .is_some_and(|it| it.matches(&pod.labels()))
    }
}
