//! Replicates a file to other nodes before the client that put it here gets its response.

use darner_proto::digest::Digest;
use darner_proto::id::{Host, Role};
use darner_proto::rendezvous;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::{FileServiceInner, PutOptions};

/// Nodes that need more copies get them by downloading the file.
pub(crate) const MAX_REPLICAS: usize = 64;

#[derive(Debug, thiserror::Error)]
#[error(
    "{held} other nodes hold {digest}, not {wanted}: copies are for {holder_kind}, of which there are {candidates} besides this node{last_error}; this node holds it"
)]
pub struct TooFewReplicas {
    digest: Digest,
    held: usize,
    wanted: usize,
    holder_kind: &'static str,
    candidates: usize,
    last_error: String,
}

/// Returns once `options.replicas` other nodes hold the content: the first in its rendezvous order
/// that accept it. These are the seeds or, without seeds, the mirrors that schedulers name as
/// owners of repositories.
pub(super) async fn replicate(
    files: &FileServiceInner,
    digest: Digest,
    size: u64,
    options: PutOptions,
) -> Result<(), TooFewReplicas> {
    let (me, owners) = (&files.swarm.me().id, files.swarm.owners());
    let others: Vec<_> = owners.iter().filter(|host| host.id != *me).collect();
    let (candidates, wanted) = (others.len(), options.replicas);
    let hold = |host| async move {
        let held = files
            .peers
            .replicate_to(host, &digest, size, options.ttl)
            .await;
        held.map_err(|lost| {
            tracing::warn!(%digest, host = %host.id, %lost, "cannot replicate a file to another node");
            format!("; {}: {lost}", host.id)
        })
    };
    let in_order = rendezvous::order(&digest, others, |host| &host.id);
    let (held, last_error) = first_holders(in_order, wanted, hold).await;
    if held == wanted {
        return Ok(());
    }
    let holder_kind = if owners.iter().all(|host| host.role == Role::Seed) {
        "seeds"
    } else {
        "mirrors that hold files for the cluster"
    };
    Err(TooFewReplicas {
        digest,
        held,
        wanted,
        holder_kind,
        candidates,
        last_error: last_error.unwrap_or_default(),
    })
}

/// Has the first `wanted` nodes hold a content, and the next one for each that fails. Returns how
/// many hold it, and the last error.
async fn first_holders<'a, E, F: Future<Output = Result<(), E>>>(
    nodes: Vec<&'a Host>,
    wanted: usize,
    hold: impl Fn(&'a Host) -> F,
) -> (usize, Option<E>) {
    let (mut next, mut in_progress) = (nodes.into_iter(), FuturesUnordered::new());
    in_progress.extend(next.by_ref().take(wanted).map(&hold));
    let (mut held, mut last_error) = (0, None);
    while let Some(outcome) = in_progress.next().await {
        match outcome {
            Ok(()) => held += 1,
            Err(error) => {
                last_error = Some(error);
                in_progress.extend(next.next().map(&hold));
            }
        }
    }
    (held, last_error)
}
