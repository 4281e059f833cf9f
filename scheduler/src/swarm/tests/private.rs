//! Private content: only nodes that have joined its task can read it, each with credentials of its
//! own.

use super::*;

fn private_task() -> TaskId {
    Digest::private_task(&[7; 32])
}

impl Cluster {
    fn join_private(&mut self, name: &str) {
        let join = Join {
            task: private_task(),
            repositories: Vec::new(),
            ..join(10, &[])
        };
        self.join(name, join);
    }

    /// Upstream refuses the only lease holder.
    fn refuse_private(&mut self) -> String {
        let mut leases = self.leases();
        assert_eq!(leases.len(), 1, "{leases:?}");
        let (reader, lease) = leases.remove(0);
        let returned = NodeMessage::LeaseReturn {
            task: private_task(),
            lease: lease.lease,
            reason: ReturnReason::Refused,
        };
        self.send(&reader, returned);
        reader
    }
}

#[test]
fn a_seed_that_has_not_joined_hears_nothing_of_a_private_task() {
    let names: Vec<_> = (0..130).map(|number| format!("m-{number}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let mut cluster = Cluster::of(&["s-1", "s-2"], &names);
    cluster.flush();
    for name in &names {
        cluster.join_private(name);
    }
    cluster.advance(1000);
    assert_eq!(cluster.received("s-1"), []);
    assert_eq!(cluster.received("s-2"), []);
    assert_eq!(cluster.refuse_private(), "m-0");
    let (task, outcome) = (private_task(), Outcome::Complete);
    cluster.send("m-1", NodeMessage::Leave { task, outcome });
    assert_eq!(cluster.received("s-1"), []);
    assert_eq!(cluster.received("s-2"), []);
}

#[test]
fn every_participant_tries_its_own_credentials() {
    let names = ["m-1", "m-2", "m-3", "m-4", "m-5", "m-6", "m-7"];
    let mut cluster = Cluster::of(&["s-1"], &names);
    for name in &names[..6] {
        cluster.join_private(name);
    }
    let readers: Vec<_> = (0..6).map(|_| cluster.refuse_private()).collect();
    assert_eq!(readers, names[..6]);
    let no_source = SchedulerMessage::NoSource {
        task: private_task(),
        reason: ReturnReason::Refused,
    };
    assert!(cluster.received("m-1").contains(&no_source));
    // The refusals are not held against a node that comes later.
    cluster.join_private("m-7");
    assert!(!cluster.received("m-7").contains(&no_source));
    assert_eq!(cluster.leases().len(), 1);
}

#[test]
fn a_node_without_room_finds_those_that_download() {
    let mut cluster = Cluster::of(&["s-1"], &["m-1", "m-2"]);
    cluster.join_private("m-1");
    let (request, key) = (3, private_task());
    cluster.send(
        "m-2",
        NodeMessage::Find {
            request,
            key,
            wanted: darner_proto::scheduler::WantedNodes::Holders,
        },
    );
    let holders = vec![host("m-1", Role::Mirror)];
    let found = SchedulerMessage::Found { request, holders };
    assert!(cluster.received("m-2").contains(&found));
}
