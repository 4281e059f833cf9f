//! Decides what a private tag resolves to while its registry is down. Pure.

use crate::digest::Digest;

/// What one node knows of a tag. Times are Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TagClaim {
    /// The registry has named this digest for a pull.
    Confirmed { digest: Digest, at_ms: u64 },
    /// containerd has an image of that name, from an unknown time.
    Named(Digest),
    /// The registry has reported the tag missing, or has refused it by a policy.
    Withdrawn { at_ms: u64 },
    /// The registry has answered anonymous clients about the tag, so containerd's names may be outdated.
    Public,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TagChoice {
    Confirmed {
        digest: Digest,
        at_ms: u64,
    },
    Named(Digest),
    Withdrawn,
    /// Only containerd knows the name, and it differs between nodes.
    Disputed,
    Unknown,
}

/// The newest word of the registry decides. Names from containerd count only without one, and only if they agree.
pub fn choose_tag(claims: impl IntoIterator<Item = TagClaim>) -> TagChoice {
    let (mut confirmed, mut withdrawn_ms, mut is_public) = (None, None, false);
    let mut named = TagChoice::Unknown;
    for claim in claims {
        match claim {
            TagClaim::Confirmed { digest, at_ms } => {
                confirmed = confirmed.max(Some((at_ms, digest)))
            }
            TagClaim::Withdrawn { at_ms } => withdrawn_ms = withdrawn_ms.max(Some(at_ms)),
            TagClaim::Public => is_public = true,
            TagClaim::Named(digest) if named == TagChoice::Unknown => {
                named = TagChoice::Named(digest)
            }
            TagClaim::Named(digest) if named != TagChoice::Named(digest) => {
                named = TagChoice::Disputed
            }
            TagClaim::Named(_) => {}
        }
    }
    match confirmed {
        Some((at_ms, digest)) if Some(at_ms) > withdrawn_ms => {
            TagChoice::Confirmed { digest, at_ms }
        }
        _ if withdrawn_ms.is_some() => TagChoice::Withdrawn,
        _ if is_public => TagChoice::Unknown,
        _ => named,
    }
}

impl TagClaim {
    /// The claim of a record. One without a time has come from containerd's names.
    pub fn of_record(digest: Digest, confirmed_ms: u64) -> Self {
        match confirmed_ms {
            0 => Self::Named(digest),
            at_ms => Self::Confirmed { digest, at_ms },
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn digest(number: u8) -> Digest {
        Digest::sha256(&[number])
    }

    fn confirmed(number: u8, at_ms: u64) -> TagClaim {
        TagClaim::of_record(digest(number), at_ms)
    }

    #[test]
    fn the_newest_word_of_the_registry_decides() {
        let (old, new) = (confirmed(1, 10), confirmed(2, 20));
        let newest = TagChoice::Confirmed {
            digest: digest(2),
            at_ms: 20,
        };
        let (named, withdrawn) = (TagClaim::Named(digest(3)), |at_ms| TagClaim::Withdrawn {
            at_ms,
        });
        assert_eq!(choose_tag([new, old, named, TagClaim::Public]), newest);
        assert_eq!(choose_tag([new, withdrawn(15)]), newest);
        assert_eq!(choose_tag([new, withdrawn(20)]), TagChoice::Withdrawn);
        assert_eq!(choose_tag([named, withdrawn(1)]), TagChoice::Withdrawn);
    }

    #[test]
    fn names_from_containerd_count_only_if_they_agree() {
        let (one, other) = (TagClaim::Named(digest(1)), TagClaim::Named(digest(2)));
        assert_eq!(choose_tag([one, one]), TagChoice::Named(digest(1)));
        assert_eq!(choose_tag([one, other, one]), TagChoice::Disputed);
        assert_eq!(choose_tag([one, TagClaim::Public]), TagChoice::Unknown);
        assert_eq!(choose_tag([]), TagChoice::Unknown);
    }

    proptest! {
        #[test]
        fn the_order_of_the_answers_changes_nothing(drawn in prop::collection::vec((0..4u8, 0..3u64), 0..6)) {
            let claim = |&(number, at_ms): &(u8, u64)| match number {
                0 => TagClaim::Withdrawn { at_ms },
                number => confirmed(number, at_ms),
            };
            prop_assert_eq!(choose_tag(drawn.iter().map(claim)), choose_tag(drawn.iter().rev().map(claim)));
        }
    }
}
