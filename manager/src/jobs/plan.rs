//! The description of a job as the API takes it and schedules store it.

use darner_proto::file::without_query;
use darner_proto::invalid::Invalid;
use darner_proto::oci::ImageName;
use serde::{Deserialize, Serialize};

use super::JobRequest;
use super::job::JobLimits;
use super::unpack::{PullPodSettings, audit_detail};

/// A job to create.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = Plan))]
pub struct JobPlan {
    /// Images such as `debian:12` or `registry/repository@digest`, and models such as `hf://team/model@revision`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schema(max_items = 256))]
    pub images: Vec<String>,
    /// Files by their `http://` or `https://` URLs. Queries may hold secrets and are not shown
    /// again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schema(max_items = 256))]
    pub files: Vec<String>,
    /// The platform to pick from an index, as `os/architecture[/variant]`; without it each node's
    /// own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<String>,
    /// `seeds`; `nodes` for every seed and mirror; or a label as `label=KEY=VALUE` or `KEY=VALUE` for
    /// every seed and the mirrors that have it. With several labels, separated by commas, a mirror needs all.
    pub to: String,
    /// Mirrors that load at the same time; by default 64.
    #[cfg_attr(test, schema(minimum = 1, maximum = 1000))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_once: Option<u32>,
    /// Bytes per second that each node downloads for it; by default unlimited.
    #[cfg_attr(test, schema(minimum = 1048576))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "darner_service::values::json::rate")]
    pub bytes_per_second: Option<u64>,
    /// After the download, each node's container runtime pulls the images, so that containers start at once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unpack: bool,
    /// With `unpack` on Kubernetes: the pods that make kubelets pull.
    #[serde(default, skip_serializing_if = "PullPodSettings::is_default")]
    pub pod: PullPodSettings,
}

impl JobPlan {
    /// Parses it.
    ///
    /// # Errors
    /// A part of it is invalid.
    pub fn request(&self) -> Result<JobRequest, Invalid> {
        if self.images.is_empty() && self.files.is_empty() {
            return Err(Invalid::new(
                "images",
                "none are given, and no files: name at least one image or file",
            ));
        }
        let images = self.images.iter().map(|image| {
            let invalid =
                |error| Invalid::new("images", format!("{:?}: {error}", without_query(image)));
            let name: ImageName = image.parse().map_err(invalid)?;
            // A tag beside a digest means nothing to a job.
            Ok::<_, Invalid>(ImageName::new(name.repository, name.reference))
        });
        let files = self.files.iter().map(|file| {
            let parsed = file.parse();
            parsed.map_err(|error: Invalid| {
                Invalid::new("files", format!("{:?}: {error}", without_query(file)))
            })
        });
        let platform = self.platform.as_ref().map(|text| text.parse());
        let limits = JobLimits {
            at_once: self.at_once,
            bytes_per_second: self.bytes_per_second,
        };
        limits.check()?;
        self.check_unpack()?;
        Ok(JobRequest {
            images: images.collect::<Result<_, _>>()?,
            files: files.collect::<Result<_, _>>()?,
            platform: platform.transpose()?,
            to: self.to.parse()?,
            limits,
            unpack: self.unpack,
            pod: self.pod.clone(),
        })
    }

    fn check_unpack(&self) -> Result<(), Invalid> {
        if self.unpack && self.platform.is_some() {
            return Err(Invalid::new(
                "platform",
                "cannot be combined with unpack: each runtime pulls its own",
            ));
        }
        if !self.unpack && !self.pod.is_default() {
            return Err(Invalid::new(
                "unpack",
                "is needed for a namespace, pull secrets or a service account",
            ));
        }
        self.pod.check()
    }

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
