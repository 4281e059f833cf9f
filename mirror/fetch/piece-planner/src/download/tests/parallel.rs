//! Downloads and their node's [`ReadParallelism`], at a model of an object store.

use proptest::prelude::*;

use super::upstream_model::*;
use super::*;
use crate::parallelism::ReadParallelism;

#[test]
fn limited_connections_are_multiplied_within_two_seconds() {
    for sizes in [&[200 * MB][..], &[100 * MB, 60 * MB, 38 * MB, MB, MB]] {
        let read = read(LIMITED, sizes);
        assert!(read.ms < 5400 && read.requests < 170, "{read:?}");
        assert_eq!(read.bytes, 200 * MB);
    }
}

#[test]
fn a_huge_layer_fills_a_fast_link_and_stays_close_to_the_next_byte() {
    let storage = ModelStorage {
        link: 1250 * MB,
        connection: 75 * MB,
        latency_ms: 40,
        ..LIMITED
    };
    let read = read(storage, &[10_000 * MB]);
    assert!(read.ms < 10_000 && read.most_ahead < 400 * MB, "{read:?}");
}

#[test]
fn the_next_layer_begins_with_the_last_result_and_leaves_it_on_a_full_link() {
    let mut node = ModelNode::new(LIMITED);
    node.read(&[200 * MB]);
    let next = node.read(&[40 * MB]);
    assert!(next.ms < 1500, "{next:?}");
    node.storage.link = MB;
    node.read(&[100 * MB]);
    let last = node.read(&[20 * MB]);
    assert!(last.most_open <= 3, "{last:?}");
}

#[test]
fn one_connection_reads_where_it_fills_the_link() {
    for sizes in [&[900 * MB][..], &[300 * MB; 3]] {
        let read = read(THIN_LINK, sizes);
        assert!(
            read.ms < 90_500 && read.ms_with_several < read.ms / 5,
            "{read:?}"
        );
        assert!(read.requests < 55 + 10 * sizes.len(), "{read:?}");
    }
}

#[test]
fn the_end_of_a_lull_on_a_full_link_is_no_gain() {
    let mut node = ReadParallelism::default();
    let task = Some(Digest::sha256(b""));
    let mut open = 0;
    for ms in (0..60_000).step_by(10) {
        let allowed = node.width().reads;
        assert!(allowed <= 2, "{allowed} after {ms} ms");
        (open..allowed).for_each(|_| {
            node.began(at(ms), task);
            node.answered();
        });
        (allowed..open).for_each(|_| node.ended(at(ms), task));
        open = allowed;
        let is_lull = open == 1 && (12_000..25_000).contains(&ms);
        node.received(at(ms), if is_lull { 20_000 } else { 100_000 });
    }
}

#[test]
fn a_small_blob_and_one_with_a_bare_token_have_one_request() {
    let mut node = ModelNode::new(LIMITED);
    node.read(&[200 * MB]);
    assert_eq!(node.read(&[16 << 20]).requests, 1);
    node.storage.later_requests = LaterRequests::Doubtful;
    assert_eq!(node.read(&[100 * MB]).requests, 1);
}

#[test]
fn a_storage_url_is_relied_on_only_while_that_gains_time() {
    let later_requests = LaterRequests::AtStorage;
    let wide = read(
        ModelStorage {
            later_requests,
            ..LIMITED
        },
        &[200 * MB],
    );
    let narrow = read(
        ModelStorage {
            later_requests,
            ..THIN_LINK
        },
        &[900 * MB],
    );
    assert!(
        wide.ms < 5400 && narrow.requests < 12,
        "{wide:?} {narrow:?}"
    );
}

#[test]
fn a_registry_that_limits_downloads_refuses_few_and_is_kept_busy() {
    for max_open in [1, 3, 8] {
        let read = read(
            ModelStorage {
                max_open,
                ..LIMITED
            },
            &[150 * MB],
        );
        assert!(
            read.ms < 110_000 / max_open as u64 + 2000 && read.refused <= 5 + 5 * max_open,
            "{max_open}: {read:?}"
        );
    }
}

#[test]
fn a_slow_connection_is_replaced() {
    let among_the_last = read(
        ModelStorage {
            slow_request: 15,
            ..LIMITED
        },
        &[48 * MB],
    );
    assert!(among_the_last.ms < 6000, "{among_the_last:?}");
    for slow_request in [1, 2, 7, 30, 90, 110, 120] {
        let read = read(
            ModelStorage {
                slow_request,
                ..LIMITED
            },
            &[200 * MB],
        );
        assert!(
            read.ms < 10_000 && read.bytes < 201 * MB,
            "{slow_request}: {read:?}"
        );
    }
}

#[test]
fn the_probe_that_fills_the_link_is_kept() {
    let storage = ModelStorage {
        link: 29 * 2_700_000,
        connection: 2_700_000,
        latency_ms: 49,
        ..LIMITED
    };
    let read = read(storage, &[6 * storage.link; 2]);
    assert!(read.ms < 15_000, "12000 ms at best: {read:?}");
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 0, ..ProptestConfig::with_cases(32) })]

    #[test]
    fn each_byte_is_read_once_at_most_of_the_possible_speed(
        connection in MB..30 * MB,
        connections in 1u64..50,
        latency_ms in 0u64..60,
        blobs in 1usize..5,
    ) {
        let storage = ModelStorage { link: connection * connections, connection, latency_ms, ..LIMITED };
        let size = (12 * connection * connections.min(32) / blobs as u64).max(20 * MB);
        let read = read(storage, &vec![size; blobs]);
        prop_assert_eq!(read.bytes, size * blobs as u64);
        let best_ms = read.bytes * 1000 / (connection * connections.min(32));
        // With few connections for each blob, a small gain may be at the cost of other nodes, and
        // is not kept.
        let allowed_ms = if connections < 4 * blobs as u64 { best_ms * 5 / 3 } else { best_ms * 5 / 4 };
        prop_assert!(read.ms < allowed_ms + 2000, "{best_ms} ms at best: {read:?}");
    }
}
