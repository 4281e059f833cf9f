//! Draws a history from a seed. Pure.
//!
//! A fault needs several events that meet, which even chances seldom bring together. So a history
//! is made of [`EPISODES`]. The seed decides which it has, their order, their nodes and images, and
//! the time between them.

pub(super) mod fixed;

use std::time::Duration;

use darner_e2e::data::random::SeededRandom;

use crate::event::{
    Access, AgingEvent, COMPANY, Disturbance, DrawnImage, DrawnName, DrawnNode, DrawnPull,
    DrawnRepository, DrawnTag, HUB, ImageKind, Login, Member, Opening, Outage, OutageKind,
    REGISTRIES, RouteFault, RuntimeKind, RuntimeSetup, Topology, Withdrawal,
};
use crate::model::{ClusterModel, HOUR, LIMITED_COVER, RENEWED_WITHIN};

/// Seeds in a row go through all pairs of these and the [`OPENINGS`].
const TOPOLOGIES: [Topology; 4] = [
    Topology::OneSeed,
    Topology::WithoutSeeds,
    Topology::TwoSeeds,
    Topology::WithoutServers,
];
const OPENINGS: [Opening; 3] = [Opening::Everywhere, Opening::OnSomeNodes, Opening::Nowhere];
const MINUTE: Duration = Duration::from_secs(60);
/// A real clock passes every hour. A jump must leave a round of renewals within a day.
const LONG_STEP: Duration = HOUR.saturating_mul(20);
const LONG_STEPS: usize = 2;
/// A node reuses the registry's answer for a digest this long, so no history pulls one sooner after
/// its withdrawal.
const ANSWERS_REUSED_FOR: Duration = MINUTE.saturating_mul(10);
/// The stalls of a slow member. Most outlast a wait of a second, and none the two seconds that a
/// ping has in an outage.
const STALLS_MS: [u64; 6] = [400, 1100, 1400, 1600, 1700, 1800];
/// All end before a held tag is due.
const BRIEF_FAILURES_MS: [u64; 4] = [1500, 6500, 9500, 13_500];
pub(super) const ROUTE_FAULTS: [RouteFault; 6] = [
    RouteFault::Unreachable,
    RouteFault::Refused,
    RouteFault::Forbidden,
    RouteFault::Limited,
    RouteFault::FailingCache,
    RouteFault::HangingCache,
];
const EPISODES_PER_HISTORY: usize = 7;
/// The base layers that any image may have.
const COMMON_BASES: usize = 2;
const FIRST_DEPLOYMENTS: usize = 2;
/// A small store has room for this many.
const FITTING_FILLERS: usize = 3;
const FILLERS: usize = FITTING_FILLERS + 2;
const RUNTIMES: [RuntimeKind; 3] = [
    RuntimeKind::Containerd,
    RuntimeKind::DiscardingContainerd,
    RuntimeKind::Docker,
];
/// A pull sends up to three requests for a name, so only the last of these registries is slower
/// than 25 seconds.
const SLOW_REGISTRIES: [OutageKind; 5] = [
    OutageKind::Slow(Duration::from_secs(2)),
    OutageKind::Slow(Duration::from_secs(7)),
    OutageKind::SlowManifests(Duration::from_secs(7)),
    OutageKind::SlowManifests(Duration::from_secs(24)),
    OutageKind::SlowManifests(Duration::from_secs(30)),
];
const OUTAGES: [OutageKind; 15] = [
    OutageKind::NoRoute,
    OutageKind::RefusesEveryone,
    OutageKind::Limits,
    OutageKind::Hangs,
    OutageKind::TokenServiceHangs,
    OutageKind::RepositoriesHang,
    OutageKind::RefusesConnections,
    OutageKind::TokenServiceFails,
    OutageKind::Unavailable,
    OutageKind::DatabaseFails,
    OutageKind::StorageFails,
    OutageKind::StorageHangs,
    OutageKind::RefusesAddresses,
    OutageKind::ExpiredCertificate,
    OutageKind::UntrustedCertificate,
];

type Episode = fn(&mut AgingDrawing);

/// Those that are listed twice have several variants.
const EPISODES: &[Episode] = &[
    AgingDrawing::deploy_private,
    AgingDrawing::roll_out_private,
    AgingDrawing::delete_private,
    AgingDrawing::share_base_between_private_images,
    AgingDrawing::forge_manifest,
    AgingDrawing::deploy,
    AgingDrawing::deploy_by_digest,
    AgingDrawing::move_tag,
    AgingDrawing::roll_out,
    AgingDrawing::roll_back,
    AgingDrawing::roll_out_from_slow_registry,
    AgingDrawing::roll_out_from_slow_registry,
    AgingDrawing::lose_routes,
    AgingDrawing::lose_routes,
    AgingDrawing::fail_briefly,
    AgingDrawing::fail_briefly,
    AgingDrawing::roll_out_past_stopped_mirror,
    AgingDrawing::roll_out_past_stopped_mirror,
    AgingDrawing::lie,
    AgingDrawing::roll_out_beside_disturbance,
    AgingDrawing::share_base_across_registries,
    AgingDrawing::share_base_with_private_image,
    AgingDrawing::fill_store,
    AgingDrawing::delete_tag,
    AgingDrawing::delete_image,
    AgingDrawing::make_private,
    AgingDrawing::replace_node,
    AgingDrawing::restart_member,
    AgingDrawing::replace_seed,
    AgingDrawing::lose_manager,
];

/// Those that change what the cluster knows of a tag.
const TAG_EPISODES: &[Episode] = &[
    AgingDrawing::roll_out_private,
    AgingDrawing::move_tag,
    AgingDrawing::roll_out,
    AgingDrawing::roll_back,
    AgingDrawing::roll_out_from_slow_registry,
    AgingDrawing::roll_out_from_slow_registry,
    AgingDrawing::roll_out_beside_disturbance,
    AgingDrawing::lose_routes,
    AgingDrawing::lose_routes,
    AgingDrawing::lose_routes,
    AgingDrawing::fail_briefly,
    AgingDrawing::fail_briefly,
    AgingDrawing::roll_out_past_stopped_mirror,
    AgingDrawing::roll_out_past_stopped_mirror,
    AgingDrawing::lie,
    AgingDrawing::delete_tag,
    AgingDrawing::replace_node,
    AgingDrawing::replace_seed,
];

/// What may happen while a registry fails.
const OUTAGE_EPISODES: &[Episode] = &[
    |_| {},
    AgingDrawing::restart_all,
    AgingDrawing::restart_member,
    AgingDrawing::replace_seed,
    AgingDrawing::end_outage_for_a_minute,
    AgingDrawing::lose_manager,
    AgingDrawing::check_expired_node,
    AgingDrawing::lie,
];

#[derive(Debug)]
pub(super) struct History {
    pub(super) topology: Topology,
    pub(super) opening: Opening,
    pub(super) events: Vec<AgingEvent>,
}

/// Days of episodes, and two kinds of outage.
pub(super) fn draw(seed: u64) -> History {
    let mut drawing = AgingDrawing::of_seed(seed);
    drawing.install();
    drawing.age();
    drawing.approach_outage();
    drawing.fail();
    drawing.into_history()
}

/// Two of the [`TAG_EPISODES`] meet at one tag, and a plain outage follows. That costs a fraction
/// of a whole history.
pub(super) fn draw_short(seed: u64) -> History {
    let mut drawing = AgingDrawing::of_seed(seed);
    for runtime in RUNTIMES {
        drawing.join_with_any_setup(runtime, Vec::new());
    }
    drawing.deploy();
    for _ in 0..2 {
        drawing.random.pick(TAG_EPISODES)(&mut drawing);
    }
    let node = drawing.any_node();
    drawing.add(AgingEvent::OutageBegins([OutageKind::Unavailable; 2]));
    // While the registry works, a seed may correct the liar.
    if drawing.model.lied_about.is_some() {
        drawing.lie();
    }
    drawing.check_new_node();
    drawing.add(AgingEvent::Check(node));
    drawing.into_history()
}

struct AgingDrawing {
    random: SeededRandom,
    topology: Topology,
    opening: Opening,
    model: ClusterModel,
    events: Vec<AgingEvent>,
    /// The tags that may move or be withdrawn. The others keep what their episode has set up until
    /// the outage.
    changing: Vec<DrawnTag>,
    /// The images that every node runs.
    system: Vec<DrawnImage>,
    last_node: usize,
    /// Repositories, tags, images and bases share one sequence of numbers.
    last_number: usize,
}

impl AgingDrawing {
    fn new(seed: u64, topology: Topology, opening: Opening) -> Self {
        Self {
            random: SeededRandom::new("aged", seed),
            topology,
            opening,
            model: ClusterModel::new(topology, opening),
            events: Vec::new(),
            changing: Vec::new(),
            system: Vec::new(),
            last_node: 0,
            last_number: COMMON_BASES,
        }
    }

    fn of_seed(seed: u64) -> Self {
        let topology = TOPOLOGIES[(seed % TOPOLOGIES.len() as u64) as usize];
        let opening = OPENINGS[(seed % OPENINGS.len() as u64) as usize];
        Self::new(seed, topology, opening)
    }

    fn into_history(self) -> History {
        History {
            topology: self.topology,
            opening: self.opening,
            events: self.events,
        }
    }

    fn install(&mut self) {
        let earlier = self.push_to_new_repository(None, None);
        self.changing.push(earlier.tag);
        let private = self.push_private(Access::Listed);
        for runtime in RUNTIMES {
            let has_images = runtime == RuntimeKind::Containerd;
            self.join_with_any_setup(
                runtime,
                if has_images {
                    vec![earlier, private]
                } else {
                    Vec::new()
                },
            );
        }
        // Only a second public repository shows that a registry refuses everyone, or has lost its
        // database.
        for registry in [HUB, HUB, COMPANY, COMPANY] {
            let image = self.push_to_new_repository(Some(registry), None);
            self.system.push(image);
            for node in self.model.nodes.clone() {
                self.pull(node, image.by_tag());
            }
        }
        (0..FIRST_DEPLOYMENTS).for_each(|_| self.deploy());
    }

    fn age(&mut self) {
        let mut episodes = EPISODES.to_vec();
        self.random.shuffle(&mut episodes);
        episodes.truncate(EPISODES_PER_HISTORY);
        episodes.extend([(|it| it.pass(LONG_STEP)) as Episode; LONG_STEPS]);
        self.random.shuffle(&mut episodes);
        episodes.iter().for_each(|episode| episode(self));
    }

    /// The outage may begin at any time between two renewals, and a member may miss the last one.
    fn approach_outage(&mut self) {
        self.pass(RENEWED_WITHIN);
        if self.random.percent(60) {
            self.pass(5 * HOUR);
            self.disturb();
            self.pass(HOUR);
            self.add(AgingEvent::Recover);
            if self.random.percent(30) {
                self.restart_member();
            }
            if self.random.percent(70) {
                self.pass(HOUR);
            }
        }
        // No name is due in this time.
        let minutes = 1 + self.random.below(4 * 60 + 50) as u32;
        self.pass(minutes * MINUTE);
        if self.random.percent(50) {
            self.random.pick(EPISODES)(self);
        }
        let node = self.any_node();
        self.add(AgingEvent::Check(node));
    }

    /// The outage changes its kind once, and a new node joins in each part.
    fn fail(&mut self) {
        let has_begun = match self.random.below(8) {
            0 | 1 => self.roll_out_into_outage(),
            drawn @ (2 | 3) => {
                match drawn {
                    2 => self.pull_beside_disturbance(),
                    _ => self.pull_past_stopped_mirror(),
                }
                let outage = self.outage();
                self.add(AgingEvent::OutageBegins(outage));
                self.add(AgingEvent::Recover);
                true
            }
            _ if self.topology == Topology::WithoutServers => false,
            _ => {
                self.check_forecast();
                false
            }
        };
        let lasts_in = self.random.below(2);
        for part in 0..2 {
            if part > 0 || !has_begun {
                let outage = self.outage();
                self.add(AgingEvent::OutageBegins(outage));
            }
            if part == lasts_in {
                let lasts_days = self.random.percent(50);
                self.pass(if lasts_days {
                    60 * HOUR
                } else {
                    LIMITED_COVER - 5 * MINUTE
                });
            }
            self.random.pick(OUTAGE_EPISODES)(self);
            self.check_new_node();
        }
        // Last, since these pulls copy the images to the node.
        let node = self.any_node();
        if self.random.percent(50) {
            self.add(AgingEvent::Check(node));
            self.add(AgingEvent::OutageEnds);
            self.add(AgingEvent::Check(node));
        }
    }

    /// The new node is set up like the one that gets least.
    fn check_forecast(&mut self) {
        let setups = self.model.nodes.iter().map(|it| it.setup);
        let setup = setups.fold(RuntimeSetup::Named, Ord::max);
        let runtime = match setup {
            RuntimeSetup::FirstEntryOnly => RuntimeKind::Docker,
            RuntimeSetup::Named | RuntimeSetup::Sidecar => RuntimeKind::Containerd,
        };
        let new = self.join_as(runtime, setup, Vec::new());
        self.add(AgingEvent::Forecast(new));
        self.add(AgingEvent::Leave(new));
    }

    fn check_new_node(&mut self) {
        if self.random.percent(70) {
            self.disturb();
        }
        let runtime = if self.random.percent(75) {
            RuntimeKind::Containerd
        } else {
            RuntimeKind::Docker
        };
        let new = self.join_with_any_setup(runtime, Vec::new());
        self.check_and_leave(new);
        if !self.model.disturbed.is_empty() {
            self.add(AgingEvent::Recover);
        }
    }

    fn outage(&mut self) -> Outage {
        REGISTRIES.map(|registry| match self.random.pick(&OUTAGES) {
            OutageKind::RefusesEveryone if registry != HUB => OutageKind::Unavailable,
            // With `public_registry`, empty challenges count as refusing everyone.
            OutageKind::DatabaseFails if registry == HUB => OutageKind::StorageFails,
            other => other,
        })
    }

    fn check_and_leave(&mut self, new: DrawnNode) {
        self.add(AgingEvent::Check(new));
        self.add(AgingEvent::Leave(new));
    }

    fn check_new_containerd(&mut self) {
        let new = self.join(RuntimeKind::Containerd);
        self.check_and_leave(new);
    }

    /// Returns whether there is a tag to roll out.
    fn roll_out_into_outage(&mut self) -> bool {
        let Some(tag) = self.held_tag() else {
            return false;
        };
        self.push(tag, None);
        let (requests, outage) = (self.random.below(20), self.outage());
        self.add(AgingEvent::RolloutIntoOutage {
            tag,
            requests,
            outage,
        });
        self.model.fail(outage);
        true
    }

    fn end_outage_for_a_minute(&mut self) {
        if let Some(outage) = self.model.outage {
            self.add(AgingEvent::OutageEnds);
            self.pass(MINUTE);
            self.add(AgingEvent::OutageBegins(outage));
        }
    }

    fn disturb(&mut self) {
        let member = self.any_member();
        let stall = Duration::from_millis(self.random.pick(&STALLS_MS));
        let slow = Disturbance::Slow(stall);
        let absent = [
            Disturbance::Frozen,
            Disturbance::Partitioned,
            Disturbance::Expired,
        ];
        let how = if self.random.percent(50) {
            slow
        } else {
            self.random.pick(&absent)
        };
        self.add(AgingEvent::Disturb(vec![member], how));
    }

    /// A node that reaches the registry serves its client, whatever is wrong with the cluster.
    fn roll_out_beside_disturbance(&mut self) {
        self.pull_beside_disturbance();
        self.add(AgingEvent::Recover);
    }

    fn pull_beside_disturbance(&mut self) {
        self.disturb();
        if self.random.percent(50) {
            self.pass(MINUTE);
        }
        let image = match self.changing_tag() {
            Some(tag) if self.random.percent(50) => self.push(tag, None),
            _ => self.push_to_new_repository(None, None),
        };
        let mut nodes = self.model.nodes.clone();
        nodes.retain(|it| {
            self.model.disturbed.get(&Member::Mirror(*it)) != Some(&Disturbance::Frozen)
        });
        let node = self.random.pick(&nodes);
        self.pull(node, image.by_tag());
    }

    /// A tag has moved, and the cluster could serve its old image much sooner than the registry
    /// responds.
    fn roll_out_from_slow_registry(&mut self) {
        let Some(tag) = self.held_tag() else { return };
        self.push(tag, None);
        let (slow, node) = (self.random.pick(&SLOW_REGISTRIES), self.any_node());
        self.add(AgingEvent::OutageBegins([slow; 2]));
        self.pull_on_some_nodes(DrawnName::Tag(tag));
        if self.random.percent(30) {
            self.add(AgingEvent::Check(node));
        }
        self.add(AgingEvent::OutageEnds);
        self.pass(HOUR);
    }

    /// The registries fail for seconds, mostly right after a push. A second failure is no
    /// continuation of the first.
    fn fail_briefly(&mut self) {
        let Some(tag) = self.held_tag() else { return };
        let node = self.any_node();
        let pull = DrawnPull::of_workload(node, DrawnName::Tag(tag));
        let is_only_repository = self.system.is_empty();
        for _ in 0..=self.random.below(2) {
            if self.random.percent(80) {
                self.push(tag, None);
            }
            // A request that hangs is never answered, which is no brief failure. Without a second
            // public repository, a refusal of everyone withdraws the first.
            let is_unfit = |it: OutageKind| it.hangs() || it.refuses_all() && is_only_repository;
            let outage = self.outage().map(|it| {
                if is_unfit(it) {
                    OutageKind::Unavailable
                } else {
                    it
                }
            });
            let lasts = Duration::from_millis(self.random.pick(&BRIEF_FAILURES_MS));
            self.add(AgingEvent::PullInBriefFailure(pull, outage, lasts));
            if self.random.percent(60) {
                self.pull(node, pull.name);
            }
        }
        if self.random.percent(50) {
            self.pass(HOUR);
        }
    }

    fn roll_out_past_stopped_mirror(&mut self) {
        self.pull_past_stopped_mirror();
        self.add(AgingEvent::Recover);
    }

    /// The tag may move on before the mirror is back, so that the registry no longer confirms the
    /// runtime's image.
    fn pull_past_stopped_mirror(&mut self) {
        let Some(tag) = self.held_tag() else { return };
        let node = self.any_node();
        self.push(tag, None);
        let stopped = vec![Member::Mirror(node)];
        self.add(AgingEvent::Disturb(stopped, Disturbance::Stopped));
        self.pull(node, DrawnName::Tag(tag));
        if self.random.percent(20) {
            self.push(tag, None);
        }
    }

    /// The registries fail for one member, for all mirrors, or for the seeds too. A tag may change
    /// meanwhile.
    fn lose_routes(&mut self) {
        let Some(tag) = self.held_tag() else { return };
        let node = self.any_node();
        let members = match self.random.below(4) {
            0 => vec![Member::Mirror(node)],
            1 => vec![self.any_member()],
            2 => self
                .model
                .nodes
                .iter()
                .copied()
                .map(Member::Mirror)
                .collect(),
            _ => self.model.members().collect(),
        };
        let how = Disturbance::WithoutRoute(self.random.pick(&ROUTE_FAULTS));
        self.add(AgingEvent::Disturb(members, how));
        if self.random.percent(30) {
            self.pass(RENEWED_WITHIN);
        }
        match self.random.below(4) {
            0 => {}
            1 => self.add(AgingEvent::Withdraw(Withdrawal::DeleteTag(tag))),
            _ => _ = self.push(tag, None),
        }
        self.pull(node, DrawnName::Tag(tag));
        if self.random.percent(50) {
            self.add(AgingEvent::Check(node));
        }
        self.add(AgingEvent::Recover);
        self.pass(HOUR);
    }

    /// A listed repository takes the word of any one node, so the lie is about another one.
    fn lie(&mut self) {
        let mut tags = Vec::from_iter(self.model.pushed.keys().copied());
        tags.retain(|tag| {
            let DrawnRepository {
                registry, access, ..
            } = tag.repository;
            access != Access::Listed && self.model.lied_about.is_none_or(|it| it == registry)
        });
        let tag = self.random.pick(&tags);
        self.add(AgingEvent::Lie(tag));
    }

    /// A tag that a node has pulled, and that may change.
    fn held_tag(&mut self) -> Option<DrawnTag> {
        if self.random.percent(70) {
            return self.changing_tag();
        }
        let (image, holder) = (self.push_private(Access::Listed), self.any_node());
        self.pull(holder, image.by_tag());
        Some(image.tag)
    }

    /// The runtime does not request the base layer for the second image.
    fn share_base_between_private_images(&mut self) {
        let (base, node) = (self.number(), self.any_node());
        let mut kinds = [Access::Listed, self.any_private_access()];
        self.random.shuffle(&mut kinds);
        for access in kinds {
            let image = self.push_as(access, None, Some(base));
            self.pull(node, image.by_tag());
        }
    }

    /// A manifest in one repository names a private layer of another.
    fn forge_manifest(&mut self) {
        let (base, node) = (self.number(), self.any_node());
        let victim = self.push_as(Access::Unlisted, None, Some(base));
        self.pull(node, victim.by_tag());
        let repository = DrawnRepository {
            access: self.random.pick(&[Access::Public, Access::Listed]),
            ..self.new_repository(Some(victim.repository().registry))
        };
        let forged = DrawnImage {
            tag: self.new_tag(repository),
            number: self.number(),
            base,
            kind: ImageKind::Forged,
        };
        self.add(AgingEvent::Push(forged));
        self.pull(node, forged.by_tag());
    }

    /// A client without access is refused, although other nodes hold the image.
    fn deploy_private(&mut self) {
        let access = self.any_private_access();
        let (image, holder, other) = (self.push_private(access), self.any_node(), self.any_node());
        self.pull(holder, image.by_tag());
        let login = self.random.pick(&[Login::Anonymous, Login::Stranger]);
        self.pull_as(other, image.by_tag(), login);
    }

    fn roll_out_private(&mut self) {
        let (old, holder, next) = (
            self.push_private(Access::Listed),
            self.any_node(),
            self.any_node(),
        );
        self.pull(holder, old.by_tag());
        if self.random.percent(50) {
            self.pass(MINUTE);
        }
        let new = self.push(old.tag, Some(old.base));
        self.pull(next, new.by_tag());
    }

    /// The node that meets the deletion may never have had the image.
    fn delete_private(&mut self) {
        let (image, holder, witness) = (
            self.push_private(Access::Listed),
            self.any_node(),
            self.any_node(),
        );
        self.pull(holder, image.by_tag());
        let withdrawal = self.random.pick(&[
            Withdrawal::DeleteTag(image.tag),
            Withdrawal::DeleteImage(image),
        ]);
        self.withdraw_before(witness, image, withdrawal);
    }

    /// The witness requests each name that the image loses.
    fn withdraw_before(&mut self, witness: DrawnNode, image: DrawnImage, withdrawal: Withdrawal) {
        self.add(AgingEvent::Withdraw(withdrawal));
        self.pull(witness, image.by_tag());
        if withdrawal.covers(image.by_digest(), image) {
            self.pass(ANSWERS_REUSED_FOR);
            self.pull(witness, image.by_digest());
        }
    }

    /// Its base is one of its own, or that of public images. Before the install, a node proves only
    /// those of its own images.
    fn push_private(&mut self, access: Access) -> DrawnImage {
        let has_own_base = self.model.nodes.is_empty() || self.random.percent(50);
        let base = has_own_base.then(|| self.number());
        self.push_as(access, None, base)
    }

    fn any_private_access(&mut self) -> Access {
        self.random.pick(&[Access::Listed, Access::Unlisted])
    }

    fn deploy(&mut self) {
        let image = match self.changing_tag() {
            Some(other) if self.random.percent(30) => {
                let tag = self.new_tag(other.repository);
                self.push(tag, None)
            }
            _ => self.push_to_new_repository(None, None),
        };
        self.changing.push(image.tag);
        self.pull_on_some_nodes(image.by_tag());
    }

    fn deploy_by_digest(&mut self) {
        let image = self.push_to_new_repository(None, None);
        self.pull_on_some_nodes(image.by_digest());
    }

    fn move_tag(&mut self) {
        if let Some(tag) = self.changing_tag() {
            self.push(tag, None);
        }
    }

    /// One node pulls a tag that has moved. Other nodes may keep the old image.
    fn roll_out(&mut self) {
        if let Some(tag) = self.changing_tag() {
            let (image, node) = (self.push(tag, None), self.any_node());
            self.pull(node, image.by_tag());
        }
    }

    /// A tag returns to an image that nodes still hold.
    fn roll_back(&mut self) {
        let Some(tag) = self.changing_tag() else {
            return;
        };
        let old = self.model.pushed[&tag];
        self.push(tag, None);
        self.pull_on_some_nodes(old.by_tag());
        self.add(AgingEvent::Push(old));
        self.pull_on_some_nodes(old.by_tag());
    }

    /// A runtime does not request the base layer again, so the second registry never sends it for a
    /// pull.
    fn share_base_across_registries(&mut self) {
        let (base, mut registries) = (self.number(), [HUB, COMPANY]);
        self.random.shuffle(&mut registries);
        let images = registries.map(|it| self.push_to_new_repository(Some(it), Some(base)));
        let runtime = self.random.pick(&RUNTIMES);
        let passing = self.join(runtime);
        let has_other_holder = self.model.seeds.is_empty() || self.random.percent(50);
        let staying = self.model.nodes[self.random.below(RUNTIMES.len())];
        for node in [passing]
            .into_iter()
            .chain(has_other_holder.then_some(staying))
        {
            for image in images {
                self.pull(node, image.by_tag());
            }
        }
        self.pass(HOUR);
        self.add(AgingEvent::Leave(passing));
    }

    fn share_base_with_private_image(&mut self) {
        let (base, node, other) = (self.number(), self.any_node(), self.any_node());
        let registry = self.random.percent(50).then_some(COMPANY);
        let mut pulls = vec![(node, Access::Public), (node, self.any_private_access())];
        self.random.shuffle(&mut pulls);
        // The node may know the layer as public before it has any bytes of it.
        if self.random.percent(50) {
            pulls.insert(0, (other, Access::Public));
        }
        for (node, access) in pulls {
            let image = self.push_as(access, registry, Some(base));
            self.pull(node, image.by_tag());
        }
    }

    /// A small store has the only copy of an image that containerd still has, and then overflows.
    fn fill_store(&mut self) {
        let mut nodes = self.model.nodes.iter().copied();
        let Some(node) = nodes.find(|it| it.runtime == RuntimeKind::DiscardingContainerd) else {
            return;
        };
        let running = self.push_to_new_repository(None, None);
        self.pull(node, running.by_tag());
        let repository = self.new_repository(None);
        // One at a time, since running downloads may evict anything.
        for index in 0..FILLERS {
            // A store passes content through, if it would have to evict what was just pulled.
            if index % FITTING_FILLERS == 0 {
                self.pass(HOUR);
            }
            let filler = DrawnImage {
                tag: self.new_tag(repository),
                number: self.number(),
                base: 0,
                kind: ImageKind::Filler,
            };
            self.add(AgingEvent::Push(filler));
            self.pull(node, filler.by_tag());
        }
        self.add(AgingEvent::StoreOverflows(node));
    }

    fn delete_tag(&mut self) {
        if let Some(tag) = self.changing_tag() {
            self.withdraw(Withdrawal::DeleteTag(tag), tag);
        }
    }

    fn make_private(&mut self) {
        if let Some(tag) = self.changing_tag() {
            self.withdraw(Withdrawal::MakePrivate(tag.repository), tag);
            self.pass(ANSWERS_REUSED_FOR);
        }
    }

    /// The tag may have moved on, as when a registry removes untagged images.
    fn delete_image(&mut self) {
        let tag = self.changing_tag();
        if let Some(image) = tag.and_then(|tag| self.model.last_image(DrawnName::Tag(tag))) {
            self.changing.retain(|tag| *tag != image.tag);
            self.add(AgingEvent::Withdraw(Withdrawal::DeleteImage(image)));
            self.pass(ANSWERS_REUSED_FOR);
        }
    }

    fn withdraw(&mut self, withdrawal: Withdrawal, tag: DrawnTag) {
        self.add(AgingEvent::Withdraw(withdrawal));
        if self.random.percent(50) {
            let node = self.any_node();
            self.pull(node, DrawnName::Tag(tag));
        }
    }

    /// Some of the old node's workloads move to the new one.
    fn replace_node(&mut self) {
        let old = self.any_node();
        let new = self.join_as(old.runtime, old.setup, Vec::new());
        for image in Vec::from_iter(self.model.pushed.values().copied()) {
            let name = image.by_tag();
            let was_running = self.model.held.contains(&(Member::Mirror(old), image))
                && image.kind == ImageKind::Ordinary
                && !self.model.is_withdrawn(name, image);
            if was_running && (self.system.contains(&image) || self.random.percent(60)) {
                self.pull(new, name);
            }
        }
        self.add(AgingEvent::Leave(old));
    }

    fn restart_member(&mut self) {
        if self.topology != Topology::WithoutServers && self.random.percent(20) {
            return self.add(AgingEvent::RestartScheduler);
        }
        let member = self.any_member();
        self.add(AgingEvent::Restart(vec![member]));
    }

    fn lose_manager(&mut self) {
        if self.topology != Topology::WithoutServers {
            let member = self.any_member();
            self.add(AgingEvent::LoseManager(member));
        }
    }

    /// A small store may have evicted what its node has pulled.
    fn check_expired_node(&mut self) {
        let mut nodes = self.model.nodes.clone();
        nodes.retain(|it| it.runtime != RuntimeKind::DiscardingContainerd);
        let node = self.random.pick(&nodes);
        self.add(AgingEvent::Disturb(
            vec![Member::Mirror(node)],
            Disturbance::Expired,
        ));
        self.add(AgingEvent::Check(node));
        self.add(AgingEvent::Recover);
    }

    fn replace_seed(&mut self) {
        if !self.model.seeds.is_empty() {
            let number = 1 + self.random.below(self.model.seeds.len());
            let keeps_store = self.random.percent(50);
            self.add(AgingEvent::ReplaceSeed {
                number,
                keeps_store,
            });
        }
    }

    fn restart_all(&mut self) {
        self.add(AgingEvent::Restart(self.model.members().collect()));
    }

    fn pass(&mut self, time: Duration) {
        self.add(AgingEvent::TimePasses(time));
    }

    fn pull(&mut self, node: DrawnNode, name: DrawnName) {
        self.pull_as(node, name, DrawnPull::of_workload(node, name).login);
    }

    fn pull_as(&mut self, node: DrawnNode, name: DrawnName, login: Login) {
        let pull = DrawnPull { node, name, login };
        self.add(AgingEvent::Pull(pull));
        self.model.assume_pull(pull);
    }

    fn pull_on_some_nodes(&mut self, name: DrawnName) {
        let mut nodes = self.model.nodes.clone();
        self.random.shuffle(&mut nodes);
        for node in nodes.into_iter().take(1 + self.random.below(2)) {
            self.pull(node, name);
        }
    }

    fn join(&mut self, runtime: RuntimeKind) -> DrawnNode {
        self.join_as(runtime, RuntimeSetup::Named, Vec::new())
    }

    fn join_with_any_setup(&mut self, runtime: RuntimeKind, images: Vec<DrawnImage>) -> DrawnNode {
        let other = match runtime {
            RuntimeKind::Docker => RuntimeSetup::FirstEntryOnly,
            RuntimeKind::Containerd | RuntimeKind::DiscardingContainerd => RuntimeSetup::Sidecar,
        };
        let setup = self.random.pick(&[RuntimeSetup::Named, other]);
        self.join_as(runtime, setup, images)
    }

    fn join_as(
        &mut self,
        runtime: RuntimeKind,
        setup: RuntimeSetup,
        images: Vec<DrawnImage>,
    ) -> DrawnNode {
        self.last_node += 1;
        let number = self.last_node;
        let node = DrawnNode {
            number,
            runtime,
            setup,
        };
        self.add(AgingEvent::Join(node, images));
        node
    }

    /// With `None`, the registry or the base is drawn.
    fn push_to_new_repository(
        &mut self,
        registry: Option<&'static str>,
        base: Option<usize>,
    ) -> DrawnImage {
        self.push_as(Access::Public, registry, base)
    }

    fn push_as(
        &mut self,
        access: Access,
        registry: Option<&'static str>,
        base: Option<usize>,
    ) -> DrawnImage {
        let repository = DrawnRepository {
            access,
            ..self.new_repository(registry)
        };
        let tag = self.new_tag(repository);
        self.push(tag, base)
    }

    fn push(&mut self, tag: DrawnTag, base: Option<usize>) -> DrawnImage {
        let image = DrawnImage {
            tag,
            number: self.number(),
            base: base.unwrap_or_else(|| self.random.below(COMMON_BASES)),
            kind: ImageKind::Ordinary,
        };
        self.add(AgingEvent::Push(image));
        image
    }

    fn new_repository(&mut self, registry: Option<&'static str>) -> DrawnRepository {
        DrawnRepository {
            registry: registry.unwrap_or_else(|| self.random.pick(&REGISTRIES)),
            number: self.number(),
            access: Access::Public,
        }
    }

    fn new_tag(&self, repository: DrawnRepository) -> DrawnTag {
        let tags = self.model.pushed.keys();
        let number = 1 + tags.filter(|tag| tag.repository == repository).count();
        DrawnTag { repository, number }
    }

    /// One that anonymous clients can still pull.
    fn changing_tag(&mut self) -> Option<DrawnTag> {
        let model = &self.model;
        self.changing
            .retain(|tag| !model.is_withdrawn(DrawnName::Tag(*tag), model.pushed[tag]));
        (!self.changing.is_empty()).then(|| self.random.pick(&self.changing))
    }

    /// A seed is drawn as often as all mirrors together.
    fn any_member(&mut self) -> Member {
        if !self.model.seeds.is_empty() && self.random.percent(50) {
            return self.random.pick(&self.model.seeds);
        }
        Member::Mirror(self.any_node())
    }

    fn any_node(&mut self) -> DrawnNode {
        self.random.pick(&self.model.nodes)
    }

    fn number(&mut self) -> usize {
        self.last_number += 1;
        self.last_number
    }

    fn add(&mut self, event: AgingEvent) {
        self.model.apply(&event);
        self.events.push(event);
    }
}
