//! Orders that make a node download an image or a file ahead of time, and the node's reports about
//! them. Both travel in keep-alives (`manager.proto`).
//!
//! Each keep-alive reply lists all of the host's orders, and each keep-alive reports on all of
//! them, so neither side has to remember what the other received.

use std::fmt;
use std::num::NonZeroU64;

use darner_proto::digest::Digest;
use darner_proto::file::FileUrl;
use darner_proto::invalid::Invalid;
use darner_proto::name::{Reference, Tag};
use darner_proto::oci::{ImageName, Platform};
use darner_proto::wire;
pub use darner_proto::wire::OrderStage;

/// Orders of one host at the same time: their reports fit into a keep-alive.
pub const MAX_ORDERS: usize = 8;
/// Longer reasons are cut.
pub const MAX_WHY: usize = 256;
/// Blobs in transfer that a report lists: as many as a node downloads at the same time.
pub const MAX_IN_TRANSFER: usize = 3;
/// Pins of a cluster: each keep-alive reply names those of its host.
pub const MAX_PINS: usize = 128;
const MAX_JOB: usize = 32;

/// Identifies one attempt at an order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OrderId {
    pub job: String,
    /// The index of the image, or of the file after all images, in the job.
    pub image: u32,
    /// Counted from 1.
    pub attempt: u32,
}

/// The content that an order loads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OrderTarget {
    /// Every blob of an image.
    Image {
        image: ImageName,
        /// The platform to pick from an index; `None` for the host's own.
        platform: Option<Platform>,
        /// The tag that resolves to this digest now, if the job names one.
        tag: Option<Tag>,
    },
    File(FileUrl),
    /// No content: the host reports what this tag means now, or no manifest if the registry has no
    /// such tag.
    TagCheck(ImageName),
}

/// An order to download something and hold it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Order {
    pub id: OrderId,
    pub target: OrderTarget,
    /// The host's limit in bytes per second for all orders of the job together; `None` for no
    /// limit.
    pub bytes_per_second: Option<NonZeroU64>,
    /// After the download, the host's container runtime pulls the image.
    pub unpack: bool,
    /// An operator has named the image, so a seed may contact its registry in a private network.
    pub by_operator: bool,
    /// When the job or pin began, as Unix time in ms. Earlier downloads were not for it.
    pub since_ms: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrderReport {
    pub id: OrderId,
    pub progress: OrderProgress,
    pub outcome: OrderOutcome,
}

/// What is held and verified; all zero until the manifest is known.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OrderProgress {
    pub bytes: u64,
    pub total_bytes: u64,
    /// Complete blobs.
    pub blobs: u32,
    pub total_blobs: u32,
    /// Blobs in transfer, at most [`MAX_IN_TRANSFER`].
    pub in_transfer: Vec<BlobInTransfer>,
    /// The digest of the image's manifest; `None` until it is known, and for files.
    pub manifest: Option<Digest>,
    /// The manifest that lists the host's layers. It differs from `manifest` if that is an index.
    /// `None` also for models.
    pub platform_manifest: Option<Digest>,
    pub stage: OrderStage,
}

/// A blob or file in transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlobInTransfer {
    /// The key of its task.
    pub digest: Digest,
    /// Bytes held and verified.
    pub bytes: u64,
    pub total_bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OrderOutcome {
    Running,
    Done,
    Failed {
        why: String,
        /// A retry would not help.
        permanent: bool,
    },
}

impl OrderTarget {
    /// The name that containers use: a runtime that has pulled an image by digest does not find it
    /// by tag. `None` for files and models, which no runtime unpacks.
    pub fn runtime_name(&self) -> Option<ImageName> {
        let Self::Image { image, tag, .. } = self else {
            return None;
        };
        let reference = tag
            .clone()
            .map_or_else(|| image.reference.clone(), Reference::Tag);
        let is_model = image.repository.registry.as_str() == darner_proto::hub::REGISTRY;
        (!is_model).then(|| ImageName::new(image.repository.clone(), reference))
    }
}

impl fmt::Display for OrderTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Image { image, .. } | Self::TagCheck(image) => image.fmt(f),
            Self::File(url) => url.fmt(f),
        }
    }
}

impl From<&OrderId> for wire::OrderId {
    fn from(id: &OrderId) -> Self {
        Self {
            job: id.job.clone(),
            image: id.image,
            attempt: id.attempt,
        }
    }
}

impl TryFrom<Option<wire::OrderId>> for OrderId {
    type Error = Invalid;

    fn try_from(id: Option<wire::OrderId>) -> Result<Self, Invalid> {
        let id = id.ok_or_else(|| Invalid::new("order", "has no id"))?;
        let fits = |byte: u8| byte.is_ascii_alphanumeric();
        if id.job.is_empty() || id.job.len() > MAX_JOB || !id.job.bytes().all(fits) {
            return Err(Invalid::new("order", "names no job"));
        }
        Ok(Self {
            job: id.job,
            image: id.image,
            attempt: id.attempt,
        })
    }
}

impl From<&Order> for wire::Order {
    fn from(order: &Order) -> Self {
        let mut converted = Self {
            id: Some((&order.id).into()),
            bytes_per_second: order.bytes_per_second.map_or(0, NonZeroU64::get),
            unpack: order.unpack,
            by_operator: order.by_operator,
            since_ms: order.since_ms.unwrap_or(0),
            ..Self::default()
        };
        match &order.target {
            OrderTarget::Image {
                image,
                platform,
                tag,
            } => {
                converted.image = image.to_string();
                converted.tag = tag.as_ref().map(ToString::to_string).unwrap_or_default();
                let platform = platform.as_ref().map(ToString::to_string);
                converted.platform = platform.unwrap_or_default();
            }
            OrderTarget::File(url) => url.url().as_str().clone_into(&mut converted.url),
            OrderTarget::TagCheck(image) => converted.check_tag = image.to_string(),
        }
        converted
    }
}

impl TryFrom<wire::Order> for Order {
    type Error = Invalid;

    fn try_from(order: wire::Order) -> Result<Self, Invalid> {
        let platform = Some(order.platform).filter(|platform| !platform.is_empty());
        let tag = Some(order.tag).filter(|tag| !tag.is_empty());
        let target = if !order.check_tag.is_empty() {
            OrderTarget::TagCheck(order.check_tag.parse()?)
        } else if order.url.is_empty() {
            OrderTarget::Image {
                image: order.image.parse()?,
                platform: platform.map(|platform| platform.parse()).transpose()?,
                tag: tag.map(|tag| tag.parse()).transpose()?,
            }
        } else {
            OrderTarget::File(order.url.parse()?)
        };
        Ok(Self {
            id: order.id.try_into()?,
            target,
            bytes_per_second: NonZeroU64::new(order.bytes_per_second),
            unpack: order.unpack,
            by_operator: order.by_operator,
            since_ms: Some(order.since_ms).filter(|ms| *ms > 0),
        })
    }
}

impl From<&OrderReport> for wire::OrderReport {
    fn from(report: &OrderReport) -> Self {
        let (outcome, why) = match &report.outcome {
            OrderOutcome::Running => (wire::OrderOutcome::Running, ""),
            OrderOutcome::Done => (wire::OrderOutcome::Done, ""),
            OrderOutcome::Failed {
                why,
                permanent: false,
            } => (wire::OrderOutcome::Failed, why.as_str()),
            OrderOutcome::Failed {
                why,
                permanent: true,
            } => (wire::OrderOutcome::FailedForGood, why.as_str()),
        };
        let progress = &report.progress;
        let coming = progress.in_transfer.iter().take(MAX_IN_TRANSFER);
        let digest = |it: Option<Digest>| it.as_ref().map(Digest::to_wire).unwrap_or_default();
        Self {
            coming: coming.map(Into::into).collect(),
            manifest: digest(progress.manifest).into(),
            platform_manifest: digest(progress.platform_manifest).into(),
            id: Some((&report.id).into()),
            bytes: progress.bytes,
            total_bytes: progress.total_bytes,
            blobs: progress.blobs,
            total_blobs: progress.total_blobs,
            outcome: outcome.into(),
            stage: progress.stage.into(),
            why: truncated(why),
        }
    }
}

impl TryFrom<wire::OrderReport> for OrderReport {
    type Error = Invalid;

    fn try_from(report: wire::OrderReport) -> Result<Self, Invalid> {
        let why = truncated(&report.why);
        let outcome = match report.outcome() {
            wire::OrderOutcome::Running => OrderOutcome::Running,
            wire::OrderOutcome::Done => OrderOutcome::Done,
            wire::OrderOutcome::Failed => OrderOutcome::Failed {
                why,
                permanent: false,
            },
            wire::OrderOutcome::FailedForGood => OrderOutcome::Failed {
                why,
                permanent: true,
            },
        };
        let stage = report.stage();
        let coming = report.coming.into_iter().take(MAX_IN_TRANSFER);
        let digest = |it: &[u8]| (!it.is_empty()).then(|| Digest::from_wire(it)).transpose();
        Ok(Self {
            progress: OrderProgress {
                bytes: report.bytes.min(report.total_bytes),
                total_bytes: report.total_bytes,
                blobs: report.blobs.min(report.total_blobs),
                total_blobs: report.total_blobs,
                in_transfer: coming.map(TryInto::try_into).collect::<Result<_, _>>()?,
                manifest: digest(&report.manifest)?,
                platform_manifest: digest(&report.platform_manifest)?,
                stage,
            },
            id: report.id.try_into()?,
            outcome,
        })
    }
}

impl From<&BlobInTransfer> for wire::Coming {
    fn from(coming: &BlobInTransfer) -> Self {
        Self {
            digest: coming.digest.to_wire().into(),
            bytes: coming.bytes,
            total_bytes: coming.total_bytes,
        }
    }
}

impl TryFrom<wire::Coming> for BlobInTransfer {
    type Error = Invalid;

    fn try_from(coming: wire::Coming) -> Result<Self, Invalid> {
        Ok(Self {
            digest: Digest::from_wire(&coming.digest)?,
            bytes: coming.bytes.min(coming.total_bytes),
            total_bytes: coming.total_bytes,
        })
    }
}

fn truncated(why: &str) -> String {
    let end = why.floor_char_boundary(MAX_WHY);
    why[..end].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_and_reports_survive_the_wire() {
        let id = OrderId {
            job: "0a1".to_owned(),
            image: 3,
            attempt: 2,
        };
        let image = OrderTarget::Image {
            image: "r.test/a:b".parse().unwrap(),
            platform: Some("linux/arm64".parse().unwrap()),
            tag: Some("latest".parse().unwrap()),
        };
        let file = OrderTarget::File("https://f.test/a?b=c".parse().unwrap());
        let check = OrderTarget::TagCheck("r.test/a:b".parse().unwrap());
        for target in [image, file, check] {
            let order = Order {
                id: id.clone(),
                target,
                bytes_per_second: NonZeroU64::new(1 << 20),
                unpack: true,
                by_operator: true,
                since_ms: Some(5),
            };
            assert_eq!(Order::try_from(wire::Order::from(&order)), Ok(order));
        }
        let why = "é".repeat(MAX_WHY);
        let mut report = OrderReport {
            id,
            progress: OrderProgress {
                bytes: 1,
                total_bytes: 2,
                blobs: 0,
                total_blobs: 1,
                in_transfer: vec![BlobInTransfer {
                    digest: Digest::sha256(b"a"),
                    bytes: 3,
                    total_bytes: 4,
                }],
                manifest: Some(Digest::sha256(b"m")),
                platform_manifest: Some(Digest::sha256(b"p")),
                stage: OrderStage::Unpack,
            },
            outcome: OrderOutcome::Failed {
                why,
                permanent: true,
            },
        };
        let converted = OrderReport::try_from(wire::OrderReport::from(&report)).unwrap();
        let why = "é".repeat(MAX_WHY / 2);
        report.outcome = OrderOutcome::Failed {
            why,
            permanent: true,
        };
        assert_eq!(converted, report);
        let without_id = wire::OrderReport::default();
        assert!(OrderReport::try_from(without_id).is_err());
    }
}
