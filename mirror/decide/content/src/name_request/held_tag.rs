//! Decides whether a client gets the tag that the cluster holds, after the registry has failed its
//! request. Pure.
//!
//! A held tag may be outdated, and a direct pull might have succeeded: a moment later, or by the
//! runtime's own route.

use darner_mirror_upstream::referrers_subject;
use darner_proto::digest::Digest;
use darner_proto::name::Tag;

/// When a client may get a held tag. `assume_down` gives it to every client at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeldTags {
    /// Once the registry has stayed down. The client has tried the registry itself, or has no other
    /// source.
    InOutage,
    /// The same, but only for a failure from which the client might not come back. It tries the
    /// registry next.
    IfStranded,
    OnlyIfAssumedDown,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct HeldTagFacts {
    pub(super) client: HeldTags,
    pub(super) is_assumed_down: bool,
    /// The registry hangs or shows a maintenance page.
    pub(super) strands_runtime: bool,
    /// The runtime would meet the same as the mirror, which uses no proxy, cache or other address.
    pub(super) is_asked_directly: bool,
    /// See [`FailureCount`](crate::failure_count::FailureCount).
    pub(super) has_stayed_down: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HeldTagStep {
    Serve,
    AskAgain,
    Withhold,
}

impl HeldTagFacts {
    pub(super) fn step(self) -> HeldTagStep {
        let is_allowed = match self.client {
            HeldTags::InOutage => true,
            HeldTags::IfStranded => self.strands_runtime && self.is_asked_directly,
            HeldTags::OnlyIfAssumedDown => false,
        };
        if self.is_assumed_down || is_allowed && self.has_stayed_down {
            HeldTagStep::Serve
        } else if is_allowed {
            HeldTagStep::AskAgain
        } else {
            HeldTagStep::Withhold
        }
    }
}

/// Whether Sigstore's clients keep a signature or an attestation under it.
pub(super) fn is_signature_tag(tag: &Tag) -> bool {
    let parts = tag.as_str().split_once('.');
    parts
        .is_some_and(|(subject, kind)| is_digest(subject) && matches!(kind, "sig" | "att" | "sbom"))
}

/// Whether the tag only leads to what is attached to one digest. A pull by that digest needs it,
/// and it cannot choose another image.
pub(super) fn is_attachment(tag: &Tag) -> bool {
    is_signature_tag(tag) || is_digest(tag.as_str()) || referrers_subject(tag).is_some()
}

fn is_digest(text: &str) -> bool {
    let hex = text.strip_prefix("sha256-");
    hex.is_some_and(|hex| Digest::from_hex("sha256", hex).is_ok())
}

#[cfg(test)]
mod tests {
    use super::HeldTagStep::{AskAgain, Serve, Withhold};
    use super::HeldTags::{IfStranded, InOutage, OnlyIfAssumedDown};
    use super::*;

    #[test]
    fn a_held_tag_needs_an_outage_and_a_client_that_may_get_it() {
        // The steps are for a brief failure and for an outage.
        for (client, strands_runtime, is_asked_directly, steps) in [
            (InOutage, false, false, [AskAgain, Serve]),
            (InOutage, true, true, [AskAgain, Serve]),
            (IfStranded, true, true, [AskAgain, Serve]),
            (IfStranded, true, false, [Withhold, Withhold]),
            (IfStranded, false, true, [Withhold, Withhold]),
            (OnlyIfAssumedDown, true, true, [Withhold, Withhold]),
        ] {
            for (has_stayed_down, step) in [false, true].into_iter().zip(steps) {
                let mut facts = HeldTagFacts {
                    client,
                    is_assumed_down: false,
                    strands_runtime,
                    is_asked_directly,
                    has_stayed_down,
                };
                assert_eq!(facts.step(), step, "{facts:?}");
                facts.is_assumed_down = true;
                assert_eq!(facts.step(), Serve, "{facts:?}");
            }
        }
    }

    #[test]
    fn only_tags_that_name_a_digest_are_attachments() {
        let hex = "5e".repeat(32);
        for (tag, is_signature, is_attached) in [
            (format!("sha256-{hex}.sig"), true, true),
            (format!("sha256-{hex}.att"), true, true),
            (format!("sha256-{hex}"), false, true),
            (format!("_darner.referrers.sha256-{hex}"), false, true),
            (format!("sha256-{hex}.prod"), false, false),
            ("sha256-5e5e5e5.sig".to_owned(), false, false),
            ("v1.sig".to_owned(), false, false),
        ] {
            let tag = tag.parse().unwrap();
            assert_eq!(
                (is_signature_tag(&tag), is_attachment(&tag)),
                (is_signature, is_attached),
                "{tag}"
            );
        }
    }
}
