//! The fields that the commands read. The compiler checks each name and type against its struct.

use std::collections::BTreeMap;

use darner_proto::digest::Digest;
use darner_proto::imports::{
    ChangedImports, ImportRow, ImportState, RecoveredImports, UnconfirmedImport,
};
use darner_proto::pulls::{
    ByteSource, DiskItem, DiskItemKind, PullId, PullKind, PullOutcome, PullProblem, PulledLayer,
    SourceBytes, WaitCause, WaitTimes,
};

use super::ApiJson;
use crate::clusters::{
    ChangedCluster, GivenPasswords, MemberRule, NodeLimits, NodeRules, RegistryRule, StoredCluster,
};
use crate::images::{
    ImageBlob, ImageHolder, ImageRollout, ImageSummary, RolloutAnswer, RolloutNode, RolloutState,
    RolloutTag, ShownImage, ShownRemoval,
};
use crate::jobs::{ItemState, JobItem, JobPhase, JobSummary, LayerProgress, ShownJob, UnpackStage};
use crate::members::{Degraded, JoinTokenInfo, MadeJoinToken, MemberInfo, NodePresence};
use crate::overview::{
    ClusterHealth, HealthProblem, OpenRepository, Overview, RunningVersion, ServedBytes, Severity,
};
use crate::page::List;
use crate::pins::ImagePin;
use crate::plan::JobPlan;
use crate::problem::ProblemDocument;
use crate::pulls::totals::{BypassList, RegistryBypass, RepositorySavings, Savings, TrafficSums};
use crate::pulls::views::{DiskView, PullView};
use crate::sites::{SiteInfo, SiteSums};
use crate::tasks::{PieceRange, ShownTask, TaskList, TaskNode, TaskSummary};
use crate::triggers::{Hook, MadeHook, RegistryKind, Schedule};
use crate::users::{Account, MadeToken, Me, NewToken, StartedSession, TokenInfo, UserRole};

/// A field of type `T` or `Option<T>`. Both read alike, since any field may be missing.
trait FieldOf<T> {}

impl<T> FieldOf<T> for T {}

impl<T> FieldOf<T> for Option<T> {}

/// Gives [`ApiJson`] a method for each field. `name in part` is a field of a flattened part.
macro_rules! fields {
    ($($owner:ty { $($name:ident $(in $part:ident)?: $type:ty,)* })*) => {
        $(impl ApiJson<$owner> {
            $(pub fn $name(&self) -> ApiJson<$type> {
                let _: for<'a> fn(&'a $owner) -> &'a dyn FieldOf<$type> = |it| &it$(.$part)?.$name;
                self.child(stringify!($name))
            })*
        })*

        /// The compiler does not see what `#[serde]` renames, skips or flattens.
        #[cfg(all(test, feature = "schema"))]
        #[test]
        fn each_field_is_in_the_openapi_document() {
            let document = serde_json::from_str(include_str!("../../../../docs/reference/openapi.json")).unwrap();
            $(let schema = serde_json::json!(<$owner as utoipa::PartialSchema>::schema());
            for name in [$(stringify!($name)),*] {
                assert!(has_property(&document, &schema, name), "{}.{name}", stringify!($owner));
            })*
        }
    };
}

fields! {
    StoredCluster {
        name: String,
        position in settings: u32,
        members in settings: MemberRule,
        rules in settings: NodeRules,
    }
    Me {
        user: String,
    }
    ChangedCluster {
        name: String,
        by: String,
        position: u32,
        members: MemberRule,
        rules: NodeRules,
        passwords: GivenPasswords,
    }
    MemberRule {
        networks: Vec<String>,
        hosts: Vec<String>,
        labels: BTreeMap<String, String>,
    }
    NodeRules {
        upstreams: Vec<RegistryRule>,
        limits: NodeLimits,
        blocked: Vec<String>,
    }
    NodeLimits {
        upload: u64,
        download: u64,
        upstream: u64,
    }
    RegistryRule {
        registry: String,
        url: String,
        mirrors: Vec<String>,
        ca: String,
        tag_ttl_seconds: u32,
        tag_stale_seconds: u32,
        keep_removed_seconds: u32,
        max_connections: u32,
        username: String,
        keep_private_on_node: bool,
        seeds_see_passwords: bool,
    }
    ImageSummary {
        repository: String,
        tags: Vec<String>,
        digest: String,
        private: bool,
        platform: String,
        size_bytes: u64,
        nodes: usize,
        complete_nodes: usize,
        cluster_nodes: usize,
        nodes_elsewhere: usize,
    }
    ShownImage {
        blobs: Vec<ImageBlob>,
    }
    ImageBlob {
        digest: String,
        size_bytes: u64,
        config: bool,
        nodes: usize,
    }
    ImageHolder {
        node: String,
        seed: bool,
        complete: bool,
        held_bytes: u64,
        blobs: Vec<bool>,
    }
    ShownRemoval {
        number: u64,
        digest: String,
        name: String,
        by: String,
        cluster_nodes: usize,
        nodes: usize,
        done: usize,
        waiting: Vec<String>,
        unconfirmed: String,
    }
    ImageRollout {
        answer: RolloutAnswer,
        tag: RolloutTag,
        done: bool,
        certain: bool,
        summary: String,
        items: Vec<RolloutNode>,
    }
    RolloutNode {
        node: String,
        seed: bool,
        state: RolloutState,
    }
    ImportRow {
        name: String,
        digest: String,
        size_bytes: u64,
        imported_ms: u64,
        platforms: Vec<String>,
        copies: usize,
        state: ImportState,
    }
    ChangedImports {
        items: Vec<ImportRow>,
        nodes_behind: usize,
    }
    RecoveredImports {
        items: Vec<UnconfirmedImport>,
        skipped: Vec<UnconfirmedImport>,
    }
    UnconfirmedImport {
        image: ImportRow,
        witnesses: Vec<String>,
    }
    JobPlan {
        images: Vec<String>,
        files: Vec<String>,
        to: String,
        unpack: bool,
    }
    JobSummary {
        id: String,
        images: Vec<String>,
        files: Vec<String>,
        to: String,
        phase: JobPhase,
        items: usize,
        done: usize,
    }
    ShownJob {
        phase: JobPhase,
        id in job: String,
        images in job: Vec<String>,
        digests in job: Vec<Option<String>>,
        manifests in job: Vec<Vec<String>>,
        files in job: Vec<String>,
        unpack in job: bool,
        items in job: Vec<JobItem>,
    }
    JobItem {
        image: u32,
        node: String,
        bytes in held: u64,
        total_bytes in held: u64,
        blobs in held: u32,
        total_blobs in held: u32,
        coming: Vec<LayerProgress>,
        unpack: UnpackStage,
        left: bool,
    }
    LayerProgress {
        digest: String,
        bytes: u64,
        total_bytes: u64,
    }
    ImagePin {
        name: String,
        job: JobPlan,
        digests: Vec<Option<String>>,
        total: usize,
        done: usize,
        unpacked: usize,
        why: String,
        unconfirmed: String,
        items: Vec<JobItem>,
    }
    Schedule {
        name: String,
        cron: String,
        job: JobPlan,
        next_ms: i64,
        last_job: String,
        trouble: String,
    }
    Hook {
        name: String,
        kind in settings: RegistryKind,
        registry in settings: String,
        repositories in settings: Vec<String>,
        to in settings: String,
        unpack in settings: bool,
    }
    MadeHook {
        path: String,
        secret: String,
    }
    MemberInfo {
        id: String,
        role: String,
        state: NodePresence,
        address: String,
        labels: BTreeMap<String, String>,
        cluster: String,
        last_seen_ms: u64,
        version: String,
        degraded: Vec<Degraded>,
    }
    Degraded {
        reason: String,
    }
    JoinTokenInfo {
        id: String,
        role: String,
        uses: u32,
        used: usize,
        expires_ms: u64,
    }
    MadeJoinToken {
        expires_ms in info: u64,
        token: String,
        command: String,
        warning: String,
    }
    SiteInfo {
        name: String,
        last_contact_ms: u64,
        sent_bytes: u64,
        saved_bytes: u64,
        refusals: u64,
        last_refusal_ms: u64,
        last_refusal: String,
    }
    SiteSums {
        count: usize,
        heard: usize,
        sent_bytes: u64,
        saved_bytes: u64,
    }
    Overview {
        sites: SiteSums,
        health: ClusterHealth,
        problems: Vec<HealthProblem>,
        temporary: bool,
        nodes_up: usize,
        nodes: usize,
        mirrors: usize,
        seeds: usize,
        schedulers: usize,
        unscheduled: Vec<String>,
        served_bytes: ServedBytes,
        requests: u64,
        upstream_bytes: u64,
        running: u64,
        shared_bytes: u64,
        jobs_running: usize,
        open_repositories: Vec<OpenRepository>,
        open_repositories_unlisted: usize,
        versions: Vec<RunningVersion>,
    }
    HealthProblem {
        severity: Severity,
        what: String,
        next: String,
    }
    OpenRepository {
        name: String,
        nodes: usize,
    }
    RunningVersion {
        version: String,
        processes: usize,
    }
    PullView {
        node: String,
        name: String,
        summary: String,
        total_bytes: u64,
        main_source: ByteSource,
        waited_for: WaitCause,
        id in record: PullId,
        kind in record: PullKind,
        digest in record: Digest,
        client in record: String,
        started_ms in record: u64,
        duration_ms in record: u64,
        outcome in record: PullOutcome,
        problem in record: PullProblem,
        detail in record: String,
        bytes in record: SourceBytes,
        waits_ms in record: WaitTimes,
        layers in record: Vec<PulledLayer>,
        layers_left_off in record: u64,
    }
    DiskView {
        node: String,
        summary: String,
        items in usage: Vec<DiskItem>,
        left_off in usage: u64,
    }
    DiskItem {
        kind: DiskItemKind,
        name: String,
        digest: Digest,
        size_bytes: u64,
        unique_bytes: u64,
        last_used_ms: u64,
    }
    Savings {
        summary: String,
        total: TrafficSums,
        items: Vec<RepositorySavings>,
        others: TrafficSums,
    }
    RepositorySavings {
        name: String,
        pulls in sums: u64,
        served_bytes in sums: u64,
        cross_zone_bytes in sums: u64,
    }
    BypassList {
        summary: String,
        items: Vec<RegistryBypass>,
    }
    RegistryBypass {
        registry: String,
        why: String,
        pulls: u64,
        remedy: String,
    }
    TaskList {
        items: Vec<TaskSummary>,
        tasks: u64,
        schedulers: usize,
        answering: usize,
    }
    TaskSummary {
        id: String,
        size_bytes: u64,
        sources: Vec<String>,
        nodes: u32,
        complete_nodes: u32,
        leases: u32,
        progress: f64,
        bytes_per_second: u64,
    }
    ShownTask {
        participants: Vec<TaskNode>,
    }
    TaskNode {
        node: String,
        seed: bool,
        progress: f64,
        bytes_per_second: u64,
        reading: Vec<PieceRange>,
        parents: Vec<String>,
    }
    Account {
        name: String,
        role: UserRole,
    }
    StartedSession {
        csrf: String,
        role: UserRole,
    }
    TokenInfo {
        id: String,
        user: String,
        label: String,
        role: UserRole,
    }
    NewToken {
        role: UserRole,
    }
    MadeToken {
        expires_ms in info: i64,
        id in info: String,
        token: String,
    }
    ProblemDocument<'static> {
        detail: &'static str,
    }
}

impl<T> ApiJson<List<T>> {
    pub fn items(&self) -> ApiJson<Vec<T>> {
        self.child("items")
    }

    pub fn next(&self) -> ApiJson<String> {
        self.child("next")
    }
}

impl ApiJson<JobItem> {
    pub fn state(&self) -> ApiJson<ItemState> {
        self.flattened()
    }
}

impl ApiJson<ItemState> {
    /// The variant's tag.
    pub fn name(&self) -> ApiJson<String> {
        self.child("state")
    }

    pub fn why(&self) -> ApiJson<String> {
        self.child("why")
    }
}

#[cfg(all(test, feature = "schema"))]
fn has_property(document: &serde_json::Value, schema: &serde_json::Value, name: &str) -> bool {
    let target = schema["$ref"]
        .as_str()
        .and_then(|it| document.pointer(&it[1..]));
    let mut parts = schema["allOf"]
        .as_array()
        .into_iter()
        .flatten()
        .chain(target);
    schema["properties"].get(name).is_some() || parts.any(|part| has_property(document, part, name))
}
