//! Parses the `Range` header (RFC 9110, section 14).

use std::ops::Range;

use axum::http::{HeaderMap, header};
use darner_mirror_limits::requests::MAX_PARTS;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WantedRange {
    /// Status 200.
    Whole,
    /// A range that is not empty; status 206.
    Part(Range<u64>),
    /// Several ranges that do not overlap, in the order of the request.
    Parts(Vec<Range<u64>>),
    /// No range within the content; status 416.
    Outside,
}

/// The part that a `GET` with these headers requests of content with this size and entity tag.
///
/// Empty content is always sent as a whole, since clients that request everything in ranges could
/// not read it otherwise.
pub fn wanted(headers: &HeaderMap, size: u64, etag: &str) -> WantedRange {
    let mut lines = headers.get_all(header::RANGE).iter();
    let (Some(line), None) = (lines.next(), lines.next()) else {
        return WantedRange::Whole;
    };
    let other_version = headers
        .get(header::IF_RANGE)
        .is_some_and(|tag| tag.as_bytes() != etag.as_bytes());
    if size == 0 || other_version {
        return WantedRange::Whole;
    }
    let Ok(line) = line.to_str() else {
        return WantedRange::Outside;
    };
    match line.split_once('=') {
        Some((unit, ranges)) if unit.trim().eq_ignore_ascii_case("bytes") => {
            parts(ranges, size).map_or(WantedRange::Outside, WantedRange::of)
        }
        // Unknown units are ignored.
        Some(_) => WantedRange::Whole,
        None => WantedRange::Outside,
    }
}

impl WantedRange {
    fn of(mut parts: Vec<Range<u64>>) -> Self {
        match parts.len() {
            0 => Self::Outside,
            1 => Self::Part(parts.remove(0)),
            2..=MAX_PARTS => Self::Parts(parts),
            _ => Self::Whole,
        }
    }

    /// The ranges to read of content with `size` bytes; `None` if all are outside.
    pub(crate) fn ranges(&self, size: u64) -> Option<Vec<Range<u64>>> {
        match self {
            Self::Whole => Some(std::iter::once(0..size).collect()),
            Self::Part(part) => Some(vec![part.clone()]),
            Self::Parts(parts) => Some(parts.clone()),
            Self::Outside => None,
        }
    }
}

/// Parses a list of ranges, drops those outside the content and joins those that overlap. Adjacent
/// ranges stay apart: Podman takes one part for each range, and does not read their positions.
fn parts(ranges: &str, size: u64) -> Option<Vec<Range<u64>>> {
    let ranges = ranges.split(',').map(str::trim);
    let ranges = ranges.filter(|range| !range.is_empty()).enumerate();
    let parts = ranges.map(|(index, range)| Some((part(range, size)?, index)));
    let mut parts = parts.collect::<Option<Vec<_>>>()?;
    parts.retain(|(part, _)| !part.is_empty());
    parts.sort_by_key(|(part, _)| part.start);
    parts.dedup_by(|(next, later), (part, index)| {
        let overlaps = next.start < part.end;
        if overlaps {
            part.end = part.end.max(next.end);
            *index = (*index).min(*later);
        }
        overlaps
    });
    parts.sort_by_key(|(_, index)| *index);
    Some(parts.into_iter().map(|(part, _)| part).collect())
}

/// Parses `first-last`, `first-` or `-length`, limited to the content; the result may be empty.
fn part(range: &str, size: u64) -> Option<Range<u64>> {
    let (first, last) = range.split_once('-')?;
    Some(match (first, last) {
        ("", length) => size.saturating_sub(number(length)?)..size,
        (first, "") => number(first)?..size,
        (first, last) => {
            let (first, last) = (number(first)?, number(last)?);
            if last < first {
                return None;
            }
            first..last.saturating_add(1).min(size)
        }
    })
}

/// Digits only; numbers above 64 bits are beyond the end of any content.
fn number(text: &str) -> Option<u64> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some(text.parse().unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn of(range: &str, size: u64) -> WantedRange {
        let mut headers = HeaderMap::new();
        headers.insert(header::RANGE, range.parse().unwrap());
        wanted(&headers, size, "\"tag\"")
    }

    #[test]
    fn single_ranges() {
        assert_eq!(of("bytes=0-9", 100), WantedRange::Part(0..10));
        assert_eq!(of("bytes=0-", 100), WantedRange::Part(0..100));
        assert_eq!(of("bytes=99-", 100), WantedRange::Part(99..100));
        assert_eq!(of("bytes=-5", 100), WantedRange::Part(95..100));
        assert_eq!(of("bytes=-500", 100), WantedRange::Part(0..100));
        assert_eq!(of("bytes=90-500", 100), WantedRange::Part(90..100));
        assert_eq!(of("Bytes= 1-1 ", 100), WantedRange::Part(1..2));
        assert_eq!(
            of("bytes=5-99999999999999999999999999", 100),
            WantedRange::Part(5..100)
        );
    }

    #[test]
    fn unsatisfiable_ranges() {
        for range in [
            "bytes=100-",
            "bytes=100-200",
            "bytes=-0",
            "bytes=9-5",
            "bytes=a-b",
            "bytes=",
            "bytes=-",
            "bytes=+1-2",
            "bytes=1",
            "0-5",
            "bytes=99999999999999999999999999-",
        ] {
            assert_eq!(of(range, 100), WantedRange::Outside, "{range}");
        }
    }

    #[test]
    fn several_ranges() {
        let parts = |range| match of(range, 10_000) {
            WantedRange::Parts(parts) => parts,
            other => panic!("{range}: {other:?}"),
        };
        assert_eq!(parts("bytes=0-9,5000-5009"), [0..10, 5000..5010]);
        assert_eq!(parts("bytes=-10, 0-9,,"), [9990..10_000, 0..10]);
        assert_eq!(parts("bytes=0-9,5000-,20000-"), [0..10, 5000..10_000]);
        // Overlapping ranges are merged, at the position of the first one.
        let overlapping = "bytes=5000-5009,0-9,9000-9009,100-109,5-200,4990-6000";
        assert_eq!(parts(overlapping), [4990..6001, 0..201, 9000..9010]);
        assert_eq!(parts("bytes=0-1,2-3,5-6"), [0..2, 2..4, 5..7]);
        assert_eq!(of("bytes=0-1,10000-", 10_000), WantedRange::Part(0..2));
        for outside in ["bytes=10000-,-0", "bytes=0-1,x", "bytes=,", "bytes=0-1,9-5"] {
            assert_eq!(of(outside, 10_000), WantedRange::Outside, "{outside}");
        }
    }

    #[test]
    fn too_many_ranges_are_answered_with_the_whole() {
        let ranges = |count: u64| {
            let ranges = (0..count).map(|at| format!("{0}-{0}", at * 1000));
            format!("bytes={}", ranges.collect::<Vec<_>>().join(","))
        };
        let most = of(&ranges(MAX_PARTS as u64), 1 << 30);
        assert!(matches!(most, WantedRange::Parts(parts) if parts.len() == MAX_PARTS));
        assert_eq!(
            of(&ranges(MAX_PARTS as u64 + 1), 1 << 30),
            WantedRange::Whole
        );
    }

    #[test]
    fn range_headers_that_get_the_whole_content() {
        assert_eq!(wanted(&HeaderMap::new(), 100, ""), WantedRange::Whole);
        assert_eq!(of("lines=0-1", 100), WantedRange::Whole);
        assert_eq!(of("bytes=0-", 0), WantedRange::Whole);
        let mut headers = HeaderMap::new();
        headers.insert(header::RANGE, "bytes=0-1".parse().unwrap());
        headers.append(header::RANGE, "bytes=5-6".parse().unwrap());
        assert_eq!(wanted(&headers, 100, "\"tag\""), WantedRange::Whole);
    }

    #[test]
    fn a_range_of_another_version_is_answered_with_the_whole() {
        let mut headers = HeaderMap::new();
        headers.insert(header::RANGE, "bytes=0-1".parse().unwrap());
        headers.insert(header::IF_RANGE, "\"tag\"".parse().unwrap());
        assert_eq!(wanted(&headers, 100, "\"tag\""), WantedRange::Part(0..2));
        assert_eq!(wanted(&headers, 100, "\"other\""), WantedRange::Whole);
    }

    proptest! {
        #[test]
        fn a_part_lies_within_the_content(range in "bytes=[0-9]{0,4}-[0-9]{0,4}", size in 0u64..5000) {
            if let WantedRange::Part(part) = of(&range, size) {
                prop_assert!(part.start < part.end && part.end <= size);
            }
        }

        #[test]
        fn any_text_is_taken(range in "[ -~]{0,40}", size: u64) {
            let _ = of(&range, size);
        }
    }

    #[test]
    fn mutated_ranges_stay_within_the_content() {
        let good = [
            "bytes=0-5",
            "bytes=5-",
            "bytes=-5",
            "bytes=0-1,900-904,-5",
            "bytes = 1 - 2",
        ];
        darner_mutate::each_text("range-headers", &good, |text| {
            let Ok(value) = axum::http::HeaderValue::from_str(text) else {
                return;
            };
            let mut headers = HeaderMap::new();
            headers.insert(axum::http::header::RANGE, value);
            for size in [0, 1, 10, 1000, u64::MAX] {
                let wanted = wanted(&headers, size, "\"e\"");
                for part in wanted.ranges(size).unwrap_or_default() {
                    let lies_within = part.start < part.end && part.end <= size;
                    assert!(
                        lies_within || wanted == WantedRange::Whole,
                        "{text} of {size}"
                    );
                }
            }
        });
    }
}
