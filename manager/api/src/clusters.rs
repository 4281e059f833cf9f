//! Clusters: their members, and the rules for their nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::name::Name;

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

// The aliases are the keys of `[[upstream]]` in a node's settings.
/// A registry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RegistryRule {
    /// The name that clients use, or a pattern such as `*.dkr.ecr.us-east-1.amazonaws.com`.
    #[serde(alias = "name")]
    pub registry: String,
    /// `https://host[:port][/prefix]` or `http://`. Optional for well-known registries. A pattern
    /// has neither URL nor mirrors.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// Registries with the same content, tried in this order before `url`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "schema", schema(max_items = 4))]
    pub mirrors: Vec<String>,
    /// The address of its token service, if not at its own host; credentials are sent there too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_service: Option<String>,
    /// CA certificates to trust in place of the system's, PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// For how many seconds a resolved tag is fresh; 0 asks the registry every time. Default 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(maximum = 86400))]
    #[serde(deserialize_with = "darner_service::values::json::seconds")]
    #[serde(alias = "tag_ttl")]
    pub tag_ttl_seconds: Option<u32>,
    /// For how many seconds a stale tag is still served while the registry is unreachable. Default
    /// 86400.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(maximum = 31622400))]
    #[serde(deserialize_with = "darner_service::values::json::seconds")]
    #[serde(alias = "tag_stale")]
    pub tag_stale_seconds: Option<u32>,
    /// For how many seconds content that the registry has removed is still served from the nodes.
    /// Default 0: not at all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(maximum = 31622400))]
    #[serde(deserialize_with = "darner_service::values::json::seconds")]
    #[serde(alias = "keep_removed")]
    pub keep_removed_seconds: Option<u32>,
    /// Concurrent connections of one node. Default 16, for seeds 64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(minimum = 1, maximum = 1024))]
    pub max_connections: Option<u32>,
    /// The user that seeds log in as; its password is given beside the document and is never shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub username: Option<String>,
    /// Private content of this registry stays on the node that read it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_private_on_node: bool,
}

/// Bandwidth of one node in bytes per second; unlimited where left out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct NodeLimits {
    /// Uploads to other nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(minimum = 1))]
    #[serde(deserialize_with = "darner_service::values::json::rate")]
    pub upload: Option<u64>,
    /// All downloads of the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(minimum = 1))]
    #[serde(deserialize_with = "darner_service::values::json::rate")]
    pub download: Option<u64>,
    /// Downloads from registries.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schema(minimum = 1))]
    #[serde(deserialize_with = "darner_service::values::json::rate")]
    pub upstream: Option<u64>,
}

impl std::fmt::Debug for GivenPasswords {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}
