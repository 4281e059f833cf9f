use darner_proto::oci::ImageName;
use darner_proto_reports::imports::holders::HolderStanding::{
    Cordoned, ShortOfDisk, Staying, Stopping,
};
use proptest::prelude::*;

use super::HolderKind::{EphemeralSeed, LastingSeed, Mirror};
use super::*;

const SIZE: u64 = 4096;

fn digest(blob: u8) -> Digest {
    Digest::sha256(&[blob])
}

/// Nodes with images of one blob each.
struct ModelCluster {
    nodes: Vec<SurveyedNode>,
    lists: ImportLists,
}

impl ModelCluster {
    /// Each node is its kind, its zone, and whether it keeps the blobs.
    fn new(blobs: u8, nodes: &[(HolderKind, u8, bool)]) -> Self {
        let image = |blob| ImportedImage {
            repository: "r.example/app".parse::<ImageName>().unwrap().repository,
            tag: None,
            digest: digest(blob),
            changed_ms: 1,
            removed_ms: None,
            contents: vec![ImportedContent {
                digest: digest(blob),
                size: SIZE,
                media_type: Some("a/b".to_owned()),
                subject: None,
                platform: None,
            }],
        };
        let mut lists = ImportLists::default();
        lists.confirm((0..blobs).map(image).collect()).unwrap();
        let nodes = (0_u64..)
            .zip(nodes)
            .map(|(position, &(kind, zone, keeps))| SurveyedNode {
                host: Arc::new(Host {
                    id: format!("node-{position}").parse().unwrap(),
                    address: String::new(),
                    role: Role::Mirror,
                    labels: [("zone".to_owned(), zone.to_string())].into(),
                    signing_key: None,
                    upload_slots: 0,
                }),
                position,
                kind,
                standing: Staying,
                room: 1000 * SIZE,
                kept_bytes: 0,
                keys: Arc::new(
                    (0..blobs)
                        .filter(|_| keeps)
                        .map(|it| BlobKey::of(&digest(it)))
                        .collect(),
                ),
            });
        Self {
            nodes: nodes.collect(),
            lists,
        }
    }

    fn of_mirrors(blobs: u8, holders: usize, all: usize) -> Self {
        Self::new(
            blobs,
            &Vec::from_iter((0..all).map(|at| (Mirror, 0, at < holders))),
        )
    }

    /// `seen` has a bit for each member that the node sees.
    fn view(&self, at: usize, seen: u8) -> ClusterSurvey {
        let others = (0..self.nodes.len()).filter(|it| *it != at && (seen >> it) & 1 == 1);
        ClusterSurvey {
            nodes: [at]
                .into_iter()
                .chain(others)
                .map(|it| self.nodes[it].clone())
                .collect(),
            ..ClusterSurvey::default()
        }
    }

    /// All nodes plan at the same moment, and then act. Returns whether any did something.
    fn round(&mut self, seen: [u8; 8], demand: u64) -> bool {
        let present = (0..self.nodes.len()).filter(|at| self.nodes[*at].is_present());
        let demand = |at: usize| {
            if self.nodes[at].standing == ShortOfDisk {
                demand
            } else {
                0
            }
        };
        let plans = Vec::from_iter(
            present.map(|at| (at, self.view(at, seen[at]).plan(&self.lists, demand(at)))),
        );
        let mut has_acted = false;
        for (at, plan) in plans {
            for (digest, host) in plan
                .tasks
                .into_iter()
                .filter_map(|it| Some((it.digest, it.to?)))
            {
                let target = self
                    .nodes
                    .iter_mut()
                    .find(|it| it.host.id == host.id)
                    .unwrap();
                target.take_room(SIZE);
                has_acted |= Arc::make_mut(&mut target.keys).insert(BlobKey::of(&digest));
            }
            for digest in plan.releases {
                has_acted |= Arc::make_mut(&mut self.nodes[at].keys).remove(&BlobKey::of(&digest));
            }
        }
        has_acted
    }

    fn settle(&mut self) -> Vec<usize> {
        assert!(
            (0..6).any(|_| !self.round([u8::MAX; 8], 0)),
            "copies move for ever"
        );
        self.holders(0)
    }

    fn holders(&self, blob: u8) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|at| self.nodes[*at].keys.contains(&BlobKey::of(&digest(blob))))
            .collect()
    }
}

#[test]
fn copies_prefer_lasting_seeds_and_different_zones() {
    let seed = (LastingSeed, 0, false);
    let first = (Mirror, 0, true);
    for (nodes, expected) in [
        (
            [first, (EphemeralSeed, 0, false), seed, seed, seed],
            [2, 3, 4],
        ),
        (
            [
                first,
                (EphemeralSeed, 1, true),
                first,
                first,
                (EphemeralSeed, 2, false),
            ],
            [0, 2, 3],
        ),
        ([first, (Mirror, 1, false), seed, seed, seed], [1, 2, 3]),
        (
            [first, first, first, (Mirror, 1, false), (Mirror, 2, false)],
            [0, 3, 4],
        ),
    ] {
        assert_eq!(ModelCluster::new(1, &nodes).settle(), expected);
    }
}

#[test]
fn a_restart_moves_nothing_and_a_cordon_moves_all() {
    let mut cluster = ModelCluster::of_mirrors(1, 3, 5);
    cluster.nodes[0].standing = Stopping;
    assert_eq!(cluster.settle(), [0, 1, 2]);
    cluster.nodes[0].standing = Cordoned;
    assert_eq!(cluster.settle(), [1, 2, 3]);
}

#[test]
fn a_stopping_node_hands_over_only_what_no_staying_node_keeps() {
    for (other_holder, newcomer, expected) in [
        (Staying, Staying, (0, 0)),
        (Stopping, Staying, (1, 0)),
        (Cordoned, Staying, (1, 0)),
        (Cordoned, Cordoned, (0, 0)),
        (Stopping, Stopping, (0, 1)),
    ] {
        let mut cluster = ModelCluster::of_mirrors(1, 2, 3);
        for (node, standing) in cluster
            .nodes
            .iter_mut()
            .zip([Stopping, other_holder, newcomer])
        {
            node.standing = standing;
        }
        let plan = cluster
            .view(0, u8::MAX)
            .plan_hand_over(&cluster.lists, |_| true);
        assert_eq!(
            (plan.tasks.len(), plan.stranded.len()),
            expected,
            "{other_holder:?}, {newcomer:?}"
        );
    }
}

#[test]
fn nodes_that_are_all_short_of_disk_yield_different_blobs() {
    let mut cluster = ModelCluster::of_mirrors(60, 3, 3);
    cluster
        .nodes
        .iter_mut()
        .for_each(|it| it.standing = ShortOfDisk);
    cluster.round([u8::MAX; 8], 30 * SIZE);
    assert!(cluster.nodes.iter().all(|it| it.keys.len() == 30));
    assert!((0..60).all(|blob| !cluster.holders(blob).is_empty()));
}

#[test]
fn a_last_copy_yields_only_if_no_node_has_room() {
    for (room, first, second) in [(SIZE, vec![0, 1], vec![1]), (0, vec![], vec![])] {
        let mut cluster = ModelCluster::of_mirrors(1, 1, 2);
        cluster.nodes[0].standing = ShortOfDisk;
        cluster.nodes[1].room = room;
        for expected in [first, second] {
            cluster.round([u8::MAX; 8], SIZE);
            assert_eq!(cluster.holders(0), expected);
        }
    }
}

#[test]
fn a_last_copy_waits_for_a_node_that_restarts() {
    let mut cluster = ModelCluster::of_mirrors(1, 1, 2);
    cluster.nodes[0].standing = ShortOfDisk;
    cluster.nodes[1].standing = Stopping;
    assert!(!cluster.round([u8::MAX; 8], SIZE));
}

proptest! {
    #[test]
    fn no_views_lose_a_blob_and_a_full_view_ends_with_three_copies(
        nodes in prop::collection::vec((prop::sample::select(vec![LastingSeed, EphemeralSeed, Mirror]), 0..3_u8, any::<bool>()), 3..=8),
        rounds in prop::collection::vec((any::<[u8; 8]>(), 0..8_usize, prop::sample::select(vec![Staying, Cordoned, ShortOfDisk])), 0..12),
    ) {
        prop_assume!(nodes.iter().any(|it| it.2));
        let mut cluster = ModelCluster::new(1, &nodes);
        for (seen, at, standing) in rounds {
            let before = cluster.holders(0).len();
            cluster.nodes[at % nodes.len()].standing = standing;
            cluster.round(seen, 0);
            prop_assert!(cluster.holders(0).len() >= before.min(NEEDED_COPIES));
        }
        cluster.nodes.iter_mut().for_each(|it| it.standing = Staying);
        prop_assert_eq!(cluster.settle().len(), WANTED_COPIES);
    }
}
