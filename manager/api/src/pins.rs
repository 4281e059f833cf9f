//! Pins: images and models that nodes should always have.

use darner_service_settings::PinSettings;
use serde::{Deserialize, Serialize};

use crate::jobs::JobItem;
use crate::name::Name;
use crate::plan::{JobPlan, PullPodSettings};

/// A new pin.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct NewPin {
    /// Its name.
    pub name: Name,
    /// As for a job, without `files` and `at_once`.
    pub job: JobPlan,
    /// How often a node checks whether a tag has moved; by default 300.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(minimum = 1))]
    #[serde(deserialize_with = "darner_service_settings::values::json::seconds")]
    pub check_every_seconds: Option<u64>,
}

/// What a pin keeps on which nodes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct PinPlan {
    /// As for a job, without `files` and `at_once`.
    pub job: JobPlan,
    /// How often a node checks whether a tag has moved; by default 300.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(minimum = 1))]
    #[serde(deserialize_with = "darner_service_settings::values::json::seconds")]
    pub check_every_seconds: Option<u64>,
}

/// A pin, and its state on the nodes of the manager that answers.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Pin))]
pub struct ImagePin {
    /// Its name.
    pub name: String,
    /// What it keeps on which nodes.
    pub job: JobPlan,
    /// How often a node checks whether a tag has moved.
    pub check_every_seconds: u64,
    /// The actor that created it; `"manager/settings"` for one that the API cannot change.
    pub by: String,
    /// The latest digest of each image, or `null` while it is not known.
    pub digests: Vec<Option<String>>,
    /// Number of items: images times selected nodes, also unconfirmed ones.
    pub total: usize,
    /// Items that are done.
    pub done: usize,
    /// Items that the container runtime has.
    pub unpacked: usize,
    /// The error of one failed item, or that no node has the target label.
    pub why: Option<String>,
    /// The selected nodes that are down, away or at another manager, in one line.
    pub unconfirmed: Option<String>,
    /// Each image on each of the other nodes; not in lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub items: Option<Vec<JobItem>>,
    /// Counts changes; it is the `ETag`.
    #[serde(skip)]
    pub version: i64,
}

impl From<PinSettings> for PinPlan {
    fn from(pin: PinSettings) -> Self {
        let pod = PullPodSettings {
            namespace: pin.namespace,
            pull_secrets: pin.pull_secrets,
            service_account: pin.service_account,
        };
        Self {
            job: JobPlan {
                images: pin.images,
                platform: pin.platform,
                to: pin.to,
                unpack: pin.unpack,
                pod,
                ..JobPlan::default()
            },
            check_every_seconds: Some(pin.check_every.as_secs()),
        }
    }
}
