//! Trials: when a slow reader is challenged, and which node keeps the lease.

use darner_proto::amounts::WaitCause;

use super::*;

const PIECES: u32 = 24;
/// Bytes in half a second, at 100 KB/s.
const SLOW: u64 = 50_000;

fn report(bytes: u64, wait: Option<WaitCause>, is_complaint: bool) -> Progress {
    Progress {
        task: task(),
        gained: Vec::new(),
        upstream_bytes: bytes,
        upstream_ranges: None,
        queued: wait.is_some(),
        wait,
        is_complaint,
        window: None,
        stuck_at: None,
    }
}

impl Cluster {
    /// The seed reads for two mirrors.
    fn reading(ranged: bool) -> Self {
        let mut cluster = Self::of(&["s-1"], &["m-1", "m-2"]);
        cluster.join("m-1", join(PIECES, &[]));
        cluster.join("m-2", join(PIECES, &[]));
        let lease = cluster.lease("s-1").expect("leased");
        cluster.join("s-1", claim(PIECES, &[], lease.lease, 0..PIECES));
        cluster.send("s-1", read(1, Some(ranged)));
        cluster
    }

    /// For `ms` the seed reports `bytes` twice a second, and both mirrors complain.
    fn complain(&mut self, ms: u64, bytes: u64, wait: Option<WaitCause>) {
        for _ in 0..ms / 500 {
            self.advance(500);
            let queued = true;
            self.send(
                "s-1",
                NodeMessage::Progress(Progress {
                    queued,
                    ..report(bytes, wait, false)
                }),
            );
            for mirror in ["m-1", "m-2"] {
                self.send(mirror, NodeMessage::Progress(report(0, None, true)));
            }
        }
    }

    fn challenger_reads(&mut self, bytes: u64, gained: &[Range<u32>]) {
        let gained = gained.to_vec();
        let progress = Progress {
            gained,
            ..report(bytes, Some(WaitCause::Registry), false)
        };
        self.send("m-1", NodeMessage::Progress(progress));
    }

    /// The missing pieces of each lease.
    fn readers(&self) -> Vec<(&str, Vec<Range<u32>>)> {
        let name = |session| self.nodes.iter().find(|(_, one)| **one == session);
        let leases = self.swarm.leased(&task()).into_iter();
        leases
            .map(|(holder, missing)| (name(holder).expect("connected").0.as_str(), missing.runs()))
            .collect()
    }
}

#[test]
fn a_faster_challenger_reads_other_pieces_and_then_takes_over() {
    let mut cluster = Cluster::reading(true);
    cluster.complain(1500, SLOW, Some(WaitCause::Registry));
    assert_eq!(
        cluster.readers(),
        [("s-1", vec![0..20]), ("m-1", vec![20..24])]
    );
    assert_eq!(
        cluster.lease("m-1").expect("leased").trial_bytes,
        Some(4 * PIECE)
    );
    cluster.challenger_reads(4 * PIECE, &[20..24]);
    cluster.complain(1000, SLOW, Some(WaitCause::Registry));
    assert_eq!(cluster.readers(), [("m-1", vec![0..20])]);
    // The next layer does not wait for another trial.
    let task = Digest::sha256(b"next layer");
    cluster.received.clear();
    cluster.join(
        "m-2",
        Join {
            task,
            ..join(PIECES, &[])
        },
    );
    assert_eq!(cluster.lease("m-2").map(|lease| lease.task), Some(task));
}

#[test]
fn a_winner_that_is_as_slow_with_the_first_piece_keeps_the_lease() {
    let mut cluster = Cluster::reading(true);
    cluster.complain(1500, SLOW, Some(WaitCause::Registry));
    cluster.challenger_reads(4 * PIECE, &[20..24]);
    for _ in 0..20 {
        cluster.complain(500, SLOW, Some(WaitCause::Registry));
        cluster.challenger_reads(SLOW / 5, &[]);
    }
    assert_eq!(cluster.readers(), [("m-1", vec![0..20])]);
}

#[test]
fn on_a_shared_link_the_reader_stays_and_is_left_alone() {
    let mut cluster = Cluster::reading(true);
    cluster.complain(1500, SLOW, Some(WaitCause::Registry));
    for _ in 0..20 {
        cluster.challenger_reads(SLOW / 2, &[]);
        cluster.complain(500, SLOW / 2, Some(WaitCause::Registry));
    }
    cluster.challenger_reads(SLOW, &[20..24]);
    cluster.complain(20_000, SLOW, Some(WaitCause::Registry));
    assert_eq!(cluster.readers(), [("s-1", vec![0..20])]);
}

#[test]
fn a_challenger_that_cannot_read_gives_its_pieces_back() {
    let mut cluster = Cluster::reading(true);
    cluster.complain(1500, SLOW, Some(WaitCause::Registry));
    let lease = cluster.lease("m-1").expect("leased").lease;
    cluster.return_lease("m-1", lease, ReturnReason::Unavailable);
    assert_eq!(cluster.readers(), [("s-1", vec![0..24])]);
}

#[test]
fn in_an_outage_the_mirrors_challenge_one_at_a_time() {
    let (mut cluster, mut challengers) = (Cluster::reading(true), Vec::new());
    for _ in 0..40 {
        cluster.complain(500, 0, Some(WaitCause::Registry));
        for mirror in ["m-1", "m-2"] {
            let waiting = report(0, Some(WaitCause::Registry), false);
            cluster.send(mirror, NodeMessage::Progress(waiting));
        }
        let readers = cluster.readers();
        assert!(readers.len() <= 2 && readers[0].0 == "s-1", "{readers:?}");
        challengers.extend(readers.get(1).map(|(name, _)| name.to_string()));
    }
    challengers.dedup();
    assert_eq!(challengers[..3], ["m-1", "m-2", "m-1"]);
}

#[test]
fn a_reader_that_resumes_with_its_challenger_stays() {
    let mut cluster = Cluster::reading(true);
    cluster.complain(1500, 0, Some(WaitCause::Registry));
    cluster.challenger_reads(PIECE, &[23..24]);
    cluster.complain(1000, 10 * SLOW, Some(WaitCause::Registry));
    assert_eq!(cluster.readers(), [("s-1", vec![0..23])]);
}

#[test]
fn without_ranges_the_reader_keeps_all_pieces_until_the_verdict() {
    let mut cluster = Cluster::reading(false);
    cluster.complain(1500, SLOW, Some(WaitCause::Registry));
    assert_eq!(cluster.readers()[0], ("s-1", vec![0..24]));
    cluster.challenger_reads(3 * PIECE, &[0..3]);
    cluster.complain(1000, SLOW, Some(WaitCause::Registry));
    assert_eq!(cluster.readers(), [("m-1", vec![3..24])]);
}

#[test]
fn the_reader_gets_its_pieces_back_if_the_challenger_finds_that_upstream_ignores_ranges() {
    let mut cluster = Cluster::reading(true);
    cluster.complain(1500, SLOW, Some(WaitCause::Registry));
    cluster.send("m-1", read(1, Some(false)));
    cluster.complain(3500, 4 * SLOW, Some(WaitCause::Registry));
    assert_eq!(cluster.readers(), [("s-1", vec![0..24])]);
}

#[test]
fn without_ranges_a_reader_that_is_far_gets_time_to_recover() {
    for (bytes, reader) in [(30 * SLOW, "s-1"), (0, "m-1")] {
        let mut cluster = Cluster::reading(false);
        let progress = Progress {
            gained: vec![0..8],
            ..report(1, Some(WaitCause::Registry), false)
        };
        cluster.send("s-1", NodeMessage::Progress(progress));
        cluster.complain(1500, SLOW, Some(WaitCause::Registry));
        cluster.challenger_reads(3 * PIECE, &[]);
        cluster.complain(4500, 0, Some(WaitCause::Registry));
        assert_eq!(cluster.readers(), [("s-1", vec![8..24])]);
        cluster.complain(2000, bytes, Some(WaitCause::Registry));
        assert_eq!(cluster.readers(), [(reader, vec![8..24])]);
    }
}

#[test]
fn a_challenger_without_a_byte_keeps_no_pieces() {
    let mut cluster = Cluster::reading(true);
    cluster.complain(1500, SLOW, Some(WaitCause::Registry));
    cluster.complain(1000, 0, Some(WaitCause::Disk));
    assert_eq!(cluster.readers(), [("s-1", vec![0..24])]);
}

#[test]
fn a_slow_challenger_is_judged_after_half_a_minute() {
    let mut cluster = Cluster::reading(true);
    cluster.complain(1500, SLOW, Some(WaitCause::Registry));
    for _ in 0..63 {
        cluster.complain(500, 0, Some(WaitCause::Registry));
        cluster.challenger_reads(100, &[]);
    }
    assert_eq!(cluster.readers(), [("m-1", vec![0..24])]);
}

#[test]
fn a_reader_whose_disk_stalls_during_a_trial_stays() {
    let mut cluster = Cluster::reading(true);
    cluster.complain(1500, SLOW, Some(WaitCause::Registry));
    cluster.challenger_reads(4 * PIECE, &[20..24]);
    cluster.complain(3000, 0, Some(WaitCause::Disk));
    assert_eq!(cluster.readers(), [("s-1", vec![0..20])]);
}

#[test]
fn a_reader_is_not_challenged_if_it_is_quick_limited_of_an_earlier_version_or_waits_for_its_disk() {
    for (bytes, wait) in [
        (10 * SLOW, Some(WaitCause::Registry)),
        (SLOW, Some(WaitCause::Limit)),
        (SLOW, None),
        (0, Some(WaitCause::Peer)),
    ] {
        let mut cluster = Cluster::reading(true);
        cluster.complain(11_000, bytes, wait);
        assert!(cluster.lease("m-1").is_none(), "{wait:?}");
    }
}

#[test]
fn a_limited_reader_is_not_replaced_in_an_outage() {
    let mut cluster = Cluster::reading(true);
    cluster.complain(3000, SLOW, Some(WaitCause::Limit));
    cluster.complain(60_000, 0, Some(WaitCause::Registry));
    assert!(cluster.lease("m-1").is_none());
}

#[test]
fn the_reader_gets_back_no_piece_that_the_challenger_has_yet_to_report() {
    let mut cluster = Cluster::reading(true);
    cluster.complain(1500, SLOW, Some(WaitCause::Registry));
    let burst = report(10 * PIECE, Some(WaitCause::Registry), false);
    cluster.send("s-1", NodeMessage::Progress(burst));
    cluster.advance(400);
    cluster.challenger_reads(2 * PIECE, &[20..22]);
    assert_eq!(cluster.readers(), [("s-1", vec![0..20, 22..24])]);
}
