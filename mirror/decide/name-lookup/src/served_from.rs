//! Where the bytes of a response came from.

use bytes::Bytes;
use darner_proto::amounts::ByteSource;
use darner_proto::id::{Host, Role};
use prometheus_client::encoding::{EncodeLabelValue, LabelValueEncoder};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ServedFrom {
    Store,
    Peer,
    Seed,
    Upstream,
}

impl ServedFrom {
    pub const ALL: [Self; 4] = [Self::Store, Self::Peer, Self::Seed, Self::Upstream];

    /// The source label for bytes from `host`.
    pub fn of(host: &Host) -> Self {
        match host.role {
            Role::Seed => Self::Seed,
            Role::Mirror | Role::Scheduler => Self::Peer,
        }
    }

    /// The value of the `X-Darner-Source` header.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Store => "store",
            Self::Peer => "peer",
            Self::Seed => "seed",
            Self::Upstream => "upstream",
        }
    }
}

impl From<ByteSource> for ServedFrom {
    fn from(source: ByteSource) -> Self {
        match source {
            ByteSource::Store => Self::Store,
            ByteSource::SameZone | ByteSource::OtherZone => Self::Peer,
            ByteSource::Seed | ByteSource::SeedOtherZone => Self::Seed,
            ByteSource::Registry | ByteSource::Patch => Self::Upstream,
        }
    }
}

impl EncodeLabelValue for ServedFrom {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> Result<(), std::fmt::Error> {
        self.as_str().encode(encoder)
    }
}

#[derive(Debug, Clone)]
pub struct ManifestBytes {
    pub media_type: String,
    /// Checked against the digest. Empty for a `HEAD` of a private manifest that is not held.
    pub bytes: Bytes,
    pub from: ServedFrom,
}
