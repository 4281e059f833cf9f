//! The tickets that a seed issues to nodes after a decision and accepts from them, compared with a
//! record of what each may grant.

use std::collections::VecDeque;

use darner_proto::digest::Digest;
use darner_proto::id::HostId;
use darner_proto::name::Repository;

use super::super::super::tickets::{TICKET_LIFETIME, TicketError, Tickets};
use super::Random;
use super::{Duration, MINUTE};

const NODES: usize = 2;
const CONTENTS: usize = 3;
/// The number of tickets that may be used again.
const KEPT: usize = 16;

/// A seed, and the tickets of the nodes.
pub(super) struct Seed {
    tickets: Tickets,
    /// Of another seed, or of this one before its restart.
    foreign: Tickets,
    nodes: Vec<HostId>,
    contents: Vec<Digest>,
    given: VecDeque<Given>,
    pub(super) honoured: u64,
    pub(super) refused: u64,
}

struct Given {
    ticket: String,
    node: usize,
    content: usize,
    repository: Repository,
    ends: Duration,
    /// When upstream last accepted the client's credential.
    proved: Duration,
    foreign: bool,
}

impl Seed {
    pub(super) fn new() -> Self {
        let nodes = (0..NODES).map(|node| format!("node-{node}").parse().unwrap());
        let contents = (0..CONTENTS).map(|content| Digest::sha256(&[content as u8]));
        Self {
            tickets: Tickets::new().unwrap(),
            foreign: Tickets::new().unwrap(),
            nodes: nodes.collect(),
            contents: contents.collect(),
            given: VecDeque::new(),
            honoured: 0,
            refused: 0,
        }
    }

    /// Issues a ticket after the seed has granted access to `repository`. Upstream's answer is from
    /// `proved`, and the grant is valid for `left`.
    pub(super) fn give(
        &mut self,
        random: &mut Random,
        repository: usize,
        now: Duration,
        proved: Duration,
        left: Duration,
    ) {
        let (node, content) = (random.below(NODES as u64), random.below(CONTENTS as u64));
        let (node, content) = (node as usize, content as usize);
        let repository = Repository {
            registry: "reg.test".parse().unwrap(),
            name: format!("tenant-{repository}/app").parse().unwrap(),
        };
        let foreign = random.below(8) == 0;
        let by = if foreign {
            &self.foreign
        } else {
            &self.tickets
        };
        let ticket = by.issue_at(
            now,
            &self.nodes[node],
            &self.contents[content],
            &repository,
            left,
        );
        if self.given.len() == KEPT {
            self.given.pop_front();
        }
        self.given.push_back(Given {
            ticket,
            node,
            content,
            repository,
            ends: now + left.min(MINUTE),
            proved,
            foreign,
        });
    }

    /// Uses one of the tickets, from its node or another one, for its content or another one,
    /// unchanged or modified.
    pub(super) fn show(&mut self, random: &mut Random, now: Duration) {
        if self.given.is_empty() {
            return;
        }
        let given = &self.given[random.below(self.given.len() as u64) as usize];
        let mut ticket = given.ticket.clone().into_bytes();
        let node = match random.below(3) {
            0 => random.below(NODES as u64) as usize,
            _ => given.node,
        };
        let content = match random.below(3) {
            0 => random.below(CONTENTS as u64) as usize,
            _ => given.content,
        };
        let changed = random.below(8) == 0;
        if changed {
            let at = random.below(ticket.len() as u64) as usize;
            ticket[at] = if ticket[at] == b'A' { b'B' } else { b'A' };
        }
        let own = !changed && !given.foreign && (node, content) == (given.node, given.content);
        let expected = match own {
            false => Err(TicketError::Invalid),
            true if now >= given.ends => Err(TicketError::Expired),
            true => Ok(given.repository.clone()),
        };
        let found = self
            .tickets
            .check_at(now, &ticket, &self.nodes[node], &self.contents[content]);
        assert_eq!(found, expected, "at {now:?}, until {:?}", given.ends);
        match found {
            Ok(_) => {
                // An hour during an outage of upstream, and the lifetime of the ticket.
                assert!(now - given.proved <= 60 * MINUTE + TICKET_LIFETIME);
                self.honoured += 1;
            }
            Err(_) => self.refused += 1,
        }
    }
}
