use std::fmt::Debug;

use serde_json::json;
use tracing_subscriber::EnvFilter;

use super::*;

/// Each case has the text, its value, and a part of its warning or nothing.
fn check<T: PartialEq<V> + Debug, V: Debug>(
    parse: fn(&str) -> Result<Reading<T>, String>,
    cases: &[(&str, V, &str)],
    refused: &[&str],
) {
    for (text, value, expected) in cases {
        let reading = parse(text).unwrap();
        assert_eq!(reading.value, *value, "{text}");
        let warning = reading.warning.unwrap_or_default();
        assert_eq!(warning.is_empty(), expected.is_empty(), "{text}: {warning}");
        assert!(warning.contains(expected), "{warning}");
    }
    for text in refused {
        assert!(parse(text).unwrap_err().contains("such as"), "{text}");
    }
}

#[test]
fn sizes_have_decimal_and_binary_units() {
    let cases = [
        ("20 GiB", 20 * GIB, ""),
        ("20\u{a0}GiB", 20 * GIB, ""),
        ("20Gi", 20 * GIB, ""),
        (" 20g ", 20 * GB, ""),
        ("1.5TB", 1500 * GB, ""),
        ("1048576", MIB, ""),
        ("0", 0, ""),
        ("20", 20, "read as 20 B;"),
        ("20000", 20_000, "read as 20 kB;"),
        ("21474836480GiB", u64::MAX, "check the unit"),
    ];
    check(
        size,
        &cases,
        &["", "lots", "-1", "1.5", "1,5GB", "80%", "1GB/s"],
    );
}

#[test]
fn rates_are_in_bytes_or_bits() {
    let cases = [
        ("10MB", 10 * MB, ""),
        ("50 MB/s", 50 * MB, ""),
        ("16MiB/sec", 16 * MIB, ""),
        ("1000000", MB, ""),
        ("400 Mbit/s", 50 * MB, ""),
        ("400 MBit/s", 50 * MB, ""),
        ("100Mbps", 12_500 * KB, ""),
        ("1gbit", 125 * MB, ""),
        ("100Mb/s", 100 * MB, "read as 100 MB/s (800 Mbit/s);"),
        ("100M", 100 * MB, "read as 100 MB/s"),
        ("100MBps", 12_500 * KB, "read as 12.5 MB/s (100 Mbit/s);"),
        ("50", 50, "read as 50 B/s; pulls stall"),
    ];
    check(
        rate,
        &cases,
        &["", "fast", "10 apples", "bps", "-1MB", "1GB/h"],
    );
}

#[test]
fn durations_need_units() {
    let cases = [
        ("0", 0, ""),
        ("90m", 5400, ""),
        ("1h 30m", 5400, ""),
        ("1.5H", 5400, ""),
        (".5h", 1800, ""),
        ("90 Min", 5400, ""),
        ("7 days", 7 * DAY_SECONDS, ""),
        ("1month", 2_630_016, ""),
        (
            "90M",
            90 * 2_630_016,
            "read as 2739d 14h 24m; M stands for months",
        ),
        ("1 30m", 130 * 60, "read as 2h 10m;"),
        ("400d", 400 * DAY_SECONDS, "more than a year"),
        ("1500ms", 1, "read as 1s;"),
    ];
    let cases = cases.map(|(text, count, warning)| (text, Duration::from_secs(count), warning));
    let overflow = "18446744073709551615s 1000ms";
    check(
        seconds,
        &cases,
        &["", "60", "1h30", "1H30M", "-1s", "1:30", "1Ⅷ", overflow],
    );
}

#[test]
fn no_mistake_in_a_filter_turns_the_log_off() {
    let cases = [
        ("warning", "warn", ""),
        ("FATAL", "error", ""),
        ("off", "off", ""),
        ("", "info", ""),
        ("access=debug", "access=debug", ""),
        ("info,h2=warning", "info,h2=warn", ""),
        (
            "warn, darner-mirror = Debug",
            "warn,darner_mirror=debug",
            "",
        ),
        (
            "info,mirror::content=debug",
            "info,darner_mirror::content=debug",
            "",
        ),
        ("mirror_store=debug", "darner_mirror_store=debug", ""),
        ("verbose", "info,verbose", "the levels are"),
        ("level=debug", "info,level=debug", "write a level"),
        (
            "info,darner_miror=debug",
            "info,darner_miror=debug",
            "darner_mirror",
        ),
        ("2", "warn", "read as warn;"),
    ];
    check(
        log_filter,
        &cases,
        &["a=b=c", "info,=,", "==", "darner=loud"],
    );
}

#[test]
fn json_has_numbers_or_clear_texts() {
    let read = |value| json::rate::<serde_json::Value, Option<u64>>(value).ok();
    assert_eq!(read(json!(50)), Some(Some(50)));
    assert_eq!(read(json!(null)), Some(None));
    assert_eq!(read(json!("400 Mbit/s")), Some(Some(50 * MB)));
    assert_eq!(read(json!("100Mb/s")), None);
    assert_eq!(json::seconds::<_, u32>(json!("2m")).unwrap(), 120);
}

#[test]
fn mutated_sizes_and_rates_are_shown_exactly() {
    let good = [
        "20 GiB",
        "1.5TB",
        "20Gi",
        "4096",
        "400 Mbit/s",
        "50MB/s",
        "1Gbps",
    ];
    darner_mutate::each_text("sizes-and-rates", &good, |text| {
        if let Ok(read) = size(text) {
            assert_eq!(size(&read.shown).unwrap().value, read.value);
            assert_eq!(rate(text).unwrap().value, read.value);
        }
        if let Ok(read) = rate(text) {
            assert_eq!(rate(&show_rate(read.value)).unwrap().value, read.value);
        }
    });
}

#[test]
fn mutated_durations_keep_the_value_of_the_library() {
    let good = ["30s", "1h 30m", "1.5h", "7 days", "3M2w", "5µs", "0"];
    darner_mutate::each_text("durations", &good, |text| {
        let read = duration(text);
        if let Ok(read) = &read {
            assert_eq!(duration(&read.shown).unwrap().value, read.value);
        }
        // Longer texts can overflow in the library.
        if text.len() < 20
            && let Ok(value) = humantime::parse_duration(text)
        {
            assert_eq!(read.unwrap().value, value);
        }
    });
}

#[test]
fn mutated_filters_are_accepted_if_the_library_accepts_them() {
    let good = ["warning", "info, darner-mirror=debug", "a::b[span]=3"];
    darner_mutate::each_text("log-filters", &good, |text| {
        // The library miscounts after white space.
        if log_filter(text).is_err() && !text.contains(char::is_whitespace) {
            assert!(EnvFilter::builder().parse(text).is_err());
        }
    });
}
