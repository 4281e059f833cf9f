//! Identities and packets for the SWIM library `foca`, and their encoding on the wire.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use darner_proto::digest::Digest;
use darner_proto::gossip::Member;
use darner_proto::id::HostId;
use darner_proto::invalid::Invalid;
use darner_proto::{rendezvous, wire};
use foca::{Header, Message, State};
use prost::Message as _;

/// A member since its last start (its *generation*). Clones share its details.
#[derive(Clone)]
pub(super) struct GossipNode {
    /// Its place in the rendezvous order that decides on the keepers. It identifies the member to
    /// `foca`.
    pub(super) rank: u64,
    pub(super) member: Arc<Member>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct PacketCodec {
    /// The number of live members, which every packet states.
    pub(super) live: Arc<AtomicU32>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum WireError {
    #[error("the packet is full")]
    Full(#[from] prost::EncodeError),
    #[error("the packet cannot be decoded")]
    Decode(#[from] prost::DecodeError),
    #[error("the packet is not valid")]
    Invalid(#[from] Invalid),
}

impl GossipNode {
    pub(super) fn new(member: Member) -> Self {
        Self::of(Arc::new(member))
    }

    pub(super) fn of(member: Arc<Member>) -> Self {
        Self {
            rank: rank(&member.id),
            member,
        }
    }

    /// The same member with another generation.
    pub(super) fn with_generation(&self, generation: u64) -> Self {
        Self::new(Member {
            generation,
            ..self.member.as_ref().clone()
        })
    }

    /// Readdresses a gossip packet to this member; `None` for a packet of another kind.
    pub(super) fn redirected(&self, packet: &[u8]) -> Option<Bytes> {
        let mut rest = packet;
        let mut head = wire::GossipHead::decode_length_delimited(&mut rest).ok()?;
        if head.kind() != wire::GossipKind::Gossip {
            return None;
        }
        head.to = Some(self.name());
        let mut redirected = BytesMut::with_capacity(packet.len());
        head.encode_length_delimited(&mut redirected).ok()?;
        redirected.extend_from_slice(rest);
        Some(redirected.freeze())
    }

    fn name(&self) -> wire::GossipMember {
        wire::GossipMember {
            id: self.member.id.to_string(),
            generation: self.member.generation,
            ..wire::GossipMember::default()
        }
    }
}

/// The rank of a member in rendezvous order. The members with the highest ranks are the keepers.
pub fn rank(id: &HostId) -> u64 {
    // Any fixed key will do; no content has this digest.
    rendezvous::rank(&Digest::Sha256([0; 32]), id)
}

impl PartialEq for GossipNode {
    fn eq(&self, other: &Self) -> bool {
        self.rank == other.rank && self.member.generation == other.member.generation
    }
}

impl Eq for GossipNode {}

impl fmt::Debug for GossipNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.member.id, self.member.generation)
    }
}

impl foca::Identity for GossipNode {
    type Addr = u64;

    fn renew(&self) -> Option<Self> {
        Some(self.with_generation(self.member.generation.saturating_add(1)))
    }

    fn addr(&self) -> u64 {
        self.rank
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.member.generation > adversary.member.generation
    }
}

impl foca::Codec<GossipNode> for PacketCodec {
    type Error = WireError;

    fn encode_header(
        &mut self,
        header: &Header<GossipNode>,
        mut buf: impl BufMut,
    ) -> Result<(), WireError> {
        let (kind, probe, about) = of_message(&header.message);
        let head = wire::GossipHead {
            from: Some(header.src.member.as_ref().into()),
            incarnation: header.src_incarnation.into(),
            to: Some(header.dst.name()),
            kind: kind.into(),
            probe,
            about,
            live: self.live.load(Ordering::Relaxed),
        };
        Ok(head.encode_length_delimited(&mut buf)?)
    }

    fn decode_header(&mut self, buf: impl Buf) -> Result<Header<GossipNode>, WireError> {
        Ok(head(buf)?.0)
    }

    fn encode_member(
        &mut self,
        member: &foca::Member<GossipNode>,
        mut buf: impl BufMut,
    ) -> Result<(), WireError> {
        let update = wire::GossipUpdate {
            // A member that does not know this one need not learn its address when it may be down.
            member: Some(match member.state() {
                State::Down | State::Suspect => member.id().name(),
                State::Alive => member.id().member.as_ref().into(),
            }),
            incarnation: member.incarnation().into(),
            state: match member.state() {
                State::Alive => wire::GossipState::Alive,
                State::Suspect => wire::GossipState::Suspect,
                State::Down => wire::GossipState::Down,
            }
            .into(),
        };
        Ok(update.encode_length_delimited(&mut buf)?)
    }

    fn decode_member(&mut self, buf: impl Buf) -> Result<foca::Member<GossipNode>, WireError> {
        let update = wire::GossipUpdate::decode_length_delimited(buf)?;
        let state = match update.state() {
            wire::GossipState::Alive => State::Alive,
            wire::GossipState::Suspect => State::Suspect,
            wire::GossipState::Down => State::Down,
            wire::GossipState::Unspecified => {
                return Err(Invalid::new("state of a member", "is unknown").into());
            }
        };
        let node = node(update.member)?;
        Ok(foca::Member::new(
            node,
            incarnation(update.incarnation)?,
            state,
        ))
    }
}

/// Decodes the header of a packet, and the number of members that its sender considers alive.
pub(super) fn head(buf: impl Buf) -> Result<(Header<GossipNode>, u32), WireError> {
    let head = wire::GossipHead::decode_length_delimited(buf)?;
    let message = message(&head)?;
    let src = node(head.from)?;
    if src.member.details.is_none() {
        return Err(Invalid::new("sender", "has no address").into());
    }
    let header = Header {
        src,
        src_incarnation: incarnation(head.incarnation)?,
        dst: node(head.to)?,
        message,
    };
    Ok((header, head.live))
}

fn node(member: Option<wire::GossipMember>) -> Result<GossipNode, Invalid> {
    let member = member.ok_or_else(|| Invalid::new("member", "is missing"))?;
    Ok(GossipNode::new(member.try_into()?))
}

fn incarnation(number: u32) -> Result<u16, Invalid> {
    u16::try_from(number).map_err(|_| Invalid::new("incarnation", "is above 65535"))
}

/// Kind, probe and third party of a message.
fn of_message(
    message: &Message<GossipNode>,
) -> (wire::GossipKind, u32, Option<wire::GossipMember>) {
    use wire::GossipKind as Kind;
    let (kind, probe, about) = match message {
        Message::Ping(probe) => (Kind::Ping, *probe, None),
        Message::Ack(probe) => (Kind::Ack, *probe, None),
        Message::PingReq {
            target,
            probe_number,
        } => (Kind::PingRequest, *probe_number, Some(target)),
        Message::IndirectPing {
            origin,
            probe_number,
        } => (Kind::IndirectPing, *probe_number, Some(origin)),
        Message::IndirectAck {
            target,
            probe_number,
        } => (Kind::IndirectAck, *probe_number, Some(target)),
        Message::ForwardedAck {
            origin,
            probe_number,
        } => (Kind::ForwardedAck, *probe_number, Some(origin)),
        Message::Announce => (Kind::Announce, 0, None),
        Message::Feed => (Kind::Feed, 0, None),
        // We have no broadcasts of our own.
        Message::Gossip | Message::Broadcast => (Kind::Gossip, 0, None),
        Message::TurnUndead => (Kind::TurnUndead, 0, None),
    };
    (kind, probe.into(), about.map(GossipNode::name))
}

fn message(head: &wire::GossipHead) -> Result<Message<GossipNode>, Invalid> {
    use wire::GossipKind as Kind;
    let probe_number =
        u8::try_from(head.probe).map_err(|_| Invalid::new("probe", "is above 255"))?;
    let about = || node(head.about.clone());
    Ok(match head.kind() {
        Kind::Ping => Message::Ping(probe_number),
        Kind::Ack => Message::Ack(probe_number),
        Kind::PingRequest => Message::PingReq {
            target: about()?,
            probe_number,
        },
        Kind::IndirectPing => Message::IndirectPing {
            origin: about()?,
            probe_number,
        },
        Kind::IndirectAck => Message::IndirectAck {
            target: about()?,
            probe_number,
        },
        Kind::ForwardedAck => Message::ForwardedAck {
            origin: about()?,
            probe_number,
        },
        Kind::Announce => Message::Announce,
        Kind::Feed => Message::Feed,
        Kind::Gossip => Message::Gossip,
        Kind::TurnUndead => Message::TurnUndead,
        Kind::Unspecified => return Err(Invalid::new("kind of a packet", "is unknown")),
    })
}
