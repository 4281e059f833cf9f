//! Decides which nodes keep each imported blob, and what this node has to do about it. Pure.
//!
//! Every holder picks a blob's *targets* in the same way, from the reports of the nodes. One holder
//! sends the blob to the targets that lack it. So the nodes need not agree on the list of members,
//! and a node without copies has nothing to do. A holder releases its copy only when it has seen
//! all targets keep theirs. The best holder is a target in every view, so no two nodes release a
//! blob for each other's sake.
//!
//! A blob has three targets. A holder also releases a copy when workloads need the room. A released
//! copy becomes cache, and counts again if no counted copy is left.
//!
//! The copies of a seed with the label `volume=ephemeral` do not count. The chart sets it for seeds
//! without a persistent disk.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::Arc;

use darner_mirror_store::footprint;
use darner_proto::digest::Digest;
use darner_proto::id::{Host, Role, has_temporary_volume};
use darner_proto::rendezvous;
use darner_proto_reports::imports::holders::{BlobKey, HolderStanding};
use darner_proto_reports::imports::{ImportCopies, ImportLists, ImportedContent, ImportedImage};

/// A seed and a mirror may share a machine, so two copies could be lost at once.
const WANTED_COPIES: usize = 3;
/// Fewer copies are reported, and repaired without delay.
const NEEDED_COPIES: usize = 2;
/// This node's index in a [`ClusterSurvey`].
pub(crate) const ME: usize = 0;

/// The best place for a copy comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HolderKind {
    LastingSeed,
    Mirror,
    /// Its disk ends with its pod, so it takes a copy only for lack of other nodes, and that copy
    /// is not counted.
    EphemeralSeed,
}

#[derive(Debug, Clone)]
pub(crate) struct SurveyedNode {
    pub(crate) host: Arc<Host>,
    pub(crate) position: u64,
    pub(crate) kind: HolderKind,
    /// Another node with [`HolderStanding::Stopping`] has stopped a moment ago, and is expected
    /// back.
    pub(crate) standing: HolderStanding,
    pub(crate) room: u64,
    pub(crate) kept_bytes: u64,
    pub(crate) keys: Arc<HashSet<BlobKey>>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterSurvey {
    /// This node comes first.
    pub(crate) nodes: Vec<SurveyedNode>,
    /// A node that may only be busy has not answered.
    pub(crate) has_silent_nodes: bool,
    /// Changes while any node receives a copy.
    pub(crate) progress: u64,
}

#[derive(Debug, Clone)]
pub(crate) struct CopyTask {
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    /// `None` for a blob without a counted copy, which is searched for in the caches.
    pub(crate) to: Option<Arc<Host>>,
}

#[derive(Debug, Default)]
pub(crate) struct CopyPlan {
    /// The most urgent first.
    pub(crate) tasks: Vec<CopyTask>,
    pub(crate) releases: Vec<Digest>,
    /// Blobs whose last copy is on this node, and must yield or leaves with it.
    pub(crate) stranded: HashSet<Digest>,
    /// Whether some node can still raise a number of copies that is too low.
    pub(crate) is_copying: bool,
    /// Whether a blob has too few good targets among the surveyed nodes.
    pub(crate) lacks_nodes: bool,
}

/// Nodes are given by their index.
struct BlobPlacement<'a> {
    content: &'a ImportedContent,
    key: BlobKey,
    /// Without those that stop.
    holders: Vec<usize>,
    targets: Vec<usize>,
}

impl HolderKind {
    pub(crate) fn of(host: &Host) -> Self {
        match host.role {
            Role::Seed if has_temporary_volume(&host.labels) => Self::EphemeralSeed,
            Role::Seed => Self::LastingSeed,
            _ => Self::Mirror,
        }
    }
}

impl SurveyedNode {
    pub(crate) fn is_present(&self) -> bool {
        self.standing != HolderStanding::Stopping
    }

    pub(crate) fn accepts(&self, size: u64) -> bool {
        self.standing <= HolderStanding::Cordoned && footprint(size) <= self.room
    }

    /// Whether one more copy would leave less than half of its room for pulls.
    pub(crate) fn is_crowded_by(&self, size: u64) -> bool {
        self.kept_bytes.saturating_add(size) > self.room.saturating_sub(size)
    }

    pub(crate) fn take_room(&mut self, size: u64) {
        self.room = self.room.saturating_sub(footprint(size));
        self.kept_bytes = self.kept_bytes.saturating_add(footprint(size));
    }

    fn zone(&self) -> Option<&String> {
        self.host.labels.get("zone")
    }
}

impl ClusterSurvey {
    /// The copies of an image's rarest part.
    pub(crate) fn copies(&self, image: &ImportedImage) -> ImportCopies {
        let present = || self.nodes.iter().filter(|node| node.is_present());
        let counted = || present().filter(|node| node.kind != HolderKind::EphemeralSeed);
        let holders = |key| {
            let holds = |node: &&SurveyedNode| node.keys.contains(&key);
            // No copy at all means that the image is lost.
            let exists = present().any(|node| holds(&node));
            counted().filter(holds).count().max(usize::from(exists))
        };
        let held = copied_contents(image)
            .map(|it| holders(BlobKey::of(&it.digest)))
            .min();
        ImportCopies {
            held: held.unwrap_or(0),
            needed: counted().count().clamp(1, NEEDED_COPIES),
        }
    }

    /// Whether this node has a part of the image that no staying node has.
    pub(crate) fn depends_on_me(&self, image: &ImportedImage) -> bool {
        let staying = || {
            self.nodes
                .iter()
                .filter(|node| node.standing == HolderStanding::Staying)
        };
        let mut keys = copied_contents(image).map(|it| BlobKey::of(&it.digest));
        keys.any(|key| {
            self.nodes[ME].keys.contains(&key) && !staying().any(|node| node.keys.contains(&key))
        })
    }

    /// `demand` is the bytes that workloads need now.
    pub(crate) fn plan(mut self, lists: &ImportLists, demand: u64) -> CopyPlan {
        let mut blobs = self.blobs(lists);
        // Where room is scarce, every blob gets its second copy before any gets its third.
        for _ in 0..WANTED_COPIES {
            blobs.iter_mut().for_each(|blob| self.add_target(blob));
        }
        let mut plan = CopyPlan::default();
        let mut kept = Vec::new();
        let mut released_bytes = 0;
        for blob in &blobs {
            // The worst holder knows first that it leaves, and stays the sender while better nodes
            // get their copies.
            let Some(sender) = blob.holders.iter().max_by_key(|at| self.order(**at)) else {
                plan.tasks.push(self.task(blob, None));
                continue;
            };
            if *sender == ME {
                plan.tasks
                    .extend(self.lacking(blob).map(|at| self.task(blob, Some(at))));
            }
            let targets = || blob.targets.iter().map(|at| &self.nodes[*at]);
            let is_complete = self.lacking(blob).next().is_none();
            plan.is_copying |= !is_complete && blob.holders.len() < WANTED_COPIES;
            plan.lacks_nodes |= targets()
                .filter(|it| it.standing == HolderStanding::Staying)
                .count()
                < WANTED_COPIES;
            if !blob.holders.contains(&ME) {
                continue;
            }
            if is_complete && !blob.targets.contains(&ME) && targets().all(SurveyedNode::is_present)
            {
                plan.releases.push(blob.content.digest);
                released_bytes += footprint(blob.content.size);
            } else {
                kept.push(blob);
            }
        }
        if demand > released_bytes {
            self.yield_room(kept, demand - released_bytes, &mut plan);
        }
        plan
    }

    /// For a node that stops: one copy of each blob that no staying node keeps. A cached copy may
    /// be the last one too.
    pub(crate) fn plan_hand_over(
        mut self,
        lists: &ImportLists,
        is_held: impl Fn(&Digest) -> bool,
    ) -> CopyPlan {
        let mut plan = CopyPlan::default();
        for blob in self
            .blobs(lists)
            .iter()
            .filter(|it| is_held(&it.content.digest))
        {
            let size = blob.content.size;
            let lacks = |at: usize| !blob.holders.contains(&at);
            let able = (0..self.nodes.len()).filter(|at| {
                !lacks(*at) || self.nodes[*at].is_present() && self.nodes[*at].accepts(size)
            });
            match able.min_by_key(|at| (self.nodes[*at].standing, lacks(*at), self.order(*at))) {
                Some(at) if lacks(at) => {
                    self.nodes[at].take_room(size);
                    plan.tasks.push(self.task(blob, Some(at)));
                }
                Some(_) => {}
                None => plan.stranded.extend([blob.content.digest]),
            }
        }
        plan
    }

    /// The most endangered first.
    fn blobs<'a>(&self, lists: &'a ImportLists) -> Vec<BlobPlacement<'a>> {
        let mut seen = HashSet::new();
        let contents = lists
            .images()
            .flat_map(copied_contents)
            .filter(|it| seen.insert(&it.digest));
        let mut blobs = Vec::from_iter(contents.map(|content| {
            let key = BlobKey::of(&content.digest);
            let holds =
                |at: &usize| self.nodes[*at].is_present() && self.nodes[*at].keys.contains(&key);
            BlobPlacement {
                content,
                key,
                holders: (0..self.nodes.len()).filter(holds).collect(),
                targets: Vec::new(),
            }
        }));
        let stays = |at: &&usize| self.nodes[**at].standing == HolderStanding::Staying;
        blobs.sort_by_cached_key(|blob| blob.holders.iter().filter(stays).count());
        blobs
    }

    fn add_target(&mut self, blob: &mut BlobPlacement<'_>) {
        let size = blob.content.size;
        let preference = |(at, node): (usize, &SurveyedNode)| {
            let holds = node.keys.contains(&blob.key);
            let standing = match node.standing {
                _ if blob.holders.is_empty() || blob.targets.contains(&at) => return None,
                // A restart moves nothing.
                HolderStanding::Stopping if holds && blob.holders.len() >= NEEDED_COPIES => {
                    HolderStanding::Staying
                }
                HolderStanding::Stopping => return None,
                standing if holds || node.accepts(size) => standing,
                _ => return None,
            };
            let in_its_zone = blob
                .targets
                .iter()
                .filter(|it| self.nodes[**it].zone() == node.zone())
                .count();
            let is_only_zone = in_its_zone == WANTED_COPIES - 1;
            // Copies stay where they are. New ones go to nodes that have some already, so that few
            // nodes survey each other.
            let cost = (!holds).then(|| (node.is_crowded_by(size), node.keys.is_empty()));
            Some((
                standing,
                node.kind.max(HolderKind::Mirror),
                is_only_zone,
                node.kind,
                in_its_zone,
                cost,
                node.position,
                at,
            ))
        };
        if let Some((.., cost, _, at)) = self.nodes.iter().enumerate().filter_map(preference).min()
        {
            blob.targets.push(at);
            if cost.is_some() {
                self.nodes[at].take_room(size);
            }
        }
    }

    /// Releases `bytes` for workloads, beginning with the copies that are missed least. A last copy
    /// goes only when nothing is left to hand over, and all nodes have answered.
    fn yield_room(&self, mut kept: Vec<&BlobPlacement<'_>>, mut bytes: u64, plan: &mut CopyPlan) {
        // Nodes that are all short of disk yield different blobs.
        let outlasting = |blob: &BlobPlacement<'_>| {
            let rank = |at: usize| rendezvous::rank(&blob.content.digest, &self.nodes[at].host.id);
            let others = blob.holders.iter().filter(|at| **at != ME);
            others
                .filter(|at| {
                    self.nodes[**at].standing <= HolderStanding::Cordoned || rank(**at) > rank(ME)
                })
                .count()
        };
        kept.sort_by_cached_key(|blob| {
            Reverse((outlasting(blob), blob.holders.len(), blob.content.size))
        });
        let is_moving = |blob: &BlobPlacement<'_>| self.lacking(blob).next().is_some();
        let is_any_moving = kept.iter().any(|blob| is_moving(blob));
        let expects_node =
            self.has_silent_nodes || !self.nodes.iter().all(SurveyedNode::is_present);
        for blob in kept {
            let waits = match outlasting(blob) {
                0 => is_any_moving || expects_node,
                others => others < NEEDED_COPIES && is_moving(blob),
            };
            if bytes > 0 && !waits {
                bytes = bytes.saturating_sub(footprint(blob.content.size));
                plan.releases.push(blob.content.digest);
                plan.stranded
                    .extend((blob.holders == [ME]).then_some(blob.content.digest));
            }
        }
    }

    fn lacking(&self, blob: &BlobPlacement<'_>) -> impl Iterator<Item = usize> {
        blob.targets
            .iter()
            .copied()
            .filter(|at| !self.nodes[*at].keys.contains(&blob.key))
    }

    fn order(&self, at: usize) -> (HolderStanding, HolderKind, u64) {
        let node = &self.nodes[at];
        (node.standing, node.kind, node.position)
    }

    fn task(&self, blob: &BlobPlacement<'_>, to: Option<usize>) -> CopyTask {
        CopyTask {
            digest: blob.content.digest,
            size: blob.content.size,
            to: to.map(|at| self.nodes[at].host.clone()),
        }
    }
}

/// Every node can serve empty content.
pub(crate) fn copied_contents(image: &ImportedImage) -> impl Iterator<Item = &ImportedContent> {
    image.contents.iter().filter(|content| content.size > 0)
}

#[cfg(test)]
mod tests;
