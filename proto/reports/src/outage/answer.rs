//! What a node gives another for a private name while the registry is down (`OutageAnswer` in
//! `peer.proto`).
//!
//! `POST /v1/outage` takes the name as a `ResolveRequest`. `GET /v1/tasks/<digest>/public` asks
//! only whether a blob is proved public. A node that has nothing to give responds with 404.

use std::fmt;

use bytes::Bytes;
use darner_proto::geometry::MAX_SIZE;
use darner_proto::invalid::Invalid;
use darner_proto::name::Repository;
use darner_proto::oci::media_type;
use darner_proto::wire;
use darner_proto::wire::outage_answer::Kind;

#[derive(Clone, PartialEq, Eq)]
pub enum OutageAnswer {
    /// The registry has reported the name missing to a login, or has refused it by a policy.
    Withdrawn,
    /// The name is a public one, so containerd's names and labels do not open it.
    Public,
    /// A manifest, or a blob that is too small for a swarm.
    Content {
        /// Empty for a blob.
        media_type: String,
        bytes: Bytes,
        /// False if only containerd's labels place it in the repository.
        is_linked: bool,
    },
    /// The key of a private blob's swarm.
    Key { size: u64, secret: [u8; 32] },
    /// The blob is in the public swarm. It is or was public in this repository, if the sender knows
    /// one.
    PublicBlob {
        size: u64,
        repository: Option<Repository>,
    },
}

impl fmt::Debug for OutageAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Keys and configs are secret.
        f.write_str(match self {
            Self::Withdrawn => "Withdrawn",
            Self::Public => "Public",
            Self::Content { .. } => "Content",
            Self::Key { .. } => "Key",
            Self::PublicBlob { .. } => "PublicBlob",
        })
    }
}

impl From<OutageAnswer> for wire::OutageAnswer {
    fn from(answer: OutageAnswer) -> Self {
        let kind = match answer {
            OutageAnswer::Withdrawn => Kind::WithdrawnAgeMs(0),
            OutageAnswer::Public => Kind::Public(true),
            OutageAnswer::Content {
                media_type,
                bytes,
                is_linked,
            } => Kind::Content(wire::OutageBytes {
                media_type,
                content: bytes,
                linked: is_linked,
            }),
            OutageAnswer::Key { size, secret } => Kind::Key(wire::OutageKey {
                size,
                secret: secret.to_vec().into(),
            }),
            OutageAnswer::PublicBlob { size, repository } => {
                Kind::PublicBlob(wire::OutagePublicBlob {
                    size,
                    repository: repository.as_ref().map(Into::into),
                })
            }
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<wire::OutageAnswer> for OutageAnswer {
    type Error = Invalid;

    /// The caller checks content against its digest.
    fn try_from(answer: wire::OutageAnswer) -> Result<Self, Invalid> {
        let checked = |size| match size {
            0..=MAX_SIZE => Ok(size),
            _ => Err(Invalid::new("size", "is above 1 TiB")),
        };
        Ok(
            match answer
                .kind
                .ok_or_else(|| Invalid::new("answer", "is of an unknown kind"))?
            {
                Kind::WithdrawnAgeMs(_) => Self::Withdrawn,
                Kind::Public(_) => Self::Public,
                Kind::Content(content) if content.media_type.len() > media_type::MAX_LENGTH => {
                    return Err(Invalid::new("media type", "is too long"));
                }
                Kind::Content(content) => Self::Content {
                    media_type: content.media_type,
                    bytes: content.content,
                    is_linked: content.linked,
                },
                Kind::Key(key) => Self::Key {
                    size: checked(key.size)?,
                    secret: key.secret[..]
                        .try_into()
                        .map_err(|_| Invalid::new("key", "is not 32 bytes"))?,
                },
                Kind::PublicBlob(blob) => Self::PublicBlob {
                    size: checked(blob.size)?,
                    repository: blob.repository.map(TryInto::try_into).transpose()?,
                },
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;

    fn answers() -> [OutageAnswer; 5] {
        [
            OutageAnswer::Withdrawn,
            OutageAnswer::Public,
            OutageAnswer::Content {
                media_type: "a/b".into(),
                bytes: "{}".into(),
                is_linked: true,
            },
            OutageAnswer::Key {
                size: 2,
                secret: [3; 32],
            },
            OutageAnswer::PublicBlob {
                size: 4,
                repository: None,
            },
        ]
    }

    fn parse(bytes: &[u8]) -> Option<OutageAnswer> {
        wire::OutageAnswer::decode(bytes).ok()?.try_into().ok()
    }

    proptest! {
        #[test]
        fn an_answer_survives_the_wire_and_a_damaged_one_is_refused_or_valid(kind in 0..5usize, at: usize, byte: u8) {
            let answer = answers()[kind].clone();
            let mut bytes = wire::OutageAnswer::from(answer.clone()).encode_to_vec();
            prop_assert_eq!(parse(&bytes), Some(answer));
            let length = bytes.len();
            bytes[at % length] = byte;
            if let Some(other) = parse(&bytes) {
                prop_assert_eq!(parse(&wire::OutageAnswer::from(other.clone()).encode_to_vec()), Some(other));
            }
        }
    }
}
