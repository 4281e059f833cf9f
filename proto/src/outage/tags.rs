//! Decides what a private tag resolves to while its registry is down. Pure.

use crate::digest::Digest;

/// What one node knows of a tag. Times are Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TagClaim {
    /// The registry has named this digest for a pull with credentials.
    Confirmed {
        digest: Digest,
        at_ms: u64,
        /// Anonymous clients got another image at that time, as from a virtual repository.
        hides_public: bool,
    },
    /// The registry has named this digest for an anonymous pull.
    PublicTag { digest: Digest, at_ms: u64 },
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
        hides_public: bool,
    },
    Named(Digest),
    /// The tag has moved from the private image to a public one.
    Public,
    Withdrawn,
    /// Only containerd knows the name, and it differs between nodes.
    Disputed,
    Unknown,
}

/// The newest word of the registry decides. Names from containerd count only without one, and only if they agree.
///
/// A registry may give clients with credentials a different image than anonymous ones. If a node has seen that, public
/// records are ignored.
pub fn choose_tag(claims: impl IntoIterator<Item = TagClaim>) -> TagChoice {
    let (mut confirmed, mut withdrawn_ms, mut is_public) = (None, None, false);
    let (mut named, mut public, mut hides_public) = (TagChoice::Unknown, None, false);
    for claim in claims {
        match claim {
            TagClaim::Confirmed {
                digest,
                at_ms,
                hides_public: hides,
            } => {
                confirmed = confirmed.max(Some((at_ms, digest)));
                hides_public |= hides;
            }
            TagClaim::PublicTag { digest, at_ms } => public = public.max(Some((at_ms, digest))),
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
    let has_moved_from = |private_ms: u64, private: Digest| {
        public.is_some_and(|(at_ms, digest)| {
            digest != private && at_ms > private_ms && Some(at_ms) > withdrawn_ms
        })
    };
    match confirmed {
        Some((at_ms, digest)) if !hides_public && has_moved_from(at_ms, digest) => {
            TagChoice::Public
        }
        Some((at_ms, digest)) if Some(at_ms) > withdrawn_ms => TagChoice::Confirmed {
            digest,
            at_ms,
            hides_public,
        },
        _ if withdrawn_ms.is_some() => TagChoice::Withdrawn,
        _ if is_public || public.is_some() => TagChoice::Unknown,
        _ => named,
    }
}

impl TagClaim {
    /// The claim of a record. One without a time has come from containerd's names.
    pub fn of_record(digest: Digest, confirmed_ms: u64, hides_public: bool) -> Self {
        match confirmed_ms {
            0 => Self::Named(digest),
            at_ms => Self::Confirmed {
                digest,
                at_ms,
                hides_public,
            },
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
        TagClaim::of_record(digest(number), at_ms, false)
    }

    fn public(number: u8, at_ms: u64) -> TagClaim {
        TagClaim::PublicTag {
            digest: digest(number),
            at_ms,
        }
    }

    #[test]
    fn a_later_public_image_replaces_a_private_one_unless_logins_are_shown_another() {
        let is_private = |claims: &[TagClaim]| matches!(choose_tag(claims.iter().copied()), TagChoice::Confirmed { digest: it, .. } if it == digest(1));
        let (private, later) = (confirmed(1, 10), public(2, 20));
        assert_eq!(choose_tag([private, later]), TagChoice::Public);
        assert!(is_private(&[private, public(2, 5)]));
        assert!(is_private(&[private, public(1, 20)]));
        assert!(is_private(&[
            private,
            later,
            TagClaim::of_record(digest(3), 1, true)
        ]));
        let withdrawn = |at_ms| choose_tag([private, later, TagClaim::Withdrawn { at_ms }]);
        assert_eq!(
            [withdrawn(15), withdrawn(25)],
            [TagChoice::Public, TagChoice::Withdrawn]
        );
    }

    #[test]
    fn the_newest_word_of_the_registry_decides() {
        let (old, new) = (confirmed(1, 10), confirmed(2, 20));
        let newest = TagChoice::Confirmed {
            digest: digest(2),
            at_ms: 20,
            hides_public: false,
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
        assert_eq!(choose_tag([one, public(2, 1)]), TagChoice::Unknown);
        assert_eq!(choose_tag([]), TagChoice::Unknown);
    }

    proptest! {
        #[test]
        fn the_order_of_the_answers_changes_nothing(drawn in prop::collection::vec((0..7u8, 0..3u64), 0..6)) {
            let claim = |&(number, at_ms): &(u8, u64)| match number {
                0 => TagClaim::Withdrawn { at_ms },
                1..4 => TagClaim::of_record(digest(number), at_ms, number == 1),
                _ => public(number - 3, at_ms),
            };
            prop_assert_eq!(choose_tag(drawn.iter().map(claim)), choose_tag(drawn.iter().rev().map(claim)));
        }
    }
}
