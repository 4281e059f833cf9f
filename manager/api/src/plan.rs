//! The description of a job as the API takes it and schedules store it.

use darner_proto::file::without_query;
use darner_proto::invalid::Invalid;
use serde::{Deserialize, Serialize};

const MAX_PULL_SECRETS: usize = 16;
/// The longest name of a Kubernetes object.
const MAX_NAME: usize = 253;

/// A job to create.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Plan))]
pub struct JobPlan {
    /// Images such as `debian:12` or `registry/repository@digest`, and models such as `hf://team/model@revision`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "schema", schema(max_items = 256))]
    pub images: Vec<String>,
    /// Files by their `http://` or `https://` URLs. Queries may hold secrets and are not shown
    /// again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "schema", schema(max_items = 256))]
    pub files: Vec<String>,
    /// The platform to pick from an index, as `os/architecture[/variant]`; without it each node's
    /// own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<String>,
    /// `seeds`; `nodes` for every seed and mirror; or a label as `label=KEY=VALUE` or `KEY=VALUE` for
    /// every seed and the mirrors that have it. With several labels, separated by commas, a mirror needs all.
    /// `POST /api/v1/jobs` also takes names of nodes, separated by commas, for every seed and these nodes.
    pub to: String,
    /// Mirrors that load at the same time; by default 64.
    #[cfg_attr(feature = "schema", schema(minimum = 1, maximum = 1000))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_once: Option<u32>,
    /// Bytes per second that each node downloads for it; by default unlimited.
    #[cfg_attr(feature = "schema", schema(minimum = 1000000))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "darner_service_settings::values::json::rate")]
    pub bytes_per_second: Option<u64>,
    /// After the download, each node's container runtime pulls the images, so that containers start at once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unpack: bool,
    /// With `unpack` on Kubernetes: the pods that make kubelets pull.
    #[serde(default, skip_serializing_if = "PullPodSettings::is_default")]
    pub pod: PullPodSettings,
}

/// On Kubernetes: the pods that make kubelets pull.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = PullPod))]
pub struct PullPodSettings {
    /// Their namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Their pull secrets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "schema", schema(max_items = 16))]
    pub pull_secrets: Vec<String>,
    /// Their service account.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_account: Option<String>,
}

impl JobPlan {
    /// The plan without the queries of file URLs, which may hold signatures.
    #[must_use]
    pub fn without_secrets(mut self) -> Self {
        for file in &mut self.files {
            *file = without_query(file).to_owned();
        }
        self
    }

    /// The names of its images and files, without secrets.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let files = self.files.iter().map(|file| without_query(file));
        self.images.iter().map(String::as_str).chain(files)
    }
}

/// For the audit log.
impl std::fmt::Display for JobPlan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names: Vec<_> = self.names().collect();
        let unpacked = audit_detail(self.unpack, &self.pod);
        write!(f, "{} to {}{unpacked}", names.join(" "), self.to)
    }
}

impl PullPodSettings {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub fn check(&self) -> Result<(), Invalid> {
        if self.pull_secrets.len() > MAX_PULL_SECRETS {
            return Err(Invalid::new(
                "pull_secrets",
                format!("are more than {MAX_PULL_SECRETS}"),
            ));
        }
        let is_label = |label: &str| {
            let fits = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
            !label.is_empty() && label.trim_matches('-') == label && label.bytes().all(fits)
        };
        let is_invalid = |name: &&String| name.len() > MAX_NAME || !name.split('.').all(is_label);
        for (what, names) in [
            ("namespace", self.namespace.as_slice()),
            ("pull_secrets", self.pull_secrets.as_slice()),
            ("service_account", self.service_account.as_slice()),
        ] {
            if let Some(name) = names.iter().find(is_invalid) {
                let why = format!(
                    "{name:?} is not a Kubernetes name: use lower-case letters, digits, - and ."
                );
                return Err(Invalid::new(what, why));
            }
        }
        Ok(())
    }
}

/// What the audit log adds for a job, schedule, webhook or pin that unpacks.
pub fn audit_detail(unpack: bool, pod: &PullPodSettings) -> String {
    let pod = serde_json::to_string(pod)
        .ok()
        .filter(|_| !pod.is_default());
    match (unpack, pod) {
        (false, _) => String::new(),
        (true, None) => ", unpacked".to_owned(),
        (true, Some(pod)) => format!(", unpacked by pods with {pod}"),
    }
}
