//! Which images would still pull on a new node, without credentials, if their registries responded
//! with 503 now.

use serde::{Deserialize, Serialize};

/// The images for a forecast.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct OutageQuery {
    /// Only images with this text in their names. A tag or a digest at its end must match exactly.
    #[cfg_attr(feature = "schema", param(max_length = 512))]
    pub name: Option<String>,
}

/// The forecast for the images on the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct OutageForecast {
    /// `yes` only if there are images, all of them would pull, and the list is complete.
    pub verdict: OutageVerdict,
    /// One sentence, such as "41 of 44 images would still pull".
    pub summary: String,
    /// The kind of outage that the forecast is for.
    pub assumption: String,
    /// The number of images.
    pub images: usize,
    /// Those that would still pull.
    pub pullable: usize,
    /// The images by name.
    pub items: Vec<ImageForecast>,
    /// Images that all nodes had before their mirrors, and not from a registry, such as the pause image. They have no verdict.
    #[serde(default)]
    pub preloaded: Vec<String>,
    /// Risks that change no image's verdict.
    pub warnings: Vec<OutageWarning>,
}

/// Whether a pull would succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub enum OutageVerdict {
    /// This manager cannot tell.
    Unknown,
    /// It would fail.
    No,
    /// It would succeed, on the image's `platforms`.
    Yes,
}

/// The forecast for one name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ImageForecast {
    /// The name with its tag, or with its digest if no tag resolves to the image. Only a digest if no name is known.
    pub image: String,
    /// What the name resolves to; empty for an image that has bypassed the mirrors.
    pub digest: String,
    /// Whether the image is not known to be public.
    pub private: bool,
    /// Whether a node's runtime has it.
    pub in_use: bool,
    /// Whether it would still pull.
    pub verdict: OutageVerdict,
    /// Why the verdict is not `yes`.
    pub cause: Option<OutageCause>,
    /// The cause in words.
    pub why: Option<String>,
    /// What to do about it.
    pub remedy: Option<String>,
    /// The nodes that would give out its scarcest layer; 0 unless the verdict is `yes`.
    pub holders: usize,
    /// The platforms on which it would pull, such as `linux/amd64`; empty unless the verdict is `yes`.
    #[serde(default)]
    pub platforms: Vec<String>,
}

/// Why an image would not pull, or may not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub enum OutageCause {
    /// It is private, and `open_in_outage` does not list it.
    NotListed,
    /// Only some mirrors list it, or their other settings for outages differ.
    PartlyListed,
    /// A part of it is known only from a repository that is not listed.
    PartNotListed,
    /// Nodes do not share the registry's private images.
    KeptOnNode,
    /// No node has some of its layers.
    LayersMissing,
    /// The registry has not confirmed the name or a layer recently.
    Unconfirmed,
    /// No node knows its name.
    Unnamed,
    /// The nodes know different images under the tag.
    Disputed,
    /// The registry has deleted or refused it.
    Withdrawn,
    /// The cluster's rules block it.
    Blocked,
    /// Nodes that would have a say have not reported.
    NodesSilent,
    /// The cluster has neither a scheduler nor gossip.
    NoScheduler,
    /// No seed knows the tag. Only managers up to 0.6.0 report it.
    SeedsMayDecline,
    /// Only one mirror knows the tag, and `open_in_outage` does not list it.
    Unvouched,
    /// It depends on a node that is down or away.
    HolderDown,
    /// A node's container runtime is not set up to get it from its mirror in an outage.
    RuntimeSettings,
    /// A mirror cannot read the settings of its node's container runtime.
    RuntimeUnknown,
}

/// A risk beside the verdicts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct OutageWarning {
    /// `one_holder`, `deleted`, `own_image`, `nodes_silent` or `private_hidden`.
    pub kind: String,
    /// The warning in words, with its remedy. It names the first images.
    pub text: String,
    /// All images that it is about.
    pub images: Vec<String>,
}

impl OutageCause {
    pub fn verdict(self) -> OutageVerdict {
        match self {
            Self::PartlyListed
            | Self::Unnamed
            | Self::NodesSilent
            | Self::NoScheduler
            | Self::RuntimeUnknown
            | Self::SeedsMayDecline => OutageVerdict::Unknown,
            _ => OutageVerdict::No,
        }
    }
}

impl OutageVerdict {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::No => "no",
            Self::Yes => "yes",
        }
    }
}
