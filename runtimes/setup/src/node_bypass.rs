//! The finding that pulls bypass the mirror, with its remedy.

use std::fmt;

/// Why a node's runtime does not use the mirror, by its settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeBypass {
    pub found: String,
    pub advice: String,
    /// Only some registries are concerned, so requests of the runtime do not refute it.
    pub is_partial: bool,
}

impl NodeBypass {
    pub(crate) fn mended_by(found: String, command: &str) -> Self {
        Self {
            found,
            advice: format!("Run {command} on the node"),
            is_partial: false,
        }
    }
}

impl fmt::Display for NodeBypass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { found, advice, .. } = self;
        write!(
            f,
            "images are not pulled through the mirror: {found}. {advice}"
        )
    }
}
