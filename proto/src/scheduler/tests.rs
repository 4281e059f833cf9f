use prost::Message as _;

use super::*;
use crate::geometry::MIN_PIECE_LENGTH;
use crate::id::Role;

fn host() -> Host {
    Host {
        id: "seed-1".parse().expect("valid"),
        address: "10.0.0.5:7421".to_owned(),
        role: Role::Seed,
        labels: [("zone".to_owned(), "a".to_owned())].into(),
        signing_key: Some(SigningKey([7; 32])),
        upload_slots: 8,
    }
}

fn node_messages() -> Vec<NodeMessage> {
    let task = Digest::sha256(b"content");
    let mut held = PieceSet::empty(5);
    held.insert_range(1..3);
    let repository = Repository {
        registry: "docker.io".parse().expect("valid"),
        name: "library/debian".parse().expect("valid"),
    };
    vec![
        NodeMessage::hello(host()),
        NodeMessage::Heartbeat,
        NodeMessage::PingMe { round: 0 },
        NodeMessage::Pinged {
            host: host().id,
            failure: Some(PingFailure::Silent),
        },
        NodeMessage::Inventory {
            keys: vec![task],
            listed: true,
        },
        NodeMessage::Withdraw(vec![task]),
        NodeMessage::Join(Join {
            task,
            size: 5 * MIN_PIECE_LENGTH,
            repositories: vec![repository],
            held,
            lease: Some(LeaseClaim {
                lease: 9,
                ranges: vec![0..5],
            }),
            window: None,
        }),
        NodeMessage::Progress(Progress {
            task,
            gained: vec![0..1, 4..5],
            upstream_bytes: 77,
            upstream_ranges: Some(true),
            queued: true,
            wait: None,
            is_complaint: false,
            window: None,
            stuck_at: None,
        }),
        NodeMessage::Leave {
            task,
            outcome: Outcome::Complete,
        },
        NodeMessage::ParentFailed {
            task,
            parent: "m-2".parse().expect("valid"),
            kind: FailureKind::WrongBytes,
        },
        NodeMessage::LeaseReturn {
            task,
            lease: 9,
            reason: ReturnReason::Unavailable,
        },
        NodeMessage::Find {
            request: 3,
            key: task,
            wanted: WantedNodes::KnownHolders,
        },
    ]
}

fn scheduler_messages() -> Vec<SchedulerMessage> {
    let task = Digest::sha256(b"content");
    vec![
        SchedulerMessage::welcome("s-1".parse().expect("valid")),
        SchedulerMessage::Members(vec![host()]),
        SchedulerMessage::Parents {
            task,
            parents: vec![Parent {
                host: host(),
                complete: true,
            }],
            signers: vec![(host().id, SigningKey([7; 32]))],
            mirrors_only: true,
        },
        SchedulerMessage::Lease(Lease {
            task,
            size: 4 * MIN_PIECE_LENGTH,
            lease: 2,
            ranges: vec![0..2, 3..4],
            expires_ms: 5000,
            trial_bytes: None,
            repositories: Vec::new(),
        }),
        SchedulerMessage::LeaseRevoked { task, lease: 2 },
        SchedulerMessage::Ask(task),
        SchedulerMessage::Ping(host()),
        SchedulerMessage::PingsOrdered {
            same_address: vec![host().id],
            interval: Duration::from_secs(10),
        },
        SchedulerMessage::Pinged {
            by: host().id,
            failure: None,
        },
        SchedulerMessage::Found {
            request: 3,
            holders: vec![host()],
        },
        SchedulerMessage::NoSource {
            task,
            reason: ReturnReason::Refused,
        },
    ]
}

#[test]
fn every_message_survives_the_wire() {
    for message in node_messages() {
        assert_eq!(
            NodeMessage::try_from(wire::NodeMessage::from(&message)),
            Ok(message)
        );
    }
    for message in scheduler_messages() {
        assert_eq!(
            SchedulerMessage::try_from(wire::SchedulerMessage::from(&message)),
            Ok(message)
        );
    }
}

/// A field that no version has yet: number 1000 with some bytes.
const LATER_FIELD: [u8; 6] = [0xc2, 0x3e, 0x03, b'n', b'e', b'w'];

#[test]
fn fields_of_a_later_version_are_ignored() {
    for message in node_messages() {
        let mut bytes = wire::NodeMessage::from(&message).encode_to_vec();
        bytes.extend(LATER_FIELD);
        let read = wire::NodeMessage::decode(bytes.as_slice()).expect("still a message");
        assert_eq!(NodeMessage::try_from(read), Ok(message));
    }
    let mut bytes = wire::Host::from(&host()).encode_to_vec();
    bytes.extend(LATER_FIELD);
    let read = wire::Host::decode(bytes.as_slice()).expect("still a host");
    assert_eq!(Host::try_from(read), Ok(host()));
    // A message type of a later version can be distinguished from damage, and ignored.
    let read = wire::SchedulerMessage::decode(LATER_FIELD.as_slice()).expect("still a message");
    let refusal = SchedulerMessage::try_from(read).expect_err("unknown");
    assert!(refusal.to_string().contains("does not know"), "{refusal}");
}

#[test]
fn another_protocol_is_refused_by_name() {
    let mut hello = wire::NodeMessage::from(&NodeMessage::hello(host()));
    if let Some(wire::node_message::Body::Hello(hello)) = &mut hello.body {
        hello.protocol = crate::PROTOCOL + 1;
    }
    let refusal = NodeMessage::try_from(hello)
        .expect_err("refused")
        .to_string();
    assert!(
        refusal.contains("version 3") && refusal.contains("version 2"),
        "{refusal}"
    );
}

#[test]
fn a_join_with_impossible_pieces_is_refused() {
    let join = wire::Join {
        task: Digest::sha256(b"content").to_wire().into(),
        size: MIN_PIECE_LENGTH,
        held: vec![wire::PieceRange { first: 0, count: 2 }],
        ..wire::Join::default()
    };
    assert!(Join::try_from(join).is_err());
}

#[test]
fn earlier_versions_see_no_mirror_as_an_owner_beside_seeds() {
    let members = [Role::Seed, Role::Mirror].map(|role| Host { role, ..host() });
    let message = SchedulerMessage::Members(members.to_vec());
    let sent = crate::wire::SchedulerMessage::from(&message);
    let Some(crate::wire::scheduler_message::Body::Members(sent)) = sent.body else {
        panic!("no members");
    };
    assert_eq!(
        [sent.owners, sent.mirrors],
        members.map(|host| vec![crate::wire::Host::from(&host)])
    );
}
