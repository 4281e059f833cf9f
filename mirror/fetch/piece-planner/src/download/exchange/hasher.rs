//! Chooses the one holder that computes piece hashes, if no parent has any to use.
//!
//! A runtime's layer from before Darner's installation has no piece hashes, and computing them
//! reads all of it. So a holder does that only on request, and all receivers ask the same one. The
//! other holders send pieces all the same.

use std::cmp::Reverse;
use std::time::Duration;

use darner_proto::rendezvous;

use super::link::{ParentLink, ParentStreamState};
use super::{DownloadCore, PeerExchange};

/// How long the first holder without hashes waits for the answers of the others.
const OTHER_HOLDERS: Duration = Duration::from_millis(200);

impl PeerExchange {
    pub(in super::super) fn request_hashes(&mut self, core: &mut DownloadCore) {
        if !self.links.values().any(ParentLink::lacks_hashes) {
            return;
        }
        let since = *self.lacks_hashes_since.get_or_insert(core.now);
        let is_awaited = |link: &ParentLink| {
            let may_have_hashes =
                link.is_holder && !link.has_sent_hashes && core.now < since + OTHER_HOLDERS;
            link.stream == ParentStreamState::Open && (link.is_hashing || may_have_hashes)
        };
        if self.expected.known().contains(core.first_missing())
            || self.links.values().any(is_awaited)
        {
            return;
        }
        let has_untrusted = self.links.values().any(|link| !link.untrusted.is_empty());
        let is_signer = |link: &ParentLink| {
            self.signers
                .iter()
                .any(|(signer, _)| *signer == link.host.id)
        };
        let candidates = self.links.values_mut().filter(|link| link.lacks_hashes());
        let hasher = candidates
            .filter(|link| !has_untrusted || is_signer(link))
            .min_by_key(|link| {
                (
                    !link.is_reliable(),
                    Reverse(rendezvous::rank(&core.id, &link.host.id)),
                )
            });
        if let Some(link) = hasher {
            link.request_hashes(core);
        }
    }
}
