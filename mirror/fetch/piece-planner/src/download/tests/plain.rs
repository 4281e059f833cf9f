//! Downloads from registries that send their blobs themselves.

use proptest::prelude::*;

use super::upstream_model::*;
use super::*;

const REGISTRY: ModelStorage = ModelStorage {
    server: ModelServer::Registry,
    ..LIMITED
};

fn served_by(server: ModelServer) -> ModelStorage {
    ModelStorage { server, ..LIMITED }
}

fn gateway(max_open: usize) -> ModelStorage {
    ModelStorage {
        connection: 2 * MB,
        max_open,
        ..served_by(ModelServer::Gateway)
    }
}

#[test]
fn a_registry_that_limits_each_connection_is_almost_as_fast_as_storage() {
    for sizes in [&[200 * MB][..], &[100 * MB, 60 * MB, 38 * MB, MB, MB]] {
        let (direct, storage) = (read(REGISTRY, sizes), read(LIMITED, sizes));
        assert!(
            direct.ms < storage.ms + 400 && direct.bytes < 201 * MB,
            "{direct:?} {storage:?}"
        );
    }
}

#[test]
fn a_later_layer_gets_its_ranges_sooner_from_a_registry_that_limits_each_connection() {
    let mut node = ModelNode::new(ModelStorage {
        connection: 2 * MB,
        ..REGISTRY
    });
    let (first, later) = (node.read(&[40 * MB]), node.read(&[40 * MB]));
    assert!(first.ms < 3000 && later.ms < 1700, "{first:?} {later:?}");
}

#[test]
fn a_huge_layer_fills_a_fast_link_to_a_registry() {
    let registry = ModelStorage {
        link: 1250 * MB,
        connection: 75 * MB,
        latency_ms: 40,
        ..REGISTRY
    };
    let read = read(registry, &[10_000 * MB]);
    assert!(read.ms < 10_500 && read.most_ahead < 800 * MB, "{read:?}");
}

#[test]
fn a_layer_that_takes_a_few_seconds_has_one_request() {
    let registry = ModelStorage {
        connection: 25 * MB,
        ..REGISTRY
    };
    assert_eq!(read(registry, &[100 * MB]).requests, 1);
}

#[test]
fn a_cold_nginx_cache_fetches_each_layer_once() {
    for sizes in [&[17 * MB][..], &[200 * MB], &[48 * MB; 3]] {
        let mut node = ModelNode::new(REGISTRY);
        // The node has found that many connections pay off.
        for earlier in [0, 200 * MB] {
            if earlier > 0 {
                node.storage.server = ModelServer::Registry;
                node.read(&[earlier]);
            }
            node.storage.server = ModelServer::ColdNginx;
            let read = node.read(sizes);
            assert_eq!(read.bytes, sizes.iter().sum::<u64>(), "{read:?}");
            assert!(read.requests <= 2 * sizes.len(), "{read:?}");
        }
    }
}

#[test]
fn a_cache_that_names_its_miss_gets_one_request_that_is_read_to_its_end() {
    let read = read(served_by(ModelServer::Squid), &[48 * MB]);
    assert_eq!((read.requests, read.whole_responses), (1, 1));
}

#[test]
fn a_server_that_reads_up_to_each_offset_reads_little_twice() {
    for size in [17 * MB, 48 * MB, 200 * MB] {
        let read = read(served_by(ModelServer::Skipping(1)), &[size]);
        assert!(read.bytes < size + MB && read.requests == 2, "{read:?}");
    }
    // The first probe is slow, but not late.
    for factor in [4, 10, 20] {
        let read = read(served_by(ModelServer::Skipping(factor)), &[100 * MB]);
        assert!(
            read.bytes < 120 * MB && read.requests <= 4,
            "{factor}: {read:?}"
        );
    }
    // Only ranges far into the layer are late.
    let read = read(served_by(ModelServer::Skipping(100)), &[200 * MB]);
    assert!(read.ms < 140_000, "{read:?}");
}

#[test]
fn a_private_layer_has_one_request_after_a_late_sample() {
    for (factor, size) in [(1, 17 * MB), (4, 17 * MB), (20, 100 * MB), (100, 200 * MB)] {
        let registry = ModelStorage {
            sample_ms: size * 1000 / (factor * LIMITED.connection),
            ..served_by(ModelServer::Skipping(factor))
        };
        let read = read(registry, &[size]);
        assert_eq!((read.requests, read.bytes), (1, size), "{factor}");
    }
}

#[test]
fn a_sample_that_is_as_slow_as_any_response_does_not_prevent_ranges() {
    let registry = ModelStorage {
        latency_ms: 700,
        sample_ms: 700,
        ..REGISTRY
    };
    assert!(read(registry, &[200 * MB]).most_open > 2);
}

#[test]
fn a_registry_that_ignores_the_probes_range_sends_one_copy() {
    let read = read(served_by(ModelServer::WithoutRanges), &[48 * MB]);
    assert_eq!((read.requests, read.bytes), (2, 48 * MB));
}

#[test]
fn a_registry_that_drains_finishes_the_plain_read() {
    for from in [100, 500, 700, 1000, 2000, 3000] {
        let registry = ModelStorage {
            drains_ms: (from, u64::MAX),
            ..REGISTRY
        };
        let read = read(registry, &[200 * MB]);
        assert!(
            read.whole_responses == 1 && read.ms < 140_000,
            "{from}: {read:?}"
        );
    }
}

#[test]
fn ranges_return_after_a_short_drain() {
    let registry = ModelStorage {
        drains_ms: (3000, 4500),
        ..REGISTRY
    };
    let read = read(registry, &[400 * MB]);
    assert!(read.ms < 50_000, "267000 ms on one connection: {read:?}");
}

#[test]
fn a_gateway_that_limits_connections_is_hardly_ever_full() {
    for max_open in [4, 8, 16] {
        let registry = ModelStorage {
            max_open,
            ..REGISTRY
        };
        let read = read(registry, &[150 * MB]);
        assert!(read.ms_full < read.ms / 20, "{max_open}: {read:?}");
    }
}

#[test]
fn two_connections_behind_a_gateway_are_twice_as_fast_as_one() {
    for max_open in [4, 5] {
        let mut node = ModelNode::new(gateway(max_open));
        // The second layer finds no connection slot, and is never refused.
        for refused in [1, 0] {
            let read = node.read(&[40 * MB]);
            assert!(read.ms < 11_000 && read.bytes < 41 * MB, "{read:?}");
            assert_eq!((read.refused, read.most_open_when_halved), (refused, 2));
        }
    }
}

#[test]
fn a_long_layer_is_split_again_after_each_refusal() {
    for max_open in [4, 5] {
        let read = read(gateway(max_open), &[600 * MB]);
        assert!(read.refused > 1, "{read:?}");
        assert!(read.ms < 158_000 && read.bytes < 606 * MB, "{read:?}");
    }
}

#[test]
fn a_split_ends_when_the_gateway_accepts_more() {
    let mut node = ModelNode::new(gateway(4));
    node.read(&[40 * MB]);
    node.storage.max_open = usize::MAX;
    let read = node.read(&[800 * MB]);
    assert!(read.ms < 100_000, "200000 ms on two connections: {read:?}");
    assert!(read.bytes < 802 * MB, "{read:?}");
}

#[test]
fn a_gateway_that_drains_during_a_split_finishes_the_plain_read() {
    let drains_ms = (5000, u64::MAX);
    let read = read(
        ModelStorage {
            drains_ms,
            ..gateway(4)
        },
        &[40 * MB],
    );
    assert!(read.whole_responses == 1 && read.ms < 20_100, "{read:?}");
}

#[test]
fn probes_without_gain_cost_little_and_leave_the_plain_read_open() {
    let registry = ModelStorage {
        server: ModelServer::Registry,
        ..THIN_LINK
    };
    for (sizes, percent) in [
        (&[60 * MB][..], 110),
        (&[300 * MB; 3], 102),
        (&[900 * MB], 102),
    ] {
        let read = read(registry, sizes);
        let size: u64 = sizes.iter().sum();
        assert!(read.bytes < size * percent / 100, "{read:?}");
        assert_eq!(read.whole_responses, sizes.len(), "{read:?}");
    }
}

#[test]
fn a_plain_read_pauses_for_other_downloads_and_goes_on() {
    let mut download = download(240);
    download.apply(at(0), lease(1, vec![0..240]));
    let (read, ranged, server) = (1, false, BlobServer::Registry);
    download.apply(
        at(1),
        DownloadEvent::ReadAnswered {
            read,
            ranged,
            server,
        },
    );
    download.apply(at(2), DownloadEvent::Leeway(Leeway::Paused));
    let only_order = |actions: Vec<DownloadAction>| match actions[..] {
        [DownloadAction::SteerPlainRead(orders)] => (orders.read, orders.pause_at),
        _ => panic!("{actions:?}"),
    };
    assert_eq!(
        only_order(download.apply(at(252), DownloadEvent::Tick)),
        (1, 0)
    );
    let (reader, piece) = (1, Some(0));
    let joined = download.apply(at(300), DownloadEvent::Cursor { reader, piece });
    assert_eq!(only_order(joined), (1, 240));
}

#[test]
fn a_paused_plain_read_serves_a_resumed_pull_but_no_range_further_on() {
    for (first, is_kept) in [(2, true), (20, false)] {
        let mut download = download(40);
        download.apply(at(0), lease(1, vec![0..40]));
        let (read, ranged, server) = (1, false, BlobServer::Registry);
        let answered = DownloadEvent::ReadAnswered {
            read,
            ranged,
            server,
        };
        download.apply(at(1), answered);
        for index in 0..4 {
            download.apply(at(1), DownloadEvent::ReadPiece { index });
        }
        download.apply(at(2), DownloadEvent::Leeway(Leeway::Paused));
        download.apply(at(252), DownloadEvent::Tick);
        let (reader, pieces) = (1, vec![first..40]);
        let actions = download.apply(at(300), DownloadEvent::Ranges { reader, pieces });
        let is_cancelled = actions.contains(&DownloadAction::CancelRead(read));
        assert_eq!(
            (!is_cancelled, reads(&actions).is_empty()),
            (is_kept, is_kept),
            "{actions:?}"
        );
    }
}

#[test]
fn a_prefetch_is_probed_early_so_that_its_late_client_gets_ranges() {
    let bytes = |read, reads| DownloadEvent::ReadBytes {
        read,
        bytes: PIECE,
        width: ReadWidth {
            reads,
            of_node: reads,
            ..ReadWidth::FIRST
        },
    };
    for is_prompt in [true, false] {
        let mut download = download(240);
        download.apply(at(0), DownloadEvent::Leeway(Leeway::OneTransfer));
        download.apply(at(0), lease(1, vec![0..240]));
        let server = BlobServer::Registry;
        let answered = |read, ranged| DownloadEvent::ReadAnswered {
            read,
            ranged,
            server,
        };
        download.apply(at(10), answered(1, false));
        assert_eq!(reads(&download.apply(at(210), bytes(1, 1))), [(2, 7..8)]);
        if is_prompt {
            download.apply(at(220), answered(2, true));
            download.apply(at(220), bytes(2, 1));
        }
        assert_eq!(reads(&download.apply(at(800), DownloadEvent::Tick)), []);
        download.apply(at(6000), DownloadEvent::Leeway(Leeway::Full));
        download.set_own_wait(Some(WaitCause::Limit));
        download.apply(at(6000), DownloadEvent::Tick);
        let limited = reads(&download.apply(at(6050), bytes(1, 2)));
        assert_eq!(limited, [], "more connections gain nothing under a limit");
        download.set_own_wait(None);
        let later = reads(&download.apply(at(6100), DownloadEvent::Tick));
        assert_eq!(later.len(), usize::from(is_prompt));
    }
}

#[test]
fn a_paused_plain_read_ends_with_its_lease() {
    let mut download = download(240);
    download.apply(at(0), lease(1, vec![0..240]));
    let (read, ranged, server) = (1, false, BlobServer::Registry);
    download.apply(
        at(1),
        DownloadEvent::ReadAnswered {
            read,
            ranged,
            server,
        },
    );
    download.apply(at(2), DownloadEvent::Leeway(Leeway::Paused));
    download.apply(at(252), DownloadEvent::Tick);
    let revoked = DownloadEvent::Scheduler(TaskEvent::LeaseRevoked(1));
    assert_eq!(
        download.apply(at(300), revoked),
        [DownloadAction::CancelRead(1)]
    );
}

#[test]
fn a_resumed_download_requests_its_rest_at_once_from_a_registry() {
    let mut download = download(400);
    let started = reads(&download.apply(at(0), lease(1, vec![100..400])));
    assert_eq!(started, [(1, 100..108)]);
    let (read, ranged, server) = (1, true, BlobServer::Registry);
    let mut actions = download.apply(
        at(1),
        DownloadEvent::ReadAnswered {
            read,
            ranged,
            server,
        },
    );
    for index in 100..108 {
        actions.extend(download.apply(at(2), DownloadEvent::ReadPiece { index }));
    }
    assert_eq!(reads(&actions), [(2, 108..400)]);
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 0, ..ProptestConfig::with_cases(32) })]

    #[test]
    fn no_fault_of_later_requests_makes_a_download_much_slower_than_a_direct_pull(
        connection in MB..10 * MB,
        connections in 1u64..50,
        latency_ms in 0u64..60,
        max_open in 3usize..60,
        (from, lasts) in (200u64..8000, 0u64..20_000),
        blobs in 1usize..4,
    ) {
        let link = connection * connections;
        let drains_ms = (from, from + lasts);
        let registry = ModelStorage { link, connection, latency_ms, max_open, drains_ms, ..REGISTRY };
        let size = 30 * connection;
        let read = read(registry, &vec![size; blobs]);
        let direct_ms = 30_000 * (blobs as u64).div_ceil(connections);
        prop_assert!(read.ms < direct_ms + from + 6000, "{direct_ms} ms directly: {read:?}");
    }

    #[test]
    fn half_of_a_gateways_connections_read_about_one_copy_at_their_speed(
        max_open in prop_oneof![2usize..8, 8usize..30],
        connection in MB..20 * MB,
        latency_ms in 0u64..60,
        seconds in 18u64..50,
        has_clients: bool,
    ) {
        let mut node = ModelNode::new(ModelStorage { connection, latency_ms, ..gateway(max_open) });
        node.has_clients = has_clients;
        let size = seconds * connection;
        let read = node.read(&[size]);
        // The node sees at least two thirds of the limit accepted. Beside two ranges or more, the
        // plain read is paused.
        let sending = if max_open < 4 { 1 } else { (max_open as u64 / 3 - 1).max(2) };
        let best_ms = seconds * 1000 / sending;
        prop_assert!(read.ms < (best_ms * 11 / 10 + 2500).min(seconds * 1000 + 200), "{best_ms} ms at best: {read:?}");
        prop_assert!(read.bytes < size + 2 * connection, "{read:?}");
        prop_assert!(read.most_open_when_halved <= max_open / 2, "{read:?}");
        prop_assert!(read.most_open <= max_open * 3 / 2 && read.ms_full < 1000, "{read:?}");
    }
}
