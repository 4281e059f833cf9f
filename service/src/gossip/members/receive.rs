//! Packets and member lists from other members, and how far they are trusted.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darner_proto::gossip::{MAX_MEMBERS, Member};
use darner_proto::id::HostId;
use foca::{Message, State};

use super::effects::{Effects, MemberChange, TimerKind};
use super::packet::Packet;
use super::timing::suspicion_time;
use super::{MAX_CLOCK_SKEW, SwimMembers, millis};
use crate::gossip::node::GossipNode;

impl SwimMembers {
    pub(super) fn packet(
        &mut self,
        now: Duration,
        from: Option<&HostId>,
        packet: Bytes,
        effects: &mut Effects,
    ) {
        let parsed = Packet::parse(packet);
        let parsed = parsed.filter(|packet| {
            let src = &packet.header.src.member;
            let is_its_own = from.is_none_or(|from| *from == src.id);
            is_its_own && self.is_plausible_generation(now, src.generation)
        });
        let Some(mut packet) = parsed else {
            self.refused += 1;
            return;
        };
        self.resolve_mutual_death(now, &mut packet, effects);
        let Packet {
            header,
            head,
            updates,
            ..
        } = packet;
        if header.src.rank == self.me.rank || !self.has_room_for(&header.src) {
            self.refused += 1;
            return;
        }
        if self.foca.handle_data(&head, &mut *effects).is_err() {
            self.refused += 1;
            return;
        }
        // Updates from a member that is down are ignored.
        if !self.is_live(&header.src) {
            return;
        }
        // A member list (feed) brings nothing to pass on except suspicions, which would otherwise not
        // travel further along the ring.
        let is_feed = header.message == Message::Feed;
        for update in updates {
            let pass_on = !is_feed || update.state() == State::Suspect;
            self.apply_update(now, &header.src, update, pass_on, effects);
        }
    }

    /// If two members consider each other down, the one that knows fewer members starts a new
    /// generation. A process without other members believes any that turns up.
    pub(super) fn resolve_mutual_death(
        &mut self,
        now: Duration,
        packet: &mut Packet,
        effects: &mut Effects,
    ) {
        let src = &packet.header.src;
        if !matches!(self.state_of(src), Some((State::Down, _))) {
            return;
        }
        if self.count() == 1 {
            return self.rejoin(now, effects);
        }
        if packet.header.message != Message::TurnUndead {
            return;
        }
        let live = u32::try_from(self.count()).unwrap_or(u32::MAX);
        let must_rejoin = (live, self.me.rank) < (packet.live, src.rank);
        if !must_rejoin {
            // Handled as a gossip packet, it makes this process tell the sender in turn.
            packet.header.message = Message::Gossip;
            if let Some(head) = self.encoded(&packet.header) {
                packet.head = head;
            }
        }
    }

    /// Applies what `src` reports about a member, as far as it is trusted.
    pub(super) fn apply_update(
        &mut self,
        now: Duration,
        src: &GossipNode,
        update: foca::Member<GossipNode>,
        pass_on: bool,
        effects: &mut Effects,
    ) {
        let (node, reported_state) = (update.id(), update.state());
        if !self.is_plausible_generation(now, node.member.generation) {
            return;
        }
        if node.rank == self.me.rank {
            return self.apply_update_about_me(update, effects);
        }
        let known = self.state_of(node);
        let is_known = matches!(known, Some((State::Down, _)))
            || known == Some((reported_state, update.incarnation()));
        if is_known {
            return;
        }
        let update = match (reported_state, known) {
            (State::Down, _) if node == src => update,
            (State::Down, Some((State::Alive, incarnation))) => {
                foca::Member::new(node.clone(), incarnation, State::Suspect)
            }
            // A member that was never known here need not be reported as down, and a suspect keeps its
            // time.
            (State::Down, _) => return,
            (State::Alive | State::Suspect, None) if node.member.details.is_none() => return,
            (State::Alive | State::Suspect, _) if !self.has_room_for(node) => return,
            (State::Alive | State::Suspect, _) => update,
        };
        self.feed_update(update, pass_on, effects);
    }

    /// Another member reports this process as suspect, as down, or with another generation.
    pub(super) fn apply_update_about_me(
        &mut self,
        update: foca::Member<GossipNode>,
        effects: &mut Effects,
    ) {
        let generation = update.id().member.generation;
        if generation > self.me.member.generation {
            return self.supersede_generation(generation, effects);
        }
        if *update.id() == self.me && update.state() != State::Alive {
            let me = self.me.clone();
            self.feed_update(
                foca::Member::new(me, update.incarnation(), State::Suspect),
                true,
                effects,
            );
        }
    }

    /// Starts a generation after the one that others believe in.
    pub(super) fn supersede_generation(&mut self, generation: u64, effects: &mut Effects) {
        let me = self.me.with_generation(generation.saturating_add(1));
        if self.foca.change_identity(me.clone(), &mut *effects).is_ok() {
            effects.changed.push(MemberChange::Up(me));
        }
    }

    pub(super) fn feed_update(
        &mut self,
        update: foca::Member<GossipNode>,
        pass_on: bool,
        effects: &mut Effects,
    ) {
        let suspect = (update.state() == State::Suspect).then(|| update.id().clone());
        let before = suspect.as_ref().map(|node| self.state_of(node));
        // This fails only if the member cannot be encoded, and then the update does not travel.
        let _ = self
            .foca
            .apply_many(std::iter::once(update), pass_on, &mut *effects);
        let Some(node) = suspect else { return };
        let after = self.state_of(&node);
        if let Some((State::Suspect, incarnation)) = after
            && before != Some(after)
        {
            self.suspected(&node, incarnation, effects);
            let time = suspicion_time(self.count());
            effects
                .timers
                .push((time, TimerKind::RefutationOver(node, incarnation)));
        }
    }

    pub(super) fn add_listed(
        &mut self,
        now: Duration,
        members: Vec<Arc<Member>>,
        effects: &mut Effects,
    ) {
        let mut nodes = members.into_iter().map(GossipNode::of);
        let Some(host) = nodes.next() else { return };
        // Added before it is asked for updates, so that its response is expected.
        for node in std::iter::once(host.clone()).chain(nodes) {
            if node.rank == self.me.rank {
                let generation = node.member.generation;
                // A generation that this process started while its clock was ahead.
                if generation > self.me.member.generation
                    && self.is_plausible_generation(now, generation)
                {
                    self.supersede_generation(generation, effects);
                }
                continue;
            }
            let fits = node.member.details.is_some()
                && self.is_plausible_generation(now, node.member.generation);
            if fits && self.has_room_for(&node) {
                self.feed_update(foca::Member::alive(node), false, effects);
            }
        }
        if host.rank != self.me.rank && host.member.details.is_some() {
            let _ = self.foca.announce(host, &mut *effects);
        }
    }

    pub(super) fn has_room_for(&self, node: &GossipNode) -> bool {
        let mut known = self.foca.iter_membership_state();
        known.len() < MAX_MEMBERS || known.any(|known| known.id().rank == node.rank)
    }

    pub(super) fn is_plausible_generation(&self, now: Duration, generation: u64) -> bool {
        generation <= self.epoch.saturating_add(millis(now + MAX_CLOCK_SKEW))
    }
}
