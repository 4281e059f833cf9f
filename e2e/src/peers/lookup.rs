//! Queries the members of a cluster without servers for live members and for the holders of a blob.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::gossip;
use darner_proto::id::{Host, HostId};
use darner_proto::scheduler::{NodeMessage, SchedulerMessage, split_owners};
use darner_proto::wire;
use futures_util::future::try_join_all;
use http::{Request, header};
use prost::Message as _;
use tokio::time::Instant;

use crate::darner::Darner;
use crate::peers::simulated_node::SimulatedNode;
use crate::peers::test_member::{Port, TestMember};
use crate::wait;

/// A member that can ask all others, and has a session with the scheduler in each of them.
#[derive(Debug)]
pub struct MemberQueries {
    guest: TestMember,
    targets: Vec<QueriedMember>,
    requests: u64,
    slowest: Duration,
}

#[derive(Debug)]
struct QueriedMember {
    pieces: Port,
    session: SimulatedNode,
    owners: Vec<Host>,
}

impl MemberQueries {
    /// `guest` opens a session with each of `members`.
    pub async fn start(guest: TestMember, members: &[&Darner]) -> Result<Self> {
        let open_session = async |member: &&Darner| {
            anyhow::Ok(QueriedMember {
                pieces: Port::of(member, "pieces")?,
                session: guest.open_session(&Port::of(member, "scheduler")?).await?,
                owners: Vec::new(),
            })
        };
        let targets = try_join_all(members.iter().map(open_session)).await?;
        Ok(Self {
            guest,
            targets,
            requests: 0,
            slowest: Duration::ZERO,
        })
    }

    /// Waits until no member lists `id` as alive, as an owner of repositories or as a holder of
    /// `key`. Returns the time of the last request whose answer still included it.
    pub async fn wait_until_unlisted(&mut self, id: &HostId, key: Digest) -> Result<Instant> {
        let mut last = Instant::now();
        for number in 0..self.targets.len() {
            wait::until(&format!("no member lists {id}"), async || {
                let sent_at = Instant::now();
                let alive = self.live(number).await.ok()?;
                // Searches may wait for other members; this answer must come at once.
                self.slowest = self.slowest.max(sent_at.elapsed());
                let holder_ids = self.holders(number, key).await.ok()?;
                let known_owners = &self.targets[number].owners;
                let is_listed = alive.contains(id)
                    || holder_ids.contains(id)
                    || known_owners.iter().any(|owner| owner.id == *id);
                if is_listed {
                    last = last.max(sent_at);
                }
                (!is_listed).then_some(())
            })
            .await?;
        }
        Ok(last)
    }

    /// The longest time that a list of live members took.
    pub fn slowest(&self) -> Duration {
        self.slowest
    }

    /// The members that member `number` regards as alive.
    pub async fn live(&self, number: usize) -> Result<BTreeSet<HostId>> {
        let port = &self.targets[number].pieces;
        let request = Request::get(gossip::PATH).header(header::HOST, "member");
        let (status, body) = self
            .guest
            .send_request(port, request.body(Bytes::new())?)
            .await?;
        ensure!(status == 200, "{} answered {status}", port.name);
        let members = gossip::members(wire::GossipMembers::decode(body)?)?;
        Ok(members.into_iter().map(|member| member.id).collect())
    }

    /// The holders of `key` according to the scheduler in member `number`.
    pub async fn holders(&mut self, number: usize, key: Digest) -> Result<BTreeSet<HostId>> {
        self.requests += 1;
        let request = self.requests;
        let QueriedMember {
            session, owners, ..
        } = &mut self.targets[number];
        session
            .send(NodeMessage::Find {
                request,
                key,
                wanted: darner_proto::scheduler::WantedNodes::Holders,
            })
            .await?;
        loop {
            match session.receive().await? {
                SchedulerMessage::Found {
                    request: response_id,
                    holders,
                } if response_id == request => {
                    return Ok(holders.into_iter().map(|host| host.id).collect());
                }
                SchedulerMessage::Members(current) => *owners = split_owners(&current).0,
                SchedulerMessage::NoSource { reason, .. } => bail!("no source: {reason:?}"),
                _ => {}
            }
        }
    }
}
