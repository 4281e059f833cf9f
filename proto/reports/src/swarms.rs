//! Transfers in progress, as a scheduler reports them to the manager (`swarms.proto`).

use darner_proto::geometry::Geometry;
use darner_proto::id::{HostId, Role, TaskId};
use darner_proto::invalid::Invalid;
use darner_proto::name::Repository;
use darner_proto::piece_set::PieceSet;
use darner_proto::scheduler::MAX_SOURCES;
use darner_proto::wire;

/// Tasks in one reply.
pub const MAX_VIEWS: usize = 512;
/// Parent-child links in one reply.
pub const MAX_LINKS: usize = 4096;
/// Nodes of one task in one reply.
pub const MAX_PARTS: usize = 512;
/// Parents of one node in one task; a scheduler assigns a dozen.
const MAX_PARENTS: usize = 64;
/// The largest reply: [`MAX_PARTS`] nodes with names and parents of usual length and pieces in some
/// hundred ranges each, or [`MAX_VIEWS`] tasks and [`MAX_LINKS`] links with names of the greatest
/// length.
pub const MAX_REPLY: usize = 8 << 20;

/// What a scheduler knows about transfers in progress.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Swarms {
    /// The number of all tasks.
    pub tasks: u32,
    /// The tasks with the most participants.
    pub views: Vec<TaskView>,
    pub links: Vec<LinkView>,
}

/// The transfer of one content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskView {
    pub task: TaskId,
    pub size: u64,
    pub repositories: Vec<Repository>,
    pub participants: u32,
    /// Participants that have every piece.
    pub complete: u32,
    /// Nodes that hold the complete content.
    pub holders: u32,
    /// Leases in force.
    pub leases: u32,
    /// Pieces that participants have, added up.
    pub held_pieces: u64,
    /// The participants; empty unless only this task was requested.
    pub parts: Vec<PartView>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartView {
    pub host: HostId,
    pub role: Role,
    pub held: PieceSet,
    /// The parents assigned to it.
    pub parents: Vec<HostId>,
    /// Pieces that it reads from upstream under a lease.
    pub reading: PieceSet,
}

/// A parent assigned to a child.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkView {
    pub parent: HostId,
    pub child: HostId,
    /// The number of tasks in which it is assigned.
    pub tasks: u32,
}

impl From<&Swarms> for wire::SwarmsReply {
    fn from(swarms: &Swarms) -> Self {
        let links = swarms.links.iter().take(MAX_LINKS);
        Self {
            tasks: swarms.tasks,
            views: swarms
                .views
                .iter()
                .take(MAX_VIEWS)
                .map(Into::into)
                .collect(),
            links: links
                .map(|link| wire::LinkView {
                    parent: link.parent.to_string(),
                    child: link.child.to_string(),
                    tasks: link.tasks,
                })
                .collect(),
        }
    }
}

impl TryFrom<wire::SwarmsReply> for Swarms {
    type Error = Invalid;

    fn try_from(reply: wire::SwarmsReply) -> Result<Self, Invalid> {
        let views = reply.views.into_iter().take(MAX_VIEWS);
        let links = reply.links.into_iter().take(MAX_LINKS).map(|link| {
            Ok(LinkView {
                parent: link.parent.parse()?,
                child: link.child.parse()?,
                tasks: link.tasks,
            })
        });
        Ok(Self {
            tasks: reply.tasks,
            views: views.map(TaskView::try_from).collect::<Result<_, _>>()?,
            links: links.collect::<Result<_, Invalid>>()?,
        })
    }
}

impl From<&TaskView> for wire::TaskView {
    fn from(view: &TaskView) -> Self {
        Self {
            task: view.task.to_wire().into(),
            size: view.size,
            sources: view.repositories.iter().map(Into::into).collect(),
            participants: view.participants,
            complete: view.complete,
            holders: view.holders,
            leases: view.leases,
            held_pieces: view.held_pieces,
            parts: view.parts.iter().take(MAX_PARTS).map(Into::into).collect(),
        }
    }
}

impl TryFrom<wire::TaskView> for TaskView {
    type Error = Invalid;

    fn try_from(view: wire::TaskView) -> Result<Self, Invalid> {
        let pieces = Geometry::of(view.size).pieces();
        let sources = view.sources.into_iter().take(MAX_SOURCES);
        let parts = view.parts.into_iter().take(MAX_PARTS);
        Ok(Self {
            task: TaskId::from_wire(&view.task)?,
            size: view.size,
            repositories: sources
                .map(Repository::try_from)
                .collect::<Result<_, _>>()?,
            participants: view.participants,
            complete: view.complete,
            holders: view.holders,
            leases: view.leases,
            held_pieces: view.held_pieces,
            parts: parts
                .map(|part| part_from_wire(part, pieces))
                .collect::<Result<_, _>>()?,
        })
    }
}

impl From<&PartView> for wire::PartView {
    fn from(part: &PartView) -> Self {
        Self {
            host: part.host.to_string(),
            role: wire::Role::from(part.role).into(),
            held: part.held.to_wire(),
            parents: part.parents.iter().map(ToString::to_string).collect(),
            reading: part.reading.to_wire(),
        }
    }
}

fn part_from_wire(part: wire::PartView, pieces: u32) -> Result<PartView, Invalid> {
    let parents = part.parents.iter().take(MAX_PARENTS);
    Ok(PartView {
        role: part.role().try_into()?,
        host: part.host.parse()?,
        held: PieceSet::from_wire(&part.held, pieces)?,
        parents: parents.map(|id| id.parse()).collect::<Result<_, _>>()?,
        reading: PieceSet::from_wire(&part.reading, pieces)?,
    })
}

#[cfg(test)]
mod tests {
    use darner_proto::digest::Digest;

    use super::*;

    fn swarms() -> Swarms {
        let pieces = Geometry::of(5 << 20).pieces();
        let mut held = PieceSet::empty(pieces);
        held.insert(3);
        let part = PartView {
            host: "m-1".parse().unwrap(),
            role: Role::Mirror,
            held,
            parents: vec!["seed-1".parse().unwrap()],
            reading: PieceSet::empty(pieces),
        };
        Swarms {
            tasks: 9,
            views: vec![TaskView {
                task: Digest::sha256(b"x"),
                size: 5 << 20,
                repositories: Vec::new(),
                participants: 1,
                complete: 0,
                holders: 2,
                leases: 1,
                held_pieces: 1,
                parts: vec![part],
            }],
            links: vec![LinkView {
                parent: "seed-1".parse().unwrap(),
                child: "m-1".parse().unwrap(),
                tasks: 1,
            }],
        }
    }

    #[test]
    fn swarm_views_survive_the_wire() {
        let decoded = Swarms::try_from(wire::SwarmsReply::from(&swarms()));
        assert_eq!(decoded, Ok(swarms()));
    }

    #[test]
    fn pieces_past_the_end_are_refused() {
        let mut reply = wire::SwarmsReply::from(&swarms());
        reply.views[0].parts[0].held[0].first = 1000;
        assert!(Swarms::try_from(reply).is_err());
        let many = wire::SwarmsReply {
            links: vec![wire::SwarmsReply::from(&swarms()).links[0].clone(); 2 * MAX_LINKS],
            ..Default::default()
        };
        assert_eq!(Swarms::try_from(many).unwrap().links.len(), MAX_LINKS);
    }
}
