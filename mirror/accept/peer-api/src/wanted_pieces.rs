//! Parses the list of pieces that a child wants, such as `0-3,7-7`.

use std::ops::Range;

use darner_proto::geometry::MAX_PIECES;
use darner_proto::invalid::Invalid;
use darner_proto::peer::{AwaitedPieces, MAX_WANTED_RANGES as MAX_RANGES};

use crate::availability::value;

/// Parses inclusive ranges in the child's order of preference.
pub(crate) fn parse(text: &str) -> Result<Vec<Range<u32>>, Invalid> {
    let bad = || Invalid::new("want", "is not a list of piece ranges such as 0-3,7-7");
    let ranges: Vec<_> = text
        .split(',')
        .take(MAX_RANGES + 1)
        .map(|range| {
            let (first, last) = range.split_once('-')?;
            let first: u32 = first.parse().ok()?;
            let last: u32 = last.parse().ok()?;
            (first <= last && u64::from(last) < MAX_PIECES).then_some(first..last + 1)
        })
        .collect::<Option<_>>()
        .ok_or_else(bad)?;
    if ranges.len() > MAX_RANGES {
        return Err(bad());
    }
    Ok(ranges)
}

/// Parses a query such as `want=0-63&urgent=7-9`. The second list may be empty.
pub(crate) fn parse_awaited(query: &str) -> Result<AwaitedPieces, Invalid> {
    let urgent = value(query, "urgent")?;
    Ok(AwaitedPieces {
        all: parse(&value(query, "want")?)?,
        urgent: if urgent.is_empty() {
            Vec::new()
        } else {
            parse(&urgent)?
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn valid_lists_are_parsed_and_invalid_ones_refused() {
        assert_eq!(parse("0-3,7-7"), Ok(vec![0..4, 7..8]));
        for bad in [
            "",
            "3",
            "3-1",
            "a-b",
            "0-65536",
            "1-2,",
            "-1",
            "1--2",
            "99999999999-1",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
        let many = vec!["1-1"; MAX_RANGES + 1].join(",");
        assert!(parse(&many).is_err());
    }

    #[test]
    fn awaited_pieces_need_not_be_urgent() {
        let (all, urgent) = (vec![0..64, 70..71], vec![7..10]);
        let parsed = parse_awaited("want=0-63,70-70&urgent=7-9");
        assert_eq!(parsed, Ok(AwaitedPieces { all, urgent }));
        assert_eq!(parse_awaited("want=0-1&urgent=").unwrap().urgent, []);
        for bad in ["want=&urgent=", "want=0-1", "want=0-1&urgent=3"] {
            assert!(parse_awaited(bad).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn no_input_panics(text in "[0-9,-]{0,40}") {
            let _ = parse(&text);
            let _ = parse_awaited(&format!("want={text}&urgent={text}"));
        }
    }
}
