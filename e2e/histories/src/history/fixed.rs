//! Histories of one situation each. Most have found a fault. Unlike a seed's, they stay the same
//! when episodes are added. Pure.

use std::time::Duration;

use darner_proto::scheduler::MAX_FOUND;

use super::{ANSWERS_REUSED_FOR, AgingDrawing, BRIEF_FAILURES_MS, History, LONG_STEP};
use crate::event::{
    Access, AgingEvent, COMPANY, Disturbance, DrawnPull, HUB, Login, Member, Opening, OutageKind,
    REGISTRIES, RouteFault, RuntimeKind, RuntimeSetup, Topology, Withdrawal,
};
use crate::model::{HOUR, RENEWED_WITHIN};

const CROWD: usize = 3 * MAX_FOUND;

/// More nodes than a scheduler names pull a tag within seconds, and only one pulls it after it has
/// moved. A round of renewals then costs no more than in a small cluster.
pub(crate) fn crowded(access: Access) -> History {
    let mut drawing = AgingDrawing::new(0, Topology::WithoutSeeds, Opening::Everywhere);
    let old = drawing.push_as(access, None, None);
    let nodes = Vec::from_iter((0..CROWD).map(|_| drawing.join(RuntimeKind::Docker)));
    nodes
        .iter()
        .for_each(|node| drawing.pull(*node, old.by_tag()));
    let new = drawing.push(old.tag, None);
    drawing.pull(nodes[0], new.by_tag());
    drawing.pass(RENEWED_WITHIN);
    drawing.add(AgingEvent::OutageBegins([OutageKind::Unavailable; 2]));
    // A scheduler names other holders to each node.
    (0..CROWD / 4).for_each(|_| drawing.check_new_containerd());
    drawing.into_history()
}

/// A new node pulls a listed image, and the registry sends it not even a challenge.
pub(crate) fn without_challenge(topology: Topology) -> History {
    let mut drawing = AgingDrawing::new(0, topology, Opening::Everywhere);
    let image = drawing.push_private(Access::Listed);
    let holder = drawing.join(RuntimeKind::Containerd);
    drawing.pull(holder, image.by_tag());
    drawing.add(AgingEvent::OutageBegins([OutageKind::RepositoriesHang; 2]));
    drawing.check_new_containerd();
    drawing.into_history()
}

/// While a public registry refuses everyone, a node that is cut off asks it for an image that only
/// another node holds.
pub(crate) fn refused_while_cut_off() -> History {
    let mut drawing = AgingDrawing::new(0, Topology::OneSeed, Opening::Nowhere);
    // In this order, the lone node's client pulls the holder's image anonymously.
    let [lone, holder] = [(); 2].map(|()| drawing.join(RuntimeKind::Docker));
    for node in [holder, lone, lone] {
        let image = drawing.push_to_new_repository(Some(HUB), None);
        drawing.pull(node, image.by_tag());
    }
    drawing.add(AgingEvent::OutageBegins([OutageKind::RefusesEveryone; 2]));
    drawing.add(AgingEvent::Disturb(
        vec![Member::Mirror(lone)],
        Disturbance::Expired,
    ));
    drawing.add(AgingEvent::Check(lone));
    drawing.add(AgingEvent::Recover);
    drawing.add(AgingEvent::Check(lone));
    drawing.into_history()
}

/// Without its database, a registry refuses an image while its only holder is cut off and the seed
/// has lost its store.
pub(crate) fn refused_without_holder() -> History {
    let mut drawing = AgingDrawing::new(0, Topology::OneSeed, Opening::Nowhere);
    // Of two nodes, one has a client that pulls the holder's image anonymously.
    let [holder, first, second] = [(); 3].map(|()| drawing.join(RuntimeKind::Docker));
    for node in [first, first, holder] {
        let image = drawing.push_to_new_repository(Some(HUB), None);
        drawing.pull(node, image.by_tag());
    }
    drawing.add(AgingEvent::OutageBegins([OutageKind::DatabaseFails; 2]));
    drawing.add(AgingEvent::Disturb(
        vec![Member::Mirror(holder)],
        Disturbance::Expired,
    ));
    drawing.add(AgingEvent::ReplaceSeed {
        number: 1,
        keeps_store: false,
    });
    drawing.add(AgingEvent::Check(first));
    drawing.add(AgingEvent::Check(second));
    drawing.add(AgingEvent::Recover);
    drawing.check_new_containerd();
    drawing.into_history()
}

/// A seed misses the pull of a moved tag, and returns before any scheduler has given it up.
pub(crate) fn beside_paused_seed() -> History {
    let mut drawing = AgingDrawing::new(0, Topology::OneSeed, Opening::Nowhere);
    let old = drawing.push_to_new_repository(Some(HUB), None);
    let (holder, seed) = (drawing.join(RuntimeKind::Docker), Member::Seed(1));
    drawing.pull(holder, old.by_tag());
    let new = drawing.push(old.tag, None);
    drawing.add(AgingEvent::Disturb(vec![seed], Disturbance::Frozen));
    drawing.pull(holder, new.by_tag());
    drawing.add(AgingEvent::Recover);
    drawing.add(AgingEvent::OutageBegins([OutageKind::Unavailable; 2]));
    drawing.check_new_containerd();
    drawing.into_history()
}

/// Without seeds, a node pulls a tag while it cannot reach the other mirrors, and no scheduler
/// notices that.
pub(crate) fn after_short_partition() -> History {
    let mut drawing = AgingDrawing::new(0, Topology::WithoutSeeds, Opening::Nowhere);
    let image = drawing.push_to_new_repository(Some(HUB), None);
    let [holder, ..] = [(); 3].map(|()| drawing.join(RuntimeKind::Docker));
    drawing.add(AgingEvent::TimePasses(HOUR));
    drawing.add(AgingEvent::Disturb(
        vec![Member::Mirror(holder)],
        Disturbance::Partitioned,
    ));
    drawing.pull(holder, image.by_tag());
    drawing.add(AgingEvent::Recover);
    drawing.add(AgingEvent::OutageBegins([OutageKind::Unavailable; 2]));
    drawing.check_new_containerd();
    drawing.into_history()
}

/// A holder of listed images loses its route. The registry works, and has told another node that
/// one tag and one image are deleted.
pub(crate) fn deleted_beside_lost_route() -> History {
    let mut drawing = AgingDrawing::new(0, Topology::WithoutSeeds, Opening::Everywhere);
    let [holder, witness] = [(); 2].map(|()| drawing.join(RuntimeKind::Containerd));
    let [untagged, deleted] = [(); 2].map(|()| drawing.push_private(Access::Listed));
    for (image, withdrawal) in [
        (untagged, Withdrawal::DeleteTag(untagged.tag)),
        (deleted, Withdrawal::DeleteImage(deleted)),
    ] {
        drawing.pull(holder, image.by_tag());
        drawing.withdraw_before(witness, image, withdrawal);
    }
    drawing.add(AgingEvent::Disturb(
        vec![Member::Mirror(holder)],
        Disturbance::WithoutRoute(RouteFault::Unreachable),
    ));
    drawing.pass(HOUR);
    drawing.add(AgingEvent::Check(holder));
    drawing.into_history()
}

/// A held image is deleted, and the registry takes almost all of its time to say so.
pub(crate) fn deleted_at_slow_registry(topology: Topology) -> History {
    let mut drawing = AgingDrawing::new(0, topology, Opening::Nowhere);
    let [holder, other] = [(); 2].map(|()| drawing.join(RuntimeKind::Docker));
    let images = REGISTRIES.map(|it| drawing.push_to_new_repository(Some(it), None));
    for image in images {
        drawing.pull(holder, image.by_tag());
        drawing.add(AgingEvent::Withdraw(Withdrawal::DeleteImage(image)));
    }
    drawing.pass(ANSWERS_REUSED_FOR);
    let slow = OutageKind::SlowManifests(Duration::from_secs(24));
    drawing.add(AgingEvent::OutageBegins([slow; 2]));
    drawing.add(AgingEvent::Check(other));
    drawing.add(AgingEvent::Check(holder));
    drawing.into_history()
}

/// A tag has moved, and the registry's challenge, token and manifest take more than 25 seconds
/// together.
pub(crate) fn moved_at_slow_registry() -> History {
    let mut drawing = AgingDrawing::new(0, Topology::WithoutSeeds, Opening::Nowhere);
    let node = drawing.join(RuntimeKind::Containerd);
    let old = drawing.push_to_new_repository(Some(COMPANY), None);
    drawing.pull(node, old.by_tag());
    drawing.push(old.tag, Some(old.base));
    // The mirror forgets the challenge and its token.
    drawing.add(AgingEvent::Restart(vec![Member::Mirror(node)]));
    let slow = OutageKind::Slow(Duration::from_secs(10));
    drawing.add(AgingEvent::OutageBegins([slow; 2]));
    drawing.pull(node, old.by_tag());
    drawing.into_history()
}

/// A mirror loses its route right after a pull, and its runtime then pulls a tag that a liar
/// withholds. No node holds the layers.
pub(crate) fn new_image_after_lost_route() -> History {
    let mut drawing = AgingDrawing::new(0, Topology::WithoutSeeds, Opening::Nowhere);
    let [node, ..] = [(); 3].map(|()| drawing.join(RuntimeKind::Containerd));
    let first = drawing.push_to_new_repository(Some(COMPANY), None);
    drawing.add(AgingEvent::Lie(first.tag));
    drawing.pull(node, first.by_tag());
    let next = drawing.push(first.tag, None);
    drawing.add(AgingEvent::Disturb(
        vec![Member::Mirror(node)],
        Disturbance::WithoutRoute(RouteFault::Unreachable),
    ));
    drawing.pull(node, next.by_tag());
    drawing.into_history()
}

/// A gateway responds with 404 to everything. Its first 404, for a held private image, comes so
/// soon that it counts as the registry's.
pub(crate) fn refused_before_gateway_fails() -> History {
    let mut drawing = AgingDrawing::new(0, Topology::WithoutSeeds, Opening::Nowhere);
    let holder = drawing.join(RuntimeKind::Containerd);
    let image = drawing.push_as(Access::Unlisted, Some(COMPANY), None);
    drawing.pull(holder, image.by_tag());
    // The mirror then has a token for anonymous requests.
    drawing.pull_as(holder, image.by_digest(), Login::Anonymous);
    drawing.add(AgingEvent::OutageBegins([OutageKind::NoRoute; 2]));
    drawing.pull_as(holder, image.by_digest(), Login::Anonymous);
    drawing.pass(HOUR);
    drawing.add(AgingEvent::Check(holder));
    drawing.into_history()
}

/// The only holder of a listed image lacks CPU time, so its probe of a hanging registry ends after
/// a new node's.
pub(crate) fn beside_slow_holder(outage: OutageKind, stall: Duration) -> History {
    let mut drawing = AgingDrawing::new(0, Topology::TwoSeeds, Opening::Everywhere);
    let holder = drawing.join(RuntimeKind::Containerd);
    for access in [Access::Public, Access::Listed] {
        let image = drawing.push_as(access, Some(COMPANY), None);
        drawing.pull(holder, image.by_tag());
    }
    drawing.add(AgingEvent::OutageBegins([outage; 2]));
    let slow = Disturbance::Slow(stall);
    drawing.add(AgingEvent::Disturb(vec![Member::Mirror(holder)], slow));
    drawing.check_new_containerd();
    drawing.into_history()
}

/// Runtimes pull a moved tag past mirrors without a route. Days later, a client requests the
/// previous image by digest, in an outage that is covered for a day.
pub(crate) fn previous_image_after_direct_pull() -> History {
    let mut drawing = AgingDrawing::new(0, Topology::WithoutSeeds, Opening::Nowhere);
    let holder = drawing.join(RuntimeKind::Containerd);
    let others = [(); 3].map(|()| drawing.join(RuntimeKind::Docker));
    // The holder is no owner of some of these repositories.
    let images = [(); 4].map(|()| drawing.push_to_new_repository(Some(COMPANY), None));
    images
        .iter()
        .for_each(|it| drawing.pull(holder, it.by_tag()));
    let unreachable = Disturbance::WithoutRoute(RouteFault::Unreachable);
    drawing.add(AgingEvent::Disturb(
        drawing.model.members().collect(),
        unreachable,
    ));
    for image in images {
        drawing.push(image.tag, None);
        others
            .iter()
            .for_each(|it| drawing.pull(*it, image.by_tag()));
    }
    drawing.add(AgingEvent::Recover);
    for time in [HOUR, LONG_STEP, LONG_STEP] {
        drawing.pass(time);
    }
    drawing.add(AgingEvent::OutageBegins(
        [OutageKind::UntrustedCertificate; 2],
    ));
    drawing.add(AgingEvent::Disturb(
        vec![Member::Mirror(holder)],
        Disturbance::Expired,
    ));
    drawing.add(AgingEvent::Check(holder));
    drawing.add(AgingEvent::Recover);
    drawing.check_new_containerd();
    drawing.into_history()
}

/// The registry fails for a moment right after a push.
pub(crate) fn brief_failure_after_push() -> History {
    let mut drawing = AgingDrawing::new(0, Topology::OneSeed, Opening::Nowhere);
    let node = drawing.join(RuntimeKind::Containerd);
    let old = drawing.push_to_new_repository(Some(COMPANY), None);
    drawing.pull(node, old.by_tag());
    for lasts in BRIEF_FAILURES_MS.map(Duration::from_millis) {
        let pull = DrawnPull::of_workload(node, drawing.push(old.tag, None).by_tag());
        drawing.add(AgingEvent::PullInBriefFailure(
            pull,
            [OutageKind::Unavailable; 2],
            lasts,
        ));
    }
    drawing.into_history()
}

/// A node pulls a release while its mirror is stopped, and an outage follows.
pub(crate) fn release_past_stopped_mirror(access: Access) -> History {
    let mut drawing = AgingDrawing::new(0, Topology::OneSeed, Opening::Everywhere);
    let [first, upgraded] = [(); 2].map(|()| drawing.join(RuntimeKind::Containerd));
    let old = drawing.push_as(access, Some(COMPANY), None);
    drawing.pull(first, old.by_tag());
    let new = drawing.push(old.tag, None);
    drawing.add(AgingEvent::Disturb(
        vec![Member::Mirror(upgraded)],
        Disturbance::Stopped,
    ));
    drawing.pull(upgraded, new.by_tag());
    drawing.add(AgingEvent::Recover);
    drawing.add(AgingEvent::OutageBegins([OutageKind::Unavailable; 2]));
    let new = drawing.join_as(RuntimeKind::Containerd, RuntimeSetup::Sidecar, Vec::new());
    for node in [new, upgraded] {
        drawing.add(AgingEvent::Check(node));
    }
    drawing.into_history()
}

/// The registry fails for the holder of a tag alone, and tells its runtime that the tag is deleted.
/// No seed would know of that.
pub(crate) fn deleted_while_failing_for_holder(fault: RouteFault) -> History {
    let mut drawing = AgingDrawing::new(0, Topology::WithoutSeeds, Opening::Nowhere);
    let [holder, _] = [(); 2].map(|()| drawing.join(RuntimeKind::Containerd));
    let image = drawing.push_to_new_repository(Some(COMPANY), None);
    drawing.pull(holder, image.by_tag());
    let how = Disturbance::WithoutRoute(fault);
    drawing.add(AgingEvent::Disturb(vec![Member::Mirror(holder)], how));
    drawing.add(AgingEvent::Withdraw(Withdrawal::DeleteTag(image.tag)));
    drawing.pull(holder, image.by_tag());
    drawing.into_history()
}

/// A mirror's cache hangs, and its runtime pulls a moved tag. The other mirror resolves the
/// manifests, and no node holds the layers.
pub(crate) fn moved_behind_hanging_cache() -> History {
    let mut drawing = AgingDrawing::new(0, Topology::WithoutSeeds, Opening::Nowhere);
    let [node, _] = [(); 2].map(|()| drawing.join(RuntimeKind::Containerd));
    // The other mirror is the first owner of only some repositories.
    let images = [(); 3].map(|()| drawing.push_to_new_repository(Some(HUB), None));
    images.iter().for_each(|it| drawing.pull(node, it.by_tag()));
    let how = Disturbance::WithoutRoute(RouteFault::HangingCache);
    drawing.add(AgingEvent::Disturb(vec![Member::Mirror(node)], how));
    for image in images {
        drawing.push(image.tag, None);
        drawing.pull(node, image.by_tag());
    }
    drawing.into_history()
}

/// The registry refuses the mirrors' addresses, and a runtime pulls a listed tag that has moved. An
/// outage follows.
pub(crate) fn moved_while_mirrors_are_refused() -> History {
    let mut drawing = AgingDrawing::new(0, Topology::WithoutSeeds, Opening::Everywhere);
    let node = drawing.join(RuntimeKind::Containerd);
    let old = drawing.push_as(Access::Listed, Some(COMPANY), None);
    drawing.pull(node, old.by_tag());
    let how = Disturbance::WithoutRoute(RouteFault::Forbidden);
    drawing.add(AgingEvent::Disturb(vec![Member::Mirror(node)], how));
    // The mirror forgets the registry's challenge.
    drawing.pass(RENEWED_WITHIN);
    drawing.push(old.tag, None);
    drawing.pull(node, old.by_tag());
    drawing.add(AgingEvent::Recover);
    drawing.pass(HOUR);
    drawing.add(AgingEvent::OutageBegins([OutageKind::Unavailable; 2]));
    drawing.check_new_containerd();
    drawing.into_history()
}
