//! Draws a history from a seed.
//!
//! A fault needs several events that meet, which even chances seldom bring together. So every history has each of the
//! [`EPISODES`]. The seed decides their order, their nodes and images, and the time between them.

use darner_e2e::data::random::SeededRandom;

use super::event::{
    AgingEvent, COMPANY, DrawnImage, DrawnName, DrawnNode, DrawnRepository, DrawnTag, HUB, Opening,
    OutageKind, REGISTRIES, RuntimeKind, Topology, Withdrawal,
};
use super::model::ClusterModel;

const HISTORY_HOURS: u64 = 14 * 24;
/// A real clock passes every hour. A step of the fake one must leave a round of renewals within `tag_stale`.
const STEP_HOURS: [u64; 4] = [SHORT_STEP_HOURS, 20, 20, 20];
/// The last step is this short, which is the longest time between two renewals with a real clock.
const SHORT_STEP_HOURS: u64 = 7;
/// The shortest cover that the README promises.
const OUTAGE_HOURS: u64 = 17;
/// The base layers that any image may have.
const COMMON_BASES: usize = 2;
const FIRST_DEPLOYMENTS: usize = 6;
/// A small store has room for this many.
const FITTING_FILLERS: usize = 3;
const FILLERS: usize = FITTING_FILLERS + 2;
const RUNTIMES: [RuntimeKind; 3] = [
    RuntimeKind::Containerd,
    RuntimeKind::DiscardingContainerd,
    RuntimeKind::Docker,
];
const OUTAGES: [OutageKind; 8] = [
    OutageKind::NoRoute,
    OutageKind::RefusesEveryone,
    OutageKind::Limits,
    OutageKind::Hangs,
    OutageKind::TokenServiceHangs,
    OutageKind::RefusesConnections,
    OutageKind::TokenServiceFails,
    OutageKind::Unavailable,
];

type Episode = fn(&mut AgingDrawing);

const EPISODES: [Episode; 17] = [
    AgingDrawing::deploy_private,
    AgingDrawing::roll_out_private,
    AgingDrawing::delete_private_tag,
    AgingDrawing::deploy,
    AgingDrawing::deploy_by_digest,
    AgingDrawing::move_tag,
    AgingDrawing::roll_out,
    AgingDrawing::share_base_across_registries,
    AgingDrawing::share_base_with_private_image,
    AgingDrawing::fill_store,
    AgingDrawing::delete_tag,
    AgingDrawing::delete_image,
    AgingDrawing::make_private,
    AgingDrawing::replace_node,
    AgingDrawing::restart_mirror,
    AgingDrawing::restart_mirror,
    AgingDrawing::disturb_seed,
];

pub(super) fn draw(seed: u64, topology: Topology, opening: Opening) -> Vec<AgingEvent> {
    let mut drawing = AgingDrawing {
        random: SeededRandom::new("aged", seed),
        topology,
        model: ClusterModel::new(topology, opening),
        events: Vec::new(),
        changing: Vec::new(),
        steps_left: 0,
        last_node: 0,
        last_number: COMMON_BASES,
    };
    drawing.install();
    drawing.age();
    drawing.fail(seed as usize);
    drawing.events
}

struct AgingDrawing {
    random: SeededRandom,
    topology: Topology,
    model: ClusterModel,
    events: Vec<AgingEvent>,
    /// The tags that may move or be withdrawn. The others keep what their episode has set up until the outage.
    changing: Vec<DrawnTag>,
    steps_left: u64,
    last_node: usize,
    /// Repositories, tags, images and bases share one sequence of numbers.
    last_number: usize,
}

impl AgingDrawing {
    fn install(&mut self) {
        let earlier = self.push_to_new_repository(None, None);
        self.changing.push(earlier.tag);
        let private = self.push_private();
        for runtime in RUNTIMES {
            let has_images = runtime == RuntimeKind::Containerd;
            self.join(
                runtime,
                if has_images {
                    vec![earlier, private]
                } else {
                    Vec::new()
                },
            );
        }
        // Only a second public repository shows whether a registry refuses everyone.
        for _ in 0..2 {
            let image = self.push_to_new_repository(Some(HUB), None);
            for node in self.model.nodes.clone().into_iter().skip(1) {
                self.add(AgingEvent::Pull(node, image.by_tag()));
            }
        }
        (0..FIRST_DEPLOYMENTS).for_each(|_| self.deploy());
        self.pass_hours(SHORT_STEP_HOURS);
    }

    fn age(&mut self) {
        let mut episodes = EPISODES.to_vec();
        let mean_step = STEP_HOURS.iter().sum::<u64>() / STEP_HOURS.len() as u64;
        self.steps_left = HISTORY_HOURS / mean_step;
        episodes.extend((0..self.steps_left).map(|_| Self::take_step as Episode));
        self.random.shuffle(&mut episodes);
        episodes.iter().for_each(|episode| episode(self));
        // The outage may begin at any time between two renewals.
        for _ in 0..=self.random.below(SHORT_STEP_HOURS as usize) {
            self.add(AgingEvent::AnHourPasses);
        }
    }

    /// The outage changes its kind once, and a new node joins in each part. Seeds in a row go through all kinds.
    fn fail(&mut self, seed: usize) {
        let (restarts_in, lasts_in) = (self.random.below(2), self.random.below(2));
        if self.topology != Topology::WithoutServers {
            let new = self.join(RuntimeKind::Docker, Vec::new());
            self.add(AgingEvent::Forecast(new, self.model.expectations(new).1));
            self.add(AgingEvent::Leave(new));
        }
        for part in 0..2 {
            let kind = |offset, may_refuse_everyone: bool| match OUTAGES
                [(2 * seed + part + offset) % OUTAGES.len()]
            {
                OutageKind::RefusesEveryone if !may_refuse_everyone => OutageKind::Unavailable,
                other => other,
            };
            // Without a seed, a new node knows no second public repository that it can trust, and believes the refusal.
            let of_hub = kind(0, self.topology == Topology::WithSeed);
            self.add(AgingEvent::Outage([of_hub, kind(5, false)]));
            if part == lasts_in {
                self.add(AgingEvent::HoursPassInOutage(OUTAGE_HOURS));
            }
            if part == restarts_in {
                self.restart_all();
            }
            let new = self.join(RuntimeKind::Docker, Vec::new());
            self.add(AgingEvent::Check(vec![self.model.expectations(new)]));
            self.add(AgingEvent::Leave(new));
        }
        // Last, since these pulls copy the images to every node.
        let nodes = self
            .model
            .nodes
            .iter()
            .map(|node| self.model.expectations(*node));
        self.add(AgingEvent::Check(nodes.collect()));
    }

    /// A node without a login is refused, although others hold the image.
    fn deploy_private(&mut self) {
        let (image, holder, other) = (self.push_private(), self.any_node(), self.any_node());
        self.add(AgingEvent::PullWithLogin(holder, image.by_tag()));
        self.add(AgingEvent::RefusedPull(other, image.by_tag()));
    }

    fn roll_out_private(&mut self) {
        let (old, holder, next) = (self.push_private(), self.any_node(), self.any_node());
        self.add(AgingEvent::PullWithLogin(holder, old.by_tag()));
        let new = self.push(old.tag, Some(old.base));
        self.add(AgingEvent::PullWithLogin(next, new.by_tag()));
    }

    /// The node that meets the deletion may never have had the image.
    fn delete_private_tag(&mut self) {
        let (image, holder, witness) = (self.push_private(), self.any_node(), self.any_node());
        self.add(AgingEvent::PullWithLogin(holder, image.by_tag()));
        self.add(AgingEvent::Withdraw(Withdrawal::DeleteTag(image.tag)));
        self.add(AgingEvent::RefusedPullWithLogin(witness, image.by_tag()));
    }

    /// Its base is one of its own, or that of public images. Before the install, a node proves only those of its own images.
    fn push_private(&mut self) -> DrawnImage {
        let repository = DrawnRepository {
            is_listed: true,
            ..self.new_repository(None)
        };
        let has_own_base = self.model.nodes.is_empty() || self.random.percent(50);
        let (tag, base) = (
            self.new_tag(repository),
            has_own_base.then(|| self.number()),
        );
        self.add(AgingEvent::Withdraw(Withdrawal::MakePrivate(repository)));
        self.push(tag, base)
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
            self.add(AgingEvent::Pull(node, image.by_tag()));
        }
    }

    /// A runtime does not request the base layer again, so the second registry never sends it for a pull.
    fn share_base_across_registries(&mut self) {
        let (base, mut registries) = (self.number(), [HUB, COMPANY]);
        self.random.shuffle(&mut registries);
        let images = registries.map(|it| self.push_to_new_repository(Some(it), Some(base)));
        let runtime = self.random.pick(&RUNTIMES);
        let passing = self.join(runtime, Vec::new());
        let has_other_holder = self.topology != Topology::WithSeed || self.random.percent(50);
        let staying = self.model.nodes[self.random.below(RUNTIMES.len())];
        for node in [passing]
            .into_iter()
            .chain(has_other_holder.then_some(staying))
        {
            for image in images {
                self.add(AgingEvent::Pull(node, image.by_tag()));
            }
        }
        self.add(AgingEvent::AnHourPasses);
        self.add(AgingEvent::Leave(passing));
    }

    fn share_base_with_private_image(&mut self) {
        let (base, node) = (self.number(), self.any_node());
        let private = self.push_to_new_repository(None, Some(base));
        let withdrawal = Withdrawal::MakePrivate(private.repository());
        self.add(AgingEvent::Withdraw(withdrawal));
        let public = self.push_to_new_repository(None, Some(base));
        self.add(AgingEvent::PullWithLogin(node, private.by_tag()));
        self.add(AgingEvent::Pull(node, public.by_tag()));
    }

    /// A small store has the only copy of an image that containerd still has, and then overflows.
    fn fill_store(&mut self) {
        let mut nodes = self.model.nodes.iter().copied();
        let Some(node) = nodes.find(|it| it.runtime == RuntimeKind::DiscardingContainerd) else {
            return;
        };
        let running = self.push_to_new_repository(None, None);
        self.add(AgingEvent::Pull(node, running.by_tag()));
        let repository = self.new_repository(None);
        // One at a time, since running downloads may evict anything.
        for index in 0..FILLERS {
            // A store passes content through, if it would have to evict what was just pulled.
            if index % FITTING_FILLERS == 0 {
                self.add(AgingEvent::AnHourPasses);
            }
            let filler = DrawnImage {
                tag: self.new_tag(repository),
                number: self.number(),
                base: 0,
                is_filler: true,
            };
            self.add(AgingEvent::Push(filler));
            self.add(AgingEvent::Pull(node, filler.by_tag()));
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
        }
    }

    /// The tag may have moved on, as when a registry removes untagged images.
    fn delete_image(&mut self) {
        let tag = self.changing_tag();
        if let Some(image) = tag.and_then(|tag| self.model.named.get(&tag).copied()) {
            self.changing.retain(|tag| *tag != image.tag);
            self.add(AgingEvent::Withdraw(Withdrawal::DeleteImage(image)));
        }
    }

    fn withdraw(&mut self, withdrawal: Withdrawal, tag: DrawnTag) {
        self.add(AgingEvent::Withdraw(withdrawal));
        let Some(name) = self.model.named.get(&tag).map(|image| image.by_tag()) else {
            return;
        };
        let holders = self.model.holders(name);
        if !holders.is_empty() && self.random.percent(50) {
            let node = self.random.pick(&holders);
            self.add(AgingEvent::RefusedPull(node, name));
        }
    }

    /// Some of the old node's workloads move to the new one.
    fn replace_node(&mut self) {
        let old = self.any_node();
        let new = self.join(old.runtime, Vec::new());
        for image in Vec::from_iter(self.model.pushed.values().copied()) {
            let name = image.by_tag();
            let was_running = self.model.holders(name).contains(&old) && !image.is_filler;
            if was_running && !self.model.is_withdrawn(name) && self.random.percent(60) {
                let pull = if image.repository().is_listed {
                    AgingEvent::PullWithLogin
                } else {
                    AgingEvent::Pull
                };
                self.add(pull(new, name));
            }
        }
        self.add(AgingEvent::Leave(old));
    }

    fn restart_mirror(&mut self) {
        let node = self.any_node();
        self.add(AgingEvent::Restart(node));
    }

    fn disturb_seed(&mut self) {
        if self.topology != Topology::WithSeed {
            return;
        }
        if self.random.percent(50) {
            return self.add(AgingEvent::RestartSeed);
        }
        self.add(AgingEvent::ReplaceSeed);
        // The new seed learns the tags from the mirrors' renewals.
        self.pass_hours(SHORT_STEP_HOURS);
    }

    fn restart_all(&mut self) {
        if self.topology == Topology::WithSeed {
            self.add(AgingEvent::RestartSeed);
        }
        for node in self.model.nodes.clone() {
            self.add(AgingEvent::Restart(node));
        }
    }

    fn take_step(&mut self) {
        self.steps_left -= 1;
        let hours = match self.steps_left {
            0 => SHORT_STEP_HOURS,
            _ => self.random.pick(&STEP_HOURS),
        };
        self.pass_hours(hours);
    }

    fn pass_hours(&mut self, hours: u64) {
        self.add(AgingEvent::HoursPass(hours, self.model.next_round()));
    }

    fn pull_on_some_nodes(&mut self, name: DrawnName) {
        let mut nodes = self.model.nodes.clone();
        self.random.shuffle(&mut nodes);
        for node in nodes.into_iter().take(1 + self.random.below(2)) {
            self.add(AgingEvent::Pull(node, name));
        }
    }

    fn join(&mut self, runtime: RuntimeKind, images: Vec<DrawnImage>) -> DrawnNode {
        self.last_node += 1;
        let number = self.last_node;
        let node = DrawnNode { number, runtime };
        self.add(AgingEvent::Join(node, images));
        node
    }

    /// With `None`, the registry or the base is drawn.
    fn push_to_new_repository(
        &mut self,
        registry: Option<&'static str>,
        base: Option<usize>,
    ) -> DrawnImage {
        let repository = self.new_repository(registry);
        let tag = self.new_tag(repository);
        self.push(tag, base)
    }

    fn push(&mut self, tag: DrawnTag, base: Option<usize>) -> DrawnImage {
        let image = DrawnImage {
            tag,
            number: self.number(),
            base: base.unwrap_or_else(|| self.random.below(COMMON_BASES)),
            is_filler: false,
        };
        self.add(AgingEvent::Push(image));
        image
    }

    fn new_repository(&mut self, registry: Option<&'static str>) -> DrawnRepository {
        DrawnRepository {
            registry: registry.unwrap_or_else(|| self.random.pick(&REGISTRIES)),
            number: self.number(),
            is_listed: false,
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
            .retain(|tag| !model.is_withdrawn(model.pushed[tag].by_tag()));
        (!self.changing.is_empty()).then(|| self.random.pick(&self.changing))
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
