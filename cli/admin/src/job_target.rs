//! The options that preheat jobs, schedules, webhooks and pins have in common.

use clap::Args;
use darner_api::plan::{JobPlan, PullPodSettings};
use darner_api::triggers::{RegistryKind, WebhookSettings};
use darner_proto::oci::is_file_url;

// The target nodes and the limits of a job.
#[derive(Debug, Args)]
pub struct JobTargetArgs {
    /// One platform of the images, as OS/ARCH[/VARIANT] [default: each node's own]
    #[arg(long)]
    platform: Option<String>,
    /// Target nodes: seeds, nodes (seeds and mirrors), or labels such as zone=a,gpu=true (seeds,
    /// and mirrors with these labels). A single preheat also takes names, such as node-b,node-c
    #[arg(long, default_value = "nodes")]
    to: String,
    /// How many mirrors download at the same time [default: 64]
    #[arg(long, value_name = "COUNT")]
    at_once: Option<u32>,
    /// Download limit of each node, such as 20MB/s or 200Mbit/s [default: none]
    #[arg(long, value_name = "RATE", value_parser = darner_cli_client::flags::rate)]
    rate: Option<u64>,
    /// Have each node's container runtime pull the images too, so that containers start at once
    #[arg(long, conflicts_with = "platform")]
    unpack: bool,
    /// On Kubernetes: the namespace of the pods that pull [default: Darner's]
    #[arg(long, value_name = "NAME", requires = "unpack")]
    namespace: Option<String>,
    /// A pull secret of these pods; may be repeated
    #[arg(long, value_name = "NAME", requires = "unpack")]
    pull_secret: Vec<String>,
    /// The service account of these pods
    #[arg(long, value_name = "NAME", requires = "unpack")]
    service_account: Option<String>,
}

impl JobTargetArgs {
    /// The request body for a job that preheats these images and files.
    pub(super) fn job_body(&self, names: &[String]) -> JobPlan {
        let (files, images): (Vec<_>, Vec<_>) = names.iter().partition(|name| is_file_url(name));
        let images: Vec<_> = images.into_iter().cloned().collect();
        JobPlan {
            images,
            files: files.into_iter().cloned().collect(),
            platform: self.platform.clone(),
            to: self.to.clone(),
            at_once: self.at_once,
            bytes_per_second: self.rate,
            unpack: self.unpack,
            pod: self.pod(),
        }
    }

    pub(super) fn webhook_body(
        &self,
        kind: RegistryKind,
        registry: String,
        repositories: Vec<String>,
    ) -> WebhookSettings {
        WebhookSettings {
            kind,
            registry,
            repositories,
            platform: self.platform.clone(),
            to: self.to.clone(),
            at_once: self.at_once,
            bytes_per_second: self.rate,
            unpack: self.unpack,
            pod: self.pod(),
        }
    }

    fn pod(&self) -> PullPodSettings {
        PullPodSettings {
            namespace: self.namespace.clone(),
            pull_secrets: self.pull_secret.clone(),
            service_account: self.service_account.clone(),
        }
    }
}
