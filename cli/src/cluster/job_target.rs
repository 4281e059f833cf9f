//! The options that preheat jobs, schedules, webhooks and pins have in common.

use clap::Args;
use darner_proto::oci::{ImageName, is_file_url};
use serde_json::{Value, json};

// The target nodes and the limits of a job.
#[derive(Debug, Args)]
pub(crate) struct JobTargetArgs {
    /// One platform of the images, as OS/ARCH[/VARIANT] [default: each node's own]
    #[arg(long)]
    platform: Option<String>,
    /// Target nodes: seeds, nodes (seeds and mirrors), or labels such as zone=a,gpu=true (seeds, and mirrors with these labels)
    #[arg(long, default_value = "nodes")]
    to: String,
    /// How many mirrors download at the same time [default: 64]
    #[arg(long, value_name = "COUNT")]
    at_once: Option<u32>,
    /// Download limit of each node, such as 20MB/s or 200Mbit/s [default: none]
    #[arg(long, value_name = "RATE", value_parser = crate::flags::rate)]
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
    pub(super) fn job_body(&self, names: &[String]) -> Value {
        let (files, images): (Vec<_>, Vec<_>) = names.iter().partition(|name| is_file_url(name));
        let images: Vec<_> = images
            .into_iter()
            .map(|name| without_scheme(name))
            .collect();
        self.added_to(json!({ "images": images, "files": files }))
    }

    pub(super) fn added_to(&self, mut body: Value) -> Value {
        body["to"] = json!(self.to);
        if let Some(platform) = &self.platform {
            body["platform"] = json!(platform);
        }
        if let Some(at_once) = self.at_once {
            body["at_once"] = json!(at_once);
        }
        if let Some(rate) = self.rate {
            body["bytes_per_second"] = json!(rate);
        }
        if self.unpack {
            body["unpack"] = json!(true);
            body["pod"] = json!({
                "namespace": self.namespace,
                "pull_secrets": self.pull_secret,
                "service_account": self.service_account,
            });
        }
        body
    }
}

/// Writes out a name that begins with `hf://` or `docker://`, which managers of earlier versions do not take.
fn without_scheme(name: &str) -> String {
    match name.parse::<ImageName>() {
        Ok(image) if name.contains("://") => image.to_string(),
        _ => name.to_owned(),
    }
}
