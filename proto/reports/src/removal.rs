//! Removals that the manager orders on every node, and how far each node is. Both travel in
//! keep-alives (`manager.proto`).
//!
//! Removals are numbered; a node sends the number of the last one it carried out and gets those
//! after it. A node that restarts sends 0 and gets all removals that are still in force. Repeating
//! one is harmless: a removal only covers content that was held when it was requested.

use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use darner_proto::wire;

/// Removals in one reply, some kilobytes at most.
pub const MAX_REMOVALS: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Removal {
    /// Removals are carried out in the order of their numbers.
    pub number: u64,
    /// A manifest, removed together with the blobs that no other image needs; or any other content.
    pub key: Digest,
    /// Time since the removal was requested. Content that arrived later stays.
    pub age: Duration,
}

impl From<&Removal> for wire::Removal {
    fn from(removal: &Removal) -> Self {
        Self {
            number: removal.number,
            key: removal.key.to_wire().into(),
            age_ms: u64::try_from(removal.age.as_millis()).unwrap_or(u64::MAX),
        }
    }
}

impl TryFrom<wire::Removal> for Removal {
    type Error = Invalid;

    fn try_from(removal: wire::Removal) -> Result<Self, Invalid> {
        if removal.number == 0 {
            return Err(Invalid::new("removal", "has no number"));
        }
        Ok(Self {
            number: removal.number,
            key: Digest::from_wire(&removal.key)?,
            age: Duration::from_millis(removal.age_ms),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_survives_the_wire() {
        let removal = Removal {
            number: 7,
            key: Digest::sha256(b"x"),
            age: Duration::from_millis(1500),
        };
        let decoded = Removal::try_from(wire::Removal::from(&removal));
        assert_eq!(decoded, Ok(removal));
        assert!(Removal::try_from(wire::Removal::default()).is_err());
    }
}
