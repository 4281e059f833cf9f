use std::io::{Read as _, Write as _};

use flate2::write::GzEncoder;
use flate2::{Compression, GzBuilder};
use proptest::prelude::*;

use super::*;
use crate::bits::BitWriter;
use crate::blocks::BlockReader;

/// Two texts that differ in one line, each compressed by Go 1.26, by pgzip 1.2.6 in blocks of 32
/// KiB, and by zlib 1.2.13.
const SAMPLES: [[&[u8]; 2]; 3] = [
    [
        include_bytes!("samples/go-0.gz"),
        include_bytes!("samples/go-1.gz"),
    ],
    [
        include_bytes!("samples/pgzip-0.gz"),
        include_bytes!("samples/pgzip-1.gz"),
    ],
    [
        include_bytes!("samples/zlib-0.gz"),
        include_bytes!("samples/zlib-1.gz"),
    ],
];

/// Words of a small vocabulary, runs, and bytes that do not compress.
fn content(seed: u8, length: usize) -> Vec<u8> {
    let mut noise = blake3::Hasher::new().update(&[seed]).finalize_xof();
    let (mut words, mut bytes) = ([0; 4096], Vec::new());
    noise.fill(&mut words);
    while bytes.len() < length {
        let mut draw = [0; 64];
        noise.fill(&mut draw);
        let at = usize::from(draw[1]) * 15;
        match draw[0] {
            0 => bytes.extend([draw[1]; 700]),
            1..20 => bytes.extend(draw),
            _ => bytes.extend(&words[at..at + 3 + usize::from(draw[2] % 12)]),
        }
    }
    bytes.truncate(length);
    bytes
}

fn gzip(bytes: &[u8], level: u32) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::new(level));
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// The last one of a patch stands for the end.
#[derive(Debug, Default)]
struct SegmentStart {
    in_target: u64,
    in_patch: u64,
}

fn patch_of(base: &[u8], target: &[u8]) -> Result<(Vec<u8>, Vec<SegmentStart>), PatchError> {
    patch_of_layers(&[&base], target)
}

fn patch_of_layers(
    base: &[&dyn Blob],
    target: &[u8],
) -> Result<(Vec<u8>, Vec<SegmentStart>), PatchError> {
    let indexes = base
        .iter()
        .map(|it| LayerIndex::of(*it))
        .collect::<Result<Vec<_>, _>>()?;
    let base = Vec::from_iter(base.iter().copied().zip(&indexes));
    let (mut patch, mut starts) = (Vec::new(), vec![SegmentStart::default()]);
    let mut maker = PatchMaker::default();
    while let Some(segment) = maker.next_segment(&base, &target)? {
        patch.extend(segment);
        starts.push(SegmentStart {
            in_target: maker.covered(),
            in_patch: patch.len() as u64,
        });
    }
    Ok((patch, starts))
}

fn apply(base: &[u8], patch: &[u8]) -> Result<Vec<u8>, PatchError> {
    apply_to_layers(&[&base], patch)
}

fn apply_to_layers(base: &[&dyn Blob], mut patch: &[u8]) -> Result<Vec<u8>, PatchError> {
    let mut rebuilt = Vec::new();
    while let Some((header, rest)) = patch.split_first_chunk() {
        let header = SegmentHeader::parse(header)?;
        let body = rest.split_at_checked(header.body_length());
        let (body, rest) = body.ok_or(PatchError::Wrong("its end"))?;
        rebuilt.extend(rebuild(base, &header, body)?);
        patch = rest;
    }
    Ok(rebuilt)
}

/// Turns all blocks into tokens and back. A patch would hide a fault, by sending the bytes
/// themselves.
fn through_tokens(file: &[u8]) -> Result<Vec<u8>, PatchError> {
    let (mut blocks, mut tokens) = (BlockReader::at_first_block(&file)?, Vec::new());
    let mut again = file[..blocks.position as usize / 8].to_vec();
    blocks.read(&mut tokens, usize::MAX)?;
    let (mut writer, mut tokens) = (BitWriter::new(&mut again), &tokens[..]);
    while !tokens.is_empty() {
        tokens::encode(&mut tokens, &mut writer).expect("they are tokens of blocks");
    }
    // A file that ends early may do so within a byte.
    let length = writer.flush();
    assert!(length + 1 >= file.len());
    again.extend(&file[length..]);
    Ok(again)
}

#[test]
fn the_files_of_real_compressors_are_rebuilt_from_small_patches() {
    for [base, target] in SAMPLES {
        assert_eq!(through_tokens(target).unwrap(), target);
        let (patch, _) = patch_of(base, target).unwrap();
        assert_eq!(apply(base, &patch).unwrap(), target);
        assert!(
            patch.len() < target.len() / 3,
            "{} of {}",
            patch.len(),
            target.len()
        );
    }
}

#[test]
fn a_patch_of_format_1_still_applies() {
    let [base, target] = SAMPLES[0];
    assert_eq!(
        apply(base, include_bytes!("samples/go.patch-1")).unwrap(),
        target
    );
    let mut newer = patch_of(base, target).unwrap().0;
    newer[0] = 2;
    assert!(matches!(apply(base, &newer), Err(PatchError::Format(2))));
}

#[test]
fn moved_parts_are_found_and_each_segment_stands_alone() {
    let parts = [1, 2, 3].map(|seed| content(seed, 3 << 20));
    // At level 1, the library writes a single block that is too large to be patched.
    let base = gzip(&parts.concat(), 2);
    let target = gzip(&[&parts[2][..], b"new", &parts[0], &parts[1]].concat(), 2);
    let (patch, starts) = patch_of(&base, &target).unwrap();
    assert!(
        patch.len() < target.len() / 4,
        "{} of {}",
        patch.len(),
        target.len()
    );
    assert!(starts.len() > 3);
    for pair in starts.windows(2) {
        let segment = &patch[pair[0].in_patch as usize..pair[1].in_patch as usize];
        let expected = &target[pair[0].in_target as usize..pair[1].in_target as usize];
        assert!(apply(&base, segment).unwrap() == expected);
    }
    assert_eq!(starts.last().unwrap().in_target, target.len() as u64);
    let other = gzip(&content(4, 9 << 20), 2);
    assert!(apply(&other, &patch).is_err());
    let (unrelated, starts) = patch_of(&other, &target).unwrap();
    assert!(unrelated.len() < target.len() + starts.len() * SegmentHeader::SIZE);
}

#[test]
fn parts_are_found_in_all_layers_of_a_base() {
    let parts = [1, 2, 3].map(|seed| content(seed, 1 << 20));
    let layers = parts.each_ref().map(|part| gzip(part, 6));
    let [one, two, three] = layers.each_ref().map(Vec::as_slice);
    let target = gzip(&[&parts[2][..], &parts[0]].concat(), 6);
    let (patch, _) = patch_of_layers(&[&one, &two, &three], &target).unwrap();
    assert!(patch.len() < target.len() / 10, "{}", patch.len());
    assert!(apply_to_layers(&[&one, &two, &three], &patch).unwrap() == target);
    assert!(apply_to_layers(&[&one, &two], &patch).is_err());
}

#[test]
fn other_formats_get_no_patch() {
    let gzip = SAMPLES[0][0];
    let with_garbage = [gzip, b"garbage"].concat();
    for other in [
        &b""[..],
        b"\x28\xb5\x2f\xfd zstd",
        &gzip[..gzip.len() - 9],
        &with_garbage,
    ] {
        assert!(matches!(patch_of(gzip, other), Err(PatchError::NotGzip)));
        assert!(matches!(patch_of(other, gzip), Err(PatchError::NotGzip)));
    }
}

#[test]
fn mutated_gzip_is_refused_or_rebuilt_exactly() {
    let good = [0, 1, 9].map(|level| gzip(&content(1, 900), level));
    darner_mutate::each("gzip-layers", &good.each_ref().map(Vec::as_slice), |file| {
        if let Ok(again) = through_tokens(file) {
            assert_eq!(again, file);
        }
        if let Ok((patch, _)) = patch_of(&good[2], file) {
            assert_eq!(apply(&good[2], &patch).unwrap(), file);
        }
    });
}

#[test]
fn mutated_patches_give_an_error_or_a_part_of_the_target() {
    let text = content(1, 3000);
    let (base, target) = (gzip(&text, 6), gzip(&[b"new", &text[..]].concat(), 6));
    let (patch, starts) = patch_of(&base, &target).unwrap();
    let segment = &patch[starts[1].in_patch as usize..];
    darner_mutate::each("patches", &[segment], |patch| {
        if let Ok(rebuilt) = apply(&base, patch) {
            let expected = &target[starts[1].in_target as usize..];
            assert!(rebuilt.chunks(expected.len()).all(|it| it == expected));
        }
    });
}

#[test]
fn mutated_tokens_write_a_bounded_number_of_bytes() {
    let (file, mut tokens) = (gzip(&content(1, 900), 6), Vec::new());
    let file = file.as_slice();
    let mut blocks = BlockReader::at_first_block(&file).unwrap();
    blocks.read(&mut tokens, usize::MAX).unwrap();
    darner_mutate::each("patch-tokens", &[&tokens], |mut tokens| {
        let (most, mut bytes) = (2 * tokens.len() + 8, Vec::new());
        let mut writer = BitWriter::new(&mut bytes);
        while tokens::encode(&mut tokens, &mut writer).is_some() {}
        assert!(writer.flush() <= most);
    });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Members with names and comments, as eStargz and `cat` make them, with flushes as pgzip has
    /// them.
    #[test]
    fn any_gzip_is_rebuilt_from_any_other(
        members in prop::collection::vec((any::<u8>(), 0..60_000_usize, 0..10_u32, 1..30_000_usize), 1..4),
        compressor in 0..SAMPLES.len(),
    ) {
        let mut target = Vec::new();
        for (seed, length, level, flush_after) in members {
            let header = GzBuilder::new().filename("name").comment("comment").extra([seed; 5]);
            let header = if seed % 2 == 0 { header } else { GzBuilder::new() };
            let mut encoder = header.write(&mut target, Compression::new(level));
            for part in content(seed, length).chunks(flush_after.max(500)) {
                encoder.write_all(part).unwrap();
                encoder.flush().unwrap();
            }
            encoder.finish().unwrap();
        }
        flate2::read::MultiGzDecoder::new(&target[..]).read_to_end(&mut Vec::new()).unwrap();
        prop_assert!(through_tokens(&target).unwrap() == target);
        let foreign = SAMPLES[compressor][0];
        let both = [foreign, &target].concat();
        for (base, target) in [(foreign, &target), (&target, &target), (&target, &both), (foreign, &both)] {
            let (patch, _) = patch_of(base, target).unwrap();
            prop_assert!(apply(base, &patch).unwrap() == *target);
        }
    }
}
