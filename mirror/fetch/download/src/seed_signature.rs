//! Gets a seed's signature for a layer whose piece hashes only mirrors have signed, as for one from
//! before Darner's installation.
//!
//! With untrusted hashes, a node must store a layer before the runtime gets a byte of it. So the
//! first node that has done so asks a seed to fetch its copy. The seed verifies the digest and
//! signs the hashes, and later nodes write no copy.

use darner_mirror_peer_client::peers::WantedHashes;
use darner_proto::digest::Digest;
use darner_proto::file::ContentOrigin;
use darner_proto::id::{HostId, Role};
use darner_proto::peer::Priority;
use darner_proto::rendezvous;

use crate::context::DownloadContext;
use crate::driver::DownloadStart;
use crate::{DownloadScope, Downloads};

/// Best effort: if it fails, the next node stores the layer too, and asks again.
pub(crate) fn request(context: &DownloadContext, origins: &[ContentOrigin]) -> Option<()> {
    let DownloadContext {
        store, swarm, task, ..
    } = context;
    let spares_copies = store.runtime_evidence().will_keep(task) && !store.is_imported(task);
    let origin = origins
        .first()
        .filter(|_| spares_copies && context.scope.is_public())?
        .clone();
    let mut seeds = swarm.owners_for(origin.repository()?);
    seeds.retain(|owner| owner.role == Role::Seed);
    let seed = rendezvous::order_by_weight(task, &seeds, |host| host)
        .first()
        .copied()?
        .clone();
    let (peers, task, size) = (context.peers.clone(), *task, context.shared.geometry.size());
    context.shutdown.spawn(async move {
        let origins = [origin];
        let request = peers.availability(
            &seed,
            &task,
            size,
            &origins,
            Priority::Background,
            WantedHashes::SignedBySeed,
        );
        if let Err(error) = request.await {
            tracing::debug!(%task, seed = %seed.id, %error, "a seed does not sign the layer");
        }
    });
    Some(())
}

impl Downloads {
    /// On a seed: starts to fetch the content from `holder`, and signs its hashes afterwards.
    pub async fn fetch_and_sign(
        &self,
        digest: Digest,
        size: u64,
        origin: ContentOrigin,
        holder: HostId,
    ) {
        let start = DownloadStart {
            scope: DownloadScope::Public,
            origins: vec![origin],
            lease: None,
            clean: false,
            preferred_parent: Some(holder),
        };
        let Ok(running) = self.running_or_started(&digest, size, start).await else {
            return;
        };
        let (downloads, follower) = (self.clone(), self.follow(running));
        self.parts().shutdown.spawn(async move {
            follower.stored().await.ok()?;
            let content = downloads.parts().store.get(&digest)?;
            let map = downloads.piece_map(&content);
            if map.is_none_or(|map| downloads.should_sign_again(&map.runs)) {
                downloads.rebuild_piece_map(&content).await;
            }
            Some(())
        });
    }
}
