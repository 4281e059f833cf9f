//! Keeps copies of imported content on several nodes, with the requests that replicate a file.
//!
//! Each image has one node that looks after it: the first owner in its rendezvous order. That node asks the same holders again
//! and again, and so replaces one that has left or has had to evict the content.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use darner_proto::digest::Digest;
use darner_proto::id::{Host, HostId};
use darner_proto::imports::{ImportCopies, ImportedContent, ImportedImage, members_key};
use darner_proto::rendezvous;
use darner_service::health::HealthPart;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::content::service::files::replicas::{ReplicaError, first_holders, replicate_to};
use crate::content::service::{ContentService, Descriptor};

/// A seed and a mirror may share a machine, so two copies could be lost at once.
const WANTED_COPIES: usize = 3;
/// Fewer copies are reported.
const NEEDED_COPIES: usize = 2;
/// The least pause between two checks of all images. A long check has a pause of [`PAUSE_FACTOR`] times its length.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
const PAUSE_FACTOR: u32 = 4;
/// Images that a report names.
const MAX_NAMED: usize = 2;

/// What one check has found so far.
#[derive(Debug, Default)]
struct CopiesCheck {
    /// Images share layers.
    counted: HashMap<Digest, ImportCopies>,
    /// Nodes that have not answered are not waited for again.
    silent: Mutex<HashSet<HostId>>,
}

impl ContentService {
    /// Makes the copies of the imported image with this digest; `None` if this node does not know of it.
    pub(crate) async fn copy_import(&self, digest: &Digest) -> Option<ImportCopies> {
        let list = self.0.imports.list();
        let mut check = CopiesCheck::default();
        let mut copies = Vec::new();
        for image in list.images().filter(|image| image.digest == *digest) {
            copies.push(self.copy_image(image, &mut check).await);
        }
        copies.into_iter().min_by_key(|it| it.held)
    }

    /// Repairs the copies of this node's images until it is dropped, and reports those that stay too few.
    pub(crate) async fn keep_copies_of_imports(&self, health: HealthPart) {
        let (mut pause, mut was_short) = (CHECK_INTERVAL, false);
        loop {
            sleep(pause).await;
            let (list, began) = (self.0.imports.list(), Instant::now());
            let (mut check, mut short) = (CopiesCheck::default(), Vec::new());
            for image in list.images().filter(|image| self.looks_after(image)) {
                let copies = self.copy_image(image, &mut check).await;
                if copies.held < copies.needed {
                    short.push((copies.held, image.to_string()));
                }
            }
            // One check alone may have met a scheduler that has just started, and knows no holders yet.
            match report(short) {
                Some(problem) if was_short => health.degraded(problem),
                Some(_) => was_short = true,
                None => {
                    was_short = false;
                    health.ready();
                }
            }
            pause = CHECK_INTERVAL
                .max(began.elapsed() * PAUSE_FACTOR)
                .min(CHECK_INTERVAL * 40);
        }
    }

    fn looks_after(&self, image: &ImportedImage) -> bool {
        let swarm = &self.0.public.parts().swarm;
        let owners = swarm.owners();
        let first = rendezvous::order(&image.digest, &owners, |host| &host.id);
        first.first().is_none_or(|host| host.id == swarm.me().id)
    }

    async fn copy_image(&self, image: &ImportedImage, check: &mut CopiesCheck) -> ImportCopies {
        let swarm = &self.0.public.parts().swarm;
        let (owners, members) = (swarm.owners(), swarm.find(&members_key()).await);
        let in_order = |hosts| rendezvous::order(&image.digest, hosts, |host: &Host| &host.id);
        let mut rarest = ImportCopies {
            held: WANTED_COPIES,
            needed: 1,
        };
        // Every node can serve empty content.
        for content in image.contents.iter().filter(|content| content.size > 0) {
            if !check.counted.contains_key(&content.digest) {
                let holders = swarm.find(&content.digest).await;
                // Holders come before other members, so that each check picks the same nodes.
                let mut nodes = in_order(&owners);
                nodes.extend(rendezvous::order(&image.digest, &holders, |host| &host.id));
                nodes.extend(in_order(&members).into_iter().chain([swarm.me()]));
                let mut seen = HashSet::new();
                nodes.retain(|host| seen.insert(&host.id));
                let is_here = self
                    .0
                    .public
                    .parts()
                    .store
                    .size_of(&content.digest)
                    .is_some();
                let needed = NEEDED_COPIES.min(nodes.len());
                let held = if is_here || !holders.is_empty() {
                    let hold = |host| self.hold_copy(host, content, &check.silent);
                    first_holders(nodes, WANTED_COPIES, hold).await.0
                } else {
                    0
                };
                check
                    .counted
                    .insert(content.digest, ImportCopies { held, needed });
            }
            let copies = check.counted[&content.digest];
            rarest.held = rarest.held.min(copies.held);
            rarest.needed = rarest.needed.max(copies.needed);
        }
        rarest
    }

    async fn hold_copy(
        &self,
        host: &Host,
        &ImportedContent { digest, size, .. }: &ImportedContent,
        silent: &Mutex<HashSet<HostId>>,
    ) -> Result<(), ReplicaError> {
        let parts = self.0.public.parts();
        if host.id == parts.swarm.me().id {
            let content = Descriptor::public(digest, size, None);
            let fits = self.is_stored(&content) || parts.store.fits_beside_imports(size);
            let is_held = fits && self.fetch(&content, None).await.is_ok();
            return is_held.then_some(()).ok_or(ReplicaError::Stalled);
        }
        if silent.lock().contains(&host.id) {
            return Err(ReplicaError::Stalled);
        }
        let held = replicate_to(&parts.peers, host, &digest, size, None).await;
        if held.as_ref().is_err_and(ReplicaError::is_silence) {
            silent.lock().insert(host.id.clone());
        }
        held
    }
}

/// The problem with images that have so many copies; `None` if there are none.
fn report(mut short: Vec<(usize, String)>) -> Option<String> {
    short.sort_unstable();
    let remedy = match short.first()?.0 {
        0 => "Import the lost ones again, or remove them with darner images rm",
        _ => "Free disk space on more nodes, or raise [store] capacity",
    };
    let named = short.iter().take(MAX_NAMED);
    let named = named.map(|(held, name)| match held {
        0 => format!("{name} (lost)"),
        _ => format!("{name} (on one node)"),
    });
    let more = match short.len().saturating_sub(MAX_NAMED) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let named = named.collect::<Vec<_>>().join(", ");
    Some(format!(
        "imported images have too few copies: {named}{more}. {remedy}"
    ))
}
