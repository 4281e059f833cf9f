use super::*;
use crate::database::testing::TestDatabase;
use crate::membership::{MembershipSnapshot, Timing};
use crate::metrics::ManagerMetrics;
use darner_proto::id::Host;

fn members(ids: &[&str]) -> Members {
    let members = Members::new(
        MembershipSnapshot::default(),
        false,
        Timing::default(),
        ManagerMetrics::default(),
    );
    for id in ids {
        let host = Host {
            id: id.parse().unwrap(),
            address: "10.0.0.1:7421".into(),
            role: Role::Mirror,
            labels: Default::default(),
            signing_key: None,
            upload_slots: 1,
        };
        members.register(host).unwrap();
    }
    members
}

fn node(id: &str) -> MemberKey {
    MemberKey {
        role: Role::Mirror,
        id: id.parse().unwrap(),
    }
}

fn request(name: &str) -> RemovalRequest {
    RemovalRequest {
        key: Digest::sha256(name.as_bytes()),
        name: name.to_owned(),
    }
}

#[tokio::test]
async fn a_removal_is_repeated_until_each_node_has_carried_it_out() {
    for test_db in TestDatabase::each() {
        let removals = Removals::new(test_db.open().await, members(&["a", "b"]));
        let first = removals.create(&request("x"), "ann").await.unwrap();
        let second = removals.create(&request("y"), "ann").await.unwrap();
        assert_eq!(second.number, first.number + 1);
        let pending: Vec<_> = removals
            .keep_alive(&node("a"), 0)
            .iter()
            .map(|one| one.number)
            .collect();
        assert_eq!(pending, [first.number, second.number]);
        assert_eq!(
            removals.newly_removed(&node("a"), first.number),
            [first.key]
        );
        let pending = removals.keep_alive(&node("a"), first.number);
        assert_eq!(removals.newly_removed(&node("a"), first.number), []);

        assert_eq!(pending[0].key, request("y").key);
        assert!(removals.keep_alive(&node("a"), second.number).is_empty());

        let (_, progress) = removals.get(first.number).unwrap();
        assert_eq!((progress.cluster_nodes, progress.done), (2, 1));
        assert_eq!(progress.waiting, ["b"]);
        // The node was away or has restarted.
        assert_eq!(removals.keep_alive(&node("b"), 0).len(), 2);
        removals.keep_alive(&node("b"), second.number);
        let active = removals.active();
        assert_eq!(active[0].0, second, "the latest first");
        assert!(active.iter().all(|(_, progress)| progress.done == 2));
        assert!(removals.get(second.number + 1).is_none());

        removals.shared.members.deregister(node("b"));
        removals.create(&request("z"), "ann").await.unwrap();
        let active = removals.active();
        assert_eq!(active[0].1.unconfirmed.as_deref(), Some("1 away (b)"));
        assert_eq!(active[1].1.done, 2, "b did this one before it went");
    }
}

#[tokio::test]
async fn removals_are_shared_between_managers_and_numbers_are_unique() {
    let test_db = TestDatabase::file();
    let database = test_db.open().await;
    let one = Removals::new(database.clone(), members(&["a"]));
    let other = Removals::new(database, members(&["a"]));
    let first = one.create(&request("x"), "ann").await.unwrap();
    assert!(
        other.keep_alive(&node("a"), 0).is_empty(),
        "it has not looked"
    );
    other.reload().await.unwrap();
    assert_eq!(other.keep_alive(&node("a"), 0).len(), 1);
    let second = other.create(&request("y"), "bob").await.unwrap();
    assert!(second.number > first.number);
    // As after restoring an older database.
    other.keep_alive(&node("a"), 70);
    other.keep_alive(&node("liar"), u64::MAX);
    let third = other.create(&request("z"), "bob").await.unwrap();
    assert_eq!(third.number, 71);
}

#[test]
fn removals_are_sent_in_batches_with_their_age() {
    let removal = |number| RequestedRemoval {
        number,
        key: Digest::sha256(b"x"),
        name: String::new(),
        actor: String::new(),
        asked_ms: 1000,
    };
    let mut board = RemovalBoard {
        active: (1..100).map(removal).collect(),
        done: HashMap::new(),
    };
    let pending = board.keep_alive(&node("a"), 0, 1500);
    assert_eq!(pending.len(), MAX_REMOVALS);
    assert_eq!(pending[0].age, Duration::from_millis(500));
    assert_eq!(board.keep_alive(&node("a"), 90, 0)[0].age, Duration::ZERO);
}
