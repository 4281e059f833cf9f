//! A background download that yields runs one transfer at a time.

use super::*;

#[test]
fn one_parent_is_asked_at_a_time() {
    let mut download = download(64);
    download.set_low_priority(true);
    download.apply(at(0), parents(&[("a", Role::Seed), ("b", Role::Seed)]));
    let mut requests = fetches(&download.apply(at(1), offer("a", 0..64, true)));
    requests.extend(fetches(&download.apply(at(2), offer("b", 0..64, true))));
    let [(request, _, wanted)] = &requests[..] else {
        panic!("{requests:?}");
    };
    let first = wanted[0];
    let pieces = first..first + 1;
    let request = *request;
    download.apply(at(3), DownloadEvent::Chosen { request, pieces });
    assert!(fetches(&download.apply(at(4), DownloadEvent::Arrived { index: first })).is_empty());
    let end = RequestEnd::Done;
    let next = fetches(&download.apply(at(5), DownloadEvent::RequestEnded { request, end }));
    assert_eq!(next.len(), 1, "{next:?}");

    // No other download has priority any more.
    download.set_low_priority(false);
    let more = fetches(&download.apply(at(100), DownloadEvent::Tick));
    assert!(more.len() > 1, "{more:?}");
}

#[test]
fn one_range_of_upstream_is_read_at_a_time() {
    let mut download = download(256);
    download.set_low_priority(true);
    let all = 0..256;
    let started = reads(&download.apply(at(0), lease(1, vec![all])));
    let [(read, _)] = started[..] else {
        panic!("{started:?}");
    };
    let ranged = true;
    let started = DownloadEvent::ReadAnswered { read, ranged };
    assert!(reads(&download.apply(at(1), started)).is_empty());
    for index in 0..63 {
        assert!(reads(&download.apply(at(2), DownloadEvent::ReadPiece { index })).is_empty());
    }
    // Once the download stops yielding, the next read may overlap this one.
    download.set_low_priority(false);
    assert_eq!(
        reads(&download.apply(at(100), DownloadEvent::Tick)).len(),
        1
    );
}

#[test]
fn clients_here_or_at_a_child_make_a_download_awaited() {
    let mut download = download(4);
    assert!(!download.is_awaited(at(0)));
    let (reader, piece) = (1, Some(0));
    download.apply(at(0), DownloadEvent::Cursor { reader, piece });
    assert!(download.is_awaited(at(1)));
    let piece = None;
    download.apply(at(1), DownloadEvent::Cursor { reader, piece });
    assert!(!download.is_awaited(at(1)));
    // The child's download may be a preheat too.
    download.apply(at(2), DownloadEvent::Followed { children: 1 });
    assert!(!download.is_awaited(at(2)));
    download.apply(at(3), DownloadEvent::Wanted);
    assert!(download.is_awaited(at(1000)));
    assert!(!download.is_awaited(at(2003)));
}
