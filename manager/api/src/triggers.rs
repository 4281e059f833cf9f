//! Schedules and webhooks, which start jobs.

use darner_proto::invalid::Invalid;
use serde::{Deserialize, Serialize};

use crate::name::Name;
use crate::plan::{JobPlan, PullPodSettings, audit_detail};

/// A new schedule.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct NewSchedule {
    /// Its name.
    pub name: Name,
    /// When it fires: minute, hour, day of the month, month and day of the week, in UTC.
    #[cfg_attr(
        feature = "schema",
        schema(max_length = 256, examples("30 3 * * MON-FRI"))
    )]
    pub cron: String,
    /// The job that it creates.
    pub job: JobPlan,
}

/// A schedule and its last result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Schedule {
    /// Its name.
    pub name: String,
    /// When it fires: minute, hour, day of the month, month and day of the week, in UTC.
    pub cron: String,
    /// The job that it creates.
    pub job: JobPlan,
    /// The actor that created it.
    pub by: String,
    /// When it fires next, Unix time in ms.
    pub next_ms: i64,
    /// When it was last due.
    pub last_ms: Option<i64>,
    /// The job that it created last.
    pub last_job: Option<String>,
    /// Why the last run created no job or has failed, or that no node has the target label.
    pub trouble: Option<String>,
    /// Counts changes; it is the `ETag`.
    #[serde(skip)]
    pub version: i64,
}

/// A new webhook.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct NewHook {
    /// Its name, the last part of the path that the registry calls.
    pub name: Name,
    /// Its settings.
    pub hook: WebhookSettings,
}

/// The settings of a webhook.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Wiring))]
pub struct WebhookSettings {
    /// The kind of registry that sends notifications.
    pub kind: RegistryKind,
    /// The registry's name as nodes use it; its name in notifications is ignored.
    pub registry: String,
    /// Repositories: a name, `team/*` for all below, or `*` for all.
    #[cfg_attr(feature = "schema", schema(min_items = 1, max_items = 256))]
    pub repositories: Vec<String>,
    /// The platform to pick from an index; without it each node's own.
    #[serde(default)]
    pub platform: Option<String>,
    /// The target nodes, as for a job.
    pub to: String,
    /// Mirrors that load at the same time; by default 64.
    #[cfg_attr(feature = "schema", schema(minimum = 1, maximum = 1000))]
    #[serde(default)]
    pub at_once: Option<u32>,
    /// Bytes per second that each node downloads for it; by default unlimited.
    #[cfg_attr(feature = "schema", schema(minimum = 1000000))]
    #[serde(default)]
    #[serde(deserialize_with = "darner_service_settings::values::json::rate")]
    pub bytes_per_second: Option<u64>,
    /// After the download, each node's container runtime pulls the images, so that containers start at once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unpack: bool,
    /// With `unpack` on Kubernetes: the pods that make kubelets pull.
    #[serde(default, skip_serializing_if = "PullPodSettings::is_default")]
    pub pod: PullPodSettings,
}

/// The kind of registry that sends notifications.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Kind))]
pub enum RegistryKind {
    /// A webhook of a Harbor project.
    Harbor,
    /// `notifications` in the configuration of a distribution registry.
    Distribution,
    /// A webhook of a GitHub organisation or repository, for packages.
    Github,
}

/// A webhook.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Hook {
    /// Its name, the last part of the path that the registry calls.
    pub name: String,
    /// Its settings.
    #[serde(flatten)]
    pub settings: WebhookSettings,
    /// The actor that created it.
    pub by: String,
    /// Counts changes; it is the `ETag`.
    #[serde(skip)]
    pub version: i64,
}

/// A new webhook.
#[derive(Serialize, Deserialize)]
#[allow(missing_debug_implementations, reason = "holds a secret")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct MadeHook {
    #[serde(flatten)]
    pub hook: Hook,
    /// The path on this manager that the registry calls.
    pub path: String,
    /// The secret that the registry sends or signs with. It is shown only once.
    pub secret: String,
}

impl Schedule {
    pub fn without_secrets(self) -> Self {
        let job = self.job.without_secrets();
        Self { job, ..self }
    }
}

impl WebhookSettings {
    pub fn plan(&self, images: Vec<String>) -> JobPlan {
        JobPlan {
            images,
            files: Vec::new(),
            platform: self.platform.clone(),
            to: self.to.clone(),
            at_once: self.at_once,
            bytes_per_second: self.bytes_per_second,
            unpack: self.unpack,
            pod: self.pod.clone(),
        }
    }
}

impl std::fmt::Display for WebhookSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let repositories = self.repositories.join(" ");
        let (kind, registry) = (self.kind.as_str(), &self.registry);
        let unpacked = audit_detail(self.unpack, &self.pod);
        write!(
            f,
            "{kind}, {registry}: {repositories} to {}{unpacked}",
            self.to
        )
    }
}

impl RegistryKind {
    /// The name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Harbor => "harbor",
            Self::Distribution => "distribution",
            Self::Github => "github",
        }
    }
}

impl std::str::FromStr for RegistryKind {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let all = [Self::Harbor, Self::Distribution, Self::Github];
        let found = all.into_iter().find(|kind| kind.as_str() == text);
        found.ok_or_else(|| Invalid::new("kind", format!("{text:?} is not known")))
    }
}
