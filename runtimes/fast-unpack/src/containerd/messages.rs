//! The messages of containerd's API and of the CRI, with only the fields that are used, by their
//! published numbers.

use bytes::Bytes;
use prost::{Enumeration, Message};

use super::Labels;

/// A message whose first field is a digest, a filter, a reference, a path or a version.
#[derive(Message)]
pub(super) struct OneText {
    #[prost(string, tag = "1")]
    pub(super) text: String,
}

#[derive(Message)]
pub(super) struct CreateLeaseRequest {
    #[prost(string, tag = "1")]
    pub(super) id: String,
    #[prost(btree_map = "string, string", tag = "3")]
    pub(super) labels: Labels,
}

#[derive(Message)]
pub(super) struct ListedLease {
    #[prost(string, tag = "1")]
    pub(super) id: String,
    #[prost(message, required, tag = "2")]
    pub(super) created_at: Timestamp,
    #[prost(btree_map = "string, string", tag = "3")]
    pub(super) labels: Labels,
}

#[derive(Message)]
pub(super) struct Timestamp {
    #[prost(uint64, tag = "1")]
    pub(super) seconds: u64,
    #[prost(uint32, tag = "2")]
    pub(super) nanoseconds: u32,
}

#[derive(Message)]
pub(super) struct Resource {
    #[prost(string, tag = "1")]
    pub(super) id: String,
    #[prost(string, tag = "2")]
    pub(super) kind: String,
}

#[derive(Message)]
pub(super) struct ResourceList {
    #[prost(message, repeated, tag = "1")]
    pub(super) resources: Vec<Resource>,
}

#[derive(Message)]
pub(super) struct AddResourceRequest {
    #[prost(string, tag = "1")]
    pub(super) lease: String,
    #[prost(message, required, tag = "2")]
    pub(super) resource: Resource,
}

#[derive(Message)]
pub(super) struct LeaseList {
    #[prost(message, repeated, tag = "1")]
    pub(super) leases: Vec<ListedLease>,
}

#[derive(Message)]
pub(super) struct DeleteLeaseRequest {
    #[prost(string, tag = "1")]
    pub(super) id: String,
    #[prost(bool, tag = "2")]
    pub(super) sync: bool,
}

#[derive(Clone, Message)]
pub(crate) struct ContentInfo {
    #[prost(string, tag = "1")]
    pub(crate) digest: String,
    #[prost(uint64, tag = "2")]
    pub(crate) size: u64,
    #[prost(btree_map = "string, string", tag = "5")]
    pub(crate) labels: Labels,
}

#[derive(Message)]
pub(super) struct InfoResponse {
    #[prost(message, required, tag = "1")]
    pub(super) info: ContentInfo,
}

#[derive(Message)]
pub(super) struct UpdateRequest {
    #[prost(message, required, tag = "1")]
    pub(super) info: ContentInfo,
    /// The name of the field that changes.
    #[prost(message, required, tag = "2")]
    pub(super) mask: OneText,
}

/// The response to `Write`, and the status of an ingest.
#[derive(Message)]
pub(super) struct WriteStatus {
    #[prost(uint64, tag = "4")]
    pub(super) offset: u64,
}

#[derive(Message)]
pub(super) struct StatusResponse {
    #[prost(message, required, tag = "1")]
    pub(super) status: WriteStatus,
}

#[derive(Message)]
pub(super) struct PluginList {
    #[prost(message, repeated, tag = "1")]
    pub(super) plugins: Vec<Plugin>,
}

#[derive(Message)]
pub(super) struct Plugin {
    #[prost(btree_map = "string, string", tag = "5")]
    pub(super) exports: Labels,
    #[prost(string, repeated, tag = "6")]
    pub(super) capabilities: Vec<String>,
}

#[derive(Message)]
pub(super) struct ReadResponse {
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) data: Bytes,
}

#[derive(Debug, Clone, Copy, Enumeration)]
pub(super) enum WriteAction {
    Stat = 0,
    Write = 1,
    Commit = 2,
}

#[derive(Message)]
pub(super) struct WriteRequest {
    #[prost(enumeration = "WriteAction", tag = "1")]
    pub(super) action: i32,
    #[prost(string, tag = "2")]
    pub(super) reference: String,
    #[prost(uint64, tag = "3")]
    pub(super) total: u64,
    #[prost(string, tag = "4")]
    pub(super) expected: String,
    #[prost(uint64, tag = "5")]
    pub(super) offset: u64,
    #[prost(bytes = "bytes", tag = "6")]
    pub(super) data: Bytes,
    #[prost(btree_map = "string, string", tag = "7")]
    pub(super) labels: Labels,
}

/// Its first two fields are the request of `Stat`.
#[derive(Message)]
pub(super) struct PrepareRequest {
    #[prost(string, tag = "1")]
    pub(super) snapshotter: String,
    #[prost(string, tag = "2")]
    pub(super) key: String,
    #[prost(string, tag = "3")]
    pub(super) parent: String,
    #[prost(btree_map = "string, string", tag = "4")]
    pub(super) labels: Labels,
}

#[derive(Message)]
pub(super) struct CommitRequest {
    #[prost(string, tag = "1")]
    pub(super) snapshotter: String,
    #[prost(string, tag = "2")]
    pub(super) name: String,
    #[prost(string, tag = "3")]
    pub(super) key: String,
    #[prost(btree_map = "string, string", tag = "4")]
    pub(super) labels: Labels,
    /// From containerd 2.2.
    #[prost(string, tag = "5")]
    pub(super) parent: String,
}

#[derive(Message)]
pub(super) struct MountList {
    #[prost(message, repeated, tag = "1")]
    pub(super) mounts: Vec<Mount>,
}

#[derive(Message)]
pub(super) struct Mount {
    #[prost(string, tag = "1")]
    pub(super) kind: String,
    #[prost(string, tag = "2")]
    pub(super) source: String,
    #[prost(string, repeated, tag = "4")]
    pub(super) options: Vec<String>,
}

#[derive(Message)]
pub(super) struct RuntimeStatusRequest {
    #[prost(bool, tag = "1")]
    pub(super) verbose: bool,
}

#[derive(Message)]
pub(super) struct RuntimeStatus {
    #[prost(btree_map = "string, string", tag = "2")]
    pub(super) info: Labels,
}

#[derive(Message)]
pub(super) struct FilesystemList {
    #[prost(message, repeated, tag = "1")]
    pub(super) items: Vec<Filesystem>,
}

#[derive(Message)]
pub(super) struct Filesystem {
    #[prost(message, optional, tag = "2")]
    pub(super) mount_point: Option<OneText>,
}
