//! Reads that begin while there is no scheduler.

use super::*;
use darner_proto::scheduler::LeaseClaim;

fn alone() -> DownloadEvent {
    DownloadEvent::Scheduler(TaskEvent::NoScheduler {
        owners: Vec::new(),
        expected: false,
    })
}

#[test]
fn the_next_scheduler_adopts_a_read_or_ends_it() {
    let revoked = DownloadEvent::Scheduler(TaskEvent::LeaseRevoked(LeaseClaim::UNGRANTED));
    for (answer, is_cancelled) in [(lease(7, vec![0..4]), false), (revoked, true)] {
        let mut download = download(4);
        let claim = SessionInput::Claim(Digest::sha256(b"content"), vec![0..4]);
        assert!(
            download
                .apply(at(0), alone())
                .contains(&DownloadAction::Report(claim))
        );
        download.apply(at(1), DownloadEvent::Scheduler(TaskEvent::Registered));
        let actions = download.apply(at(2), answer);
        assert_eq!(
            actions.contains(&DownloadAction::CancelRead(1)),
            is_cancelled
        );
    }
}

#[test]
fn a_mirror_waits_for_those_before_it_in_the_order() {
    let rank = |name: &str| {
        darner_proto::rendezvous::rank(&Digest::sha256(b"content"), &name.parse().expect("valid"))
    };
    let names = (0..).map(|number| format!("m-{number}"));
    for (is_earlier, expected) in [(false, 3000), (true, 4400)] {
        let other = names
            .clone()
            .find(|name| (rank(name) > rank("me")) == is_earlier)
            .expect("endless");
        let mut download = download(4);
        download.apply(at(0), parents(&[(&other, Role::Mirror)]));
        download.apply(at(0), reader_waits(&other, None));
        download.apply(at(0), alone());
        let mut ticks = (100..9000).step_by(100);
        let first =
            ticks.find(|ms| !reads(&download.apply(at(*ms), DownloadEvent::Tick)).is_empty());
        assert_eq!(first, Some(expected));
    }
}
