//! Late requests in a cluster with zones.

use super::*;

fn host_in(zone: &str, name: &str) -> Host {
    Host {
        labels: [("zone".to_owned(), zone.to_owned())].into(),
        ..host(name, Role::Mirror)
    }
}

/// A near holder sends one piece and stalls. Returns the milliseconds until a holder in `zone` is
/// asked for the last piece.
fn wait_before_asking(zone: &str, has_answered: bool) -> u64 {
    let mut download = download(2);
    download.set_location(&host_in("a", "me"));
    let holders = [host_in("a", "stalled"), host_in(zone, "idle")];
    let parents = TaskEvent::Parents {
        parents: holders
            .map(|host| Parent {
                host,
                complete: true,
            })
            .into(),
        signers: Vec::new(),
        mirrors_only: false,
    };
    download.apply(at(0), DownloadEvent::Scheduler(parents));
    let requests = fetches(&download.apply(at(0), offer("stalled", 0..2, true)));
    download.apply(at(0), offer("idle", 0..2, true));
    for (request, _, wanted) in requests {
        let pieces = wanted[0]..wanted[0] + 1;
        if has_answered || pieces.start == 0 {
            download.apply(at(0), DownloadEvent::Chosen { request, pieces });
        }
    }
    download.apply(at(10), DownloadEvent::Arrived { index: 0 });
    let asks = |ms: &u64| {
        let requests = fetches(&download.apply(at(*ms), DownloadEvent::Tick));
        requests.iter().any(|(_, parent, _)| parent == "idle")
    };
    (100..10_000).step_by(100).find(asks).unwrap()
}

#[test]
fn a_late_piece_crosses_zones_only_after_the_zone_has_proved_slow() {
    for has_answered in [false, true] {
        assert_eq!(wait_before_asking("a", has_answered), 300);
        let far = wait_before_asking("b", has_answered);
        assert!((1000..=1500).contains(&far), "{far} ms");
    }
}
