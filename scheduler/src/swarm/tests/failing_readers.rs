//! Seeds that cannot reach a registry.

use super::*;

/// The hosts that get a lease for a new content, of which only `able` can read.
fn readers(cluster: &mut Cluster, content: u8, able: &str) -> Vec<String> {
    let task = Digest::sha256(&[content]);
    cluster.join(
        "m",
        Join {
            task,
            ..join(1, &[])
        },
    );
    let mut readers = Vec::new();
    for _ in 0..50 {
        for (name, Lease { lease, .. }) in cluster.leases() {
            readers.push(name.clone());
            if name != able {
                let reason = ReturnReason::Unavailable;
                let returned = NodeMessage::LeaseReturn {
                    task,
                    lease,
                    reason,
                };
                cluster.send(&name, returned);
                continue;
            }
            let NodeMessage::Progress(progress) = gained(&[0..1]) else {
                unreachable!()
            };
            let nothing = join(1, &[]);
            cluster.join(&name, Join { task, ..nothing });
            cluster.send(&name, NodeMessage::Progress(Progress { task, ..progress }));
            return readers;
        }
        cluster.advance(100);
    }
    readers
}

#[test]
fn a_seed_that_fails_where_a_mirror_succeeds_is_skipped_for_a_minute() {
    let mut cluster = Cluster::of(&["s"], &["m"]);
    assert_eq!(readers(&mut cluster, 1, "m"), ["s", "m"]);
    assert_eq!(readers(&mut cluster, 2, "m"), ["s", "m"]);
    assert_eq!(readers(&mut cluster, 3, "m"), ["m"]);
    cluster.advance(60_000);
    assert_eq!(readers(&mut cluster, 4, "s"), ["s"]);
    assert_eq!(readers(&mut cluster, 5, "m"), ["s", "m"]);
    assert_eq!(readers(&mut cluster, 6, "s"), ["s"]);
}
