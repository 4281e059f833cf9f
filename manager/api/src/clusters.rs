//! Clusters: their members, and the rules for their nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::name::Name;
pub use registry::{REGISTRY_SETTINGS, RegistryRule, RegistrySetting, SettingValue};

mod registry;

/// A new cluster.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct NewCluster {
    /// Its name.
    pub name: Name,
    /// Ignored, so that a response can be sent back as it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// Hosts are matched against clusters in this order, the lowest position first and then by
    /// name. A host belongs to the first cluster that it matches, or to `default`.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(maximum = 1000000))]
    pub position: u32,
    /// Which hosts belong to it.
    #[serde(default)]
    pub members: MemberRule,
    /// The rules for its nodes.
    #[serde(default)]
    pub rules: NodeRules,
    /// The password of each registry's `username`, by registry.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(value_type = std::collections::BTreeMap<String, String>, write_only))]
    pub passwords: GivenPasswords,
}

/// The new settings of a cluster.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ChangedCluster {
    /// If it is given, it must be the name in the path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Ignored, so that a response can be sent back as it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// As for a new cluster.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(maximum = 1000000))]
    pub position: u32,
    /// Which hosts belong to it; empty for `default`.
    #[serde(default)]
    pub members: MemberRule,
    /// As for a new cluster.
    #[serde(default)]
    pub rules: NodeRules,
    /// The password of each registry's `username`, by registry. One that is left out stays the same
    /// as long as URL, token service and username do.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(value_type = std::collections::BTreeMap<String, String>, write_only))]
    pub passwords: GivenPasswords,
}

/// A cluster as stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Kept))]
pub struct StoredCluster {
    /// Its name.
    pub name: String,
    /// Its settings.
    #[serde(flatten)]
    pub settings: ClusterSettings,
    /// The actor that created it.
    pub by: String,
    /// Counts changes; it is the `ETag`.
    #[serde(skip)]
    pub version: i64,
    /// Its passwords, encrypted.
    #[serde(skip)]
    pub passwords: String,
}

/// The passwords in a request.
#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct GivenPasswords(pub BTreeMap<String, String>);

/// The settings of a cluster: a group of hosts with schedulers and seeds of their own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ClusterSettings {
    /// Hosts are matched against clusters in this order, the lowest position first and then by
    /// name. A host belongs to the first cluster that it matches, or to `default`.
    #[serde(default)]
    #[cfg_attr(feature = "schema", schema(maximum = 1000000))]
    pub position: u32,
    /// Which hosts belong to it; empty for `default`.
    #[serde(default)]
    pub members: MemberRule,
    /// The rules for its nodes.
    #[serde(default)]
    pub rules: NodeRules,
}

/// Which hosts belong to a cluster. A host must match one network, one id and all labels, as far as
/// they are given.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct MemberRule {
    /// Networks such as `10.1.0.0/16` that the hosts' addresses are in.
    #[cfg_attr(feature = "schema", schema(max_items = 64))]
    pub networks: Vec<String>,
    /// Node ids; `*` matches any text.
    #[cfg_attr(feature = "schema", schema(max_items = 64))]
    pub hosts: Vec<String>,
    /// Labels such as `zone` with their values; `*` matches any text.
    pub labels: BTreeMap<String, String>,
}

/// Rules for the nodes of a cluster. A node's own settings take precedence.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct NodeRules {
    /// Registries, each listed once.
    #[cfg_attr(feature = "schema", schema(max_items = 64))]
    #[serde(alias = "upstream")]
    pub upstreams: Vec<RegistryRule>,
    /// Bandwidth limits of each node.
    pub limits: NodeLimits,
    /// Blocked content: digests, and names of images and models in which `*` matches any text. A name without a
    /// tag or revision blocks all of them. Each is stored with its full name.
    #[cfg_attr(feature = "schema", schema(max_items = 1024))]
    pub blocked: Vec<String>,
}

/// Bandwidth of one node in bytes per second; unlimited where left out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct NodeLimits {
    /// Uploads to other nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(minimum = 1))]
    #[serde(deserialize_with = "darner_service_settings::values::json::rate")]
    pub upload: Option<u64>,
    /// All downloads of the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(minimum = 1))]
    #[serde(deserialize_with = "darner_service_settings::values::json::rate")]
    pub download: Option<u64>,
    /// Downloads from registries.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(minimum = 1))]
    #[serde(deserialize_with = "darner_service_settings::values::json::rate")]
    pub upstream: Option<u64>,
}

impl std::fmt::Debug for GivenPasswords {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}
