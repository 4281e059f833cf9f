//! Test inputs for parsers: a few valid ones, mutated in ways that break parsers.
//!
//! Every run is the same: the valid inputs, the corpus that fuzzing has saved, then twenty thousand
//! random mutations, in a second or two. With `DARNER_FUZZ_SECONDS` the mutations go on for that
//! long. A test gives one input of every form that its parser knows.
//!
//! Each test names its corpus, a directory in `e2e/fuzz/corpus`, so the test can be renamed or
//! moved. `e2e/fuzz/run` finds the tests by these names in the sources, and runs them under
//! libFuzzer.

#![expect(clippy::disallowed_methods, reason = "a fuzzing run ends in real time")]
#![allow(unexpected_cfgs, reason = "only e2e/fuzz/run sets `fuzzing`")]

mod corpus;

use std::time::{Duration, Instant};

/// Whether inputs follow coverage, so that none of them should be left out.
pub const GUIDED: bool = cfg!(fuzzing);

/// The default number of inputs per run.
const INPUTS: u64 = 20_000;
/// The most mutations stacked on one valid input.
const MAX_STACKED_MUTATIONS: u64 = 6;
/// Maximum length of an input, in bytes.
const MAX_INPUT: usize = 4096;
/// Byte sequences that parsers tend to misread or miscount.
const FRAGMENTS: [&[u8]; 24] = [
    b"\0",
    b"\xff",
    b"\xc3\x28",
    b"\"",
    b"\\",
    b"'",
    b"%",
    b"%2f",
    b"..",
    b"//",
    b":",
    b"@",
    b",",
    b"=",
    b"-",
    b"\r\n",
    b"[[",
    b"}",
    b"0",
    b"-1",
    b"4294967296",
    b"18446744073709551616",
    b"\xff\xff\xff\xff\x0f",
    b"\x80\x80\x80\x80\x80\x80\x80\x80\x80\x01",
];

/// Gives `parse` every input of `good` and of the corpus `name`, and then mutated ones. A panic of
/// `parse` names its input. `name` must be a string literal that no other test uses; its directory
/// need not exist yet.
///
/// # Panics
/// When `parse` does.
pub fn each(name: &str, good: &[&[u8]], parse: impl FnMut(&[u8])) {
    #[cfg(fuzzing)]
    let parse = corpus::run_under_libfuzzer(name, good, parse);
    mutate_each(good, &corpus::inputs(name), parse);
}

fn mutate_each(good: &[&[u8]], saved: &[Vec<u8>], mut parse: impl FnMut(&[u8])) {
    assert!(!good.is_empty(), "there is nothing to change");
    for input in good.iter().copied().chain(saved.iter().map(Vec::as_slice)) {
        parse_and_report(input, &mut parse);
    }
    let mut random = Random(0x9e37_79b9_7f4a_7c15);
    let (until, mut input) = (MutationLimit::of_run(), good[0].to_vec());
    let mut count = 0;
    while !until.is_reached(count) {
        if random.below(MAX_STACKED_MUTATIONS) == 0 || input.len() > MAX_INPUT {
            input = random.of(good).to_vec();
        }
        mutate(&mut input, good, &mut random);
        parse_and_report(&input, &mut parse);
        count += 1;
    }
}

/// As [`each`], for parsers of text.
pub fn each_text(name: &str, good: &[&str], mut parse: impl FnMut(&str)) {
    let good: Vec<_> = good.iter().map(|text| text.as_bytes()).collect();
    each(name, &good, |bytes| parse(&String::from_utf8_lossy(bytes)));
}

enum MutationLimit {
    Count(u64),
    Time(Instant),
}

impl MutationLimit {
    #[allow(
        clippy::disallowed_methods,
        reason = "the length of a test's run is no setting of a process"
    )]
    fn of_run() -> Self {
        let setting = std::env::var("DARNER_FUZZ_SECONDS").ok();
        match setting.and_then(|text| text.parse().ok()) {
            Some(seconds) => Self::Time(Instant::now() + Duration::from_secs(seconds)),
            None => Self::Count(INPUTS),
        }
    }

    fn is_reached(&self, count: u64) -> bool {
        match self {
            Self::Count(max) => count >= *max,
            Self::Time(end) => count.is_multiple_of(64) && Instant::now() >= *end,
        }
    }
}

/// Says what the input was when `parse` panics.
fn parse_and_report(input: &[u8], parse: &mut impl FnMut(&[u8])) {
    struct PrintInputOnPanic<'a>(&'a [u8]);
    impl Drop for PrintInputOnPanic<'_> {
        fn drop(&mut self) {
            if std::thread::panicking() {
                eprintln!("the input was \"{}\"", self.0.escape_ascii());
            }
        }
    }
    let _guard = PrintInputOnPanic(input);
    parse(input);
}

fn mutate(input: &mut Vec<u8>, good: &[&[u8]], random: &mut Random) {
    let at = random.below(input.len() as u64 + 1) as usize;
    let end = at + random.below((input.len() - at) as u64 + 1).min(16) as usize;
    match random.below(8) {
        0 if at < input.len() => input[at] ^= 1 << random.below(8),
        1 if at < input.len() => input[at] = random.below(256) as u8,
        2 => drop(input.drain(at..end)),
        3 => input.truncate(at),
        4 => {
            let copy = input[at..end].to_vec();
            input.splice(at..at, copy);
        }
        5 => {
            let other = *random.of(good);
            let from = random.below(other.len() as u64 + 1) as usize;
            input.splice(at.., other[from..].iter().copied());
        }
        _ => {
            let piece: &&[u8] = random.of(&FRAGMENTS);
            input.splice(at..at, piece.iter().copied());
        }
    }
}

/// A deterministic random number generator.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % limit
    }

    fn of<'a, T>(&mut self, list: &'a [T]) -> &'a T {
        &list[self.below(list.len() as u64) as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutations_crash_a_parser_that_trusts_a_length() {
        // The first byte says how long the rest is.
        let careless = |bytes: &[u8]| {
            if let [length, rest @ ..] = bytes {
                let _ = &rest[..usize::from(*length)];
            }
        };
        let found = std::panic::catch_unwind(|| mutate_each(&[b"\x03abc"], &[], careless));
        assert!(found.is_err());
    }

    #[test]
    fn inputs_are_many_and_not_the_same() {
        let mut seen = std::collections::HashSet::new();
        let mut count = 0;
        mutate_each(&[b"one=1", b"two: 2"], &[], |bytes| {
            count += 1;
            seen.insert(bytes.to_vec());
            assert!(bytes.len() < 2 * MAX_INPUT);
        });
        assert!(
            count >= INPUTS && seen.len() as u64 > INPUTS / 2,
            "{}",
            seen.len()
        );
    }
}
