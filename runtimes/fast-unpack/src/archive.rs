//! Reads the entries of a tar archive. Pure.
//!
//! A diffID names the archive's bytes, so a reader that understood them differently from containerd
//! would run other files under the same name. Libraries differ in just such cases. This reader
//! accepts the ustar, PAX and GNU forms that image builders write, gives them the meaning that Go's
//! `archive/tar` does, and refuses everything else.

#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read as _, Write};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

const BLOCK: usize = 512;
/// Go's limit for PAX records and long names.
const MAX_EXTENSION: u64 = 1 << 20;
/// Go counts nanoseconds in 63 bits.
const MAX_SECONDS: u64 = i64::MAX as u64 / 1_000_000_000;

pub(crate) type Attributes = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TarKind {
    File,
    HardLink,
    Symlink,
    CharacterDevice,
    BlockDevice,
    Directory,
    Fifo,
    /// Its records have no effect on other entries.
    GlobalHeader,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TarEntry {
    pub(crate) kind: TarKind,
    pub(crate) name: Vec<u8>,
    pub(crate) link_target: Vec<u8>,
    pub(crate) mode: u32,
    pub(crate) user: u32,
    pub(crate) group: u32,
    /// The major and the minor number.
    pub(crate) device: (u32, u32),
    /// Since 1970. containerd raises earlier times to that.
    pub(crate) modified: Duration,
    pub(crate) accessed: Duration,
    pub(crate) extended_attributes: Attributes,
    /// Whether `mkfs.erofs`, which has a reader of its own, would read the entry differently or
    /// refuse it.
    pub(crate) is_ambiguous: bool,
    pub(crate) size: u64,
}

impl TarEntry {
    /// Names the entry in an error.
    pub(crate) fn end_of_name(&self) -> String {
        String::from_utf8_lossy(&self.name[self.name.len().saturating_sub(100)..]).into_owned()
    }
}

#[derive(Debug)]
pub(crate) struct TarReader<R> {
    source: R,
    /// What is left of the current entry's content, and the padding after it.
    unread: u64,
    padding: u64,
    /// Whether the archive has ended within the padding.
    pub(crate) is_cut_short: bool,
}

impl<R: BufRead> TarReader<R> {
    pub(crate) fn new(source: R) -> Self {
        Self {
            source,
            unread: 0,
            padding: 0,
            is_cut_short: false,
        }
    }

    /// `None` at the archive's end.
    pub(crate) fn next_entry(&mut self) -> Result<Option<TarEntry>> {
        let (mut records, mut long_name, mut long_target) =
            <(Attributes, Vec<u8>, Vec<u8>)>::default();
        let mut is_ambiguous = false;
        while let Some(block) = self.next_header()? {
            let mut entry = parse_header(&block)?;
            let is_second = match block[156] {
                b'x' => !records.is_empty(),
                b'g' => !(records.is_empty() && long_name.is_empty() && long_target.is_empty()),
                b'L' | b'K' => records.contains_key(&b"size"[..]),
                _ => false,
            };
            is_ambiguous |= is_second || is_ambiguous_header(&block);
            entry.is_ambiguous = is_ambiguous;
            match block[156] {
                b'x' => records = parse_records(&self.extension(entry.size)?)?,
                b'g' => {
                    let records = parse_records(&self.extension(entry.size)?)?;
                    // `mkfs.erofs` applies them to all later entries. `git archive` writes this
                    // one.
                    entry.is_ambiguous |= records.keys().any(|key| key != b"comment");
                    entry.apply(records)?;
                    entry.kind = TarKind::GlobalHeader;
                    return Ok(Some(entry));
                }
                b'L' => long_name = until_nul(&self.extension(entry.size)?).to_vec(),
                b'K' => long_target = until_nul(&self.extension(entry.size)?).to_vec(),
                flag => {
                    entry.is_ambiguous |= [("path", &long_name), ("linkpath", &long_target)]
                        .iter()
                        .any(|(key, long)| {
                            !long.is_empty() && records.contains_key(key.as_bytes())
                        });
                    entry.apply(records)?;
                    for (field, long) in [
                        (&mut entry.name, long_name),
                        (&mut entry.link_target, long_target),
                    ] {
                        if !long.is_empty() {
                            *field = long;
                        }
                    }
                    entry.kind = kind_of(flag, &entry.name)?;
                    entry.is_ambiguous |= entry.kind != TarKind::File && entry.size > 0;
                    // Other kinds have no content, whatever size they state.
                    self.expect(if entry.kind == TarKind::File {
                        entry.size
                    } else {
                        0
                    });
                    return Ok(Some(entry));
                }
            }
        }
        Ok(None)
    }

    /// Writes the content of the current entry.
    pub(crate) fn copy_content(&mut self, target: &mut dyn Write) -> Result<()> {
        while self.unread > 0 {
            let available = self.source.fill_buf()?;
            ensure!(!available.is_empty(), "the archive ends within an entry");
            let length = self.unread.min(available.len() as u64) as usize;
            target.write_all(&available[..length])?;
            self.source.consume(length);
            self.unread -= length as u64;
        }
        Ok(())
    }

    fn expect(&mut self, size: u64) {
        (self.unread, self.padding) = (size, size.wrapping_neg() % BLOCK as u64);
    }

    fn extension(&mut self, size: u64) -> Result<Vec<u8>> {
        ensure!(size <= MAX_EXTENSION, "a tar header is larger than 1 MiB");
        let mut content = Vec::new();
        self.expect(size);
        self.copy_content(&mut content)?;
        Ok(content)
    }

    fn next_header(&mut self) -> Result<Option<[u8; BLOCK]>> {
        self.copy_content(&mut io::sink())?;
        // The archive may end within the padding.
        let mut padding = (&mut self.source).take(std::mem::take(&mut self.padding));
        io::copy(&mut padding, &mut io::sink())?;
        self.is_cut_short |= padding.limit() > 0;
        let header = self.next_block()?;
        ensure!(
            header.is_some() || self.next_block()?.is_none(),
            "the archive goes on after an empty block"
        );
        Ok(header)
    }

    /// `None` for a block of zeros, and at the end of the source.
    fn next_block(&mut self) -> Result<Option<[u8; BLOCK]>> {
        let mut block = [0; BLOCK];
        if !self.source.fill_buf()?.is_empty() {
            self.source
                .read_exact(&mut block)
                .context("the archive ends within a header")?;
        }
        Ok((block != [0; BLOCK]).then_some(block))
    }
}

impl TarEntry {
    fn apply(&mut self, records: Attributes) -> Result<()> {
        for (key, value) in records {
            ensure!(
                !key.starts_with(b"GNU.sparse."),
                "the archive has a sparse file"
            );
            self.is_ambiguous |= key.starts_with(b"LIBARCHIVE.xattr.")
                || key == b"mtime" && (value.starts_with(b"-") || value.ends_with(b"."));
            if let Some(name) = key.strip_prefix(b"SCHILY.xattr.") {
                self.extended_attributes.insert(name.to_vec(), value);
                continue;
            }
            match &key[..] {
                _ if value.is_empty() => {}
                b"path" => self.name = value,
                b"linkpath" => self.link_target = value,
                b"size" => self.size = digits(&value, 10)?,
                b"uid" => self.user = id(digits(&value, 10)?)?,
                b"gid" => self.group = id(digits(&value, 10)?)?,
                b"mtime" => self.modified = decimal_time(&value)?,
                b"atime" => self.accessed = decimal_time(&value)?,
                b"ctime" => _ = decimal_time(&value)?,
                _ => {}
            }
        }
        Ok(())
    }
}

fn kind_of(flag: u8, name: &[u8]) -> Result<TarKind> {
    Ok(match flag {
        0 if name.ends_with(b"/") => TarKind::Directory,
        0 | b'0' => TarKind::File,
        b'1' => TarKind::HardLink,
        b'2' => TarKind::Symlink,
        b'3' => TarKind::CharacterDevice,
        b'4' => TarKind::BlockDevice,
        b'5' => TarKind::Directory,
        b'6' => TarKind::Fifo,
        _ => bail!(
            "the archive has an entry of the unusual type {}",
            flag.escape_ascii()
        ),
    })
}

/// Everything but the kind, which depends on the final name.
fn parse_header(block: &[u8; BLOCK]) -> Result<TarEntry> {
    ensure!(
        octal(&block[148..156])? == checksum(block),
        "a tar header has a wrong checksum"
    );
    let mut entry = TarEntry {
        kind: TarKind::File,
        name: until_nul(&block[..100]).to_vec(),
        mode: (number(&block[100..108])? & 0o7777) as u32,
        user: id(number(&block[108..116])?)?,
        group: id(number(&block[116..124])?)?,
        size: number(&block[124..136])?,
        modified: match &block[136..148] {
            // A negative number in base 256.
            [0xff, 0xff, 0xff, 0xff, 0x80..=0xff, ..] => Duration::ZERO,
            field => time(number(field)?)?,
        },
        link_target: until_nul(&block[157..257]).to_vec(),
        device: (
            id(number(&block[329..337])?)?,
            id(number(&block[337..345])?)?,
        ),
        accessed: Duration::ZERO,
        extended_attributes: Attributes::new(),
        is_ambiguous: false,
    };
    match &block[257..265] {
        b"ustar\x0000" if !block.ends_with(b"tar\0") => {
            if let prefix @ [_, ..] = until_nul(&block[345..500]) {
                entry.name = [prefix, b"/", &entry.name].concat();
            }
        }
        b"ustar  \0" => {
            // Go takes these two times for a part of the name if either is invalid.
            let optional = |field: &[u8]| if field[0] == 0 { Ok(0) } else { number(field) };
            entry.accessed = time(optional(&block[345..357])?)?;
            optional(&block[357..369])?;
        }
        _ => bail!("a tar header has an unusual format"),
    }
    Ok(entry)
}

/// `mkfs.erofs` skips an entry without a type, takes GNU's times for a part of the name, leaves the
/// last bytes out of the checksum, keeps negative times, and refuses some empty numbers.
fn is_ambiguous_header(block: &[u8; BLOCK]) -> bool {
    let begins_number = |at: usize| {
        block[at..at + 8]
            .trim_ascii_start()
            .first()
            .is_some_and(|it| matches!(it, b'0'..=b'7' | 0x80))
    };
    let numbers: &[usize] = match block[156] {
        b'x' | b'g' | b'L' | b'K' => &[124],
        b'3' | b'4' => &[100, 108, 116, 124, 136, 329, 337],
        _ => &[100, 108, 116, 124, 136],
    };
    let lacks_type = block[156] == 0;
    let has_binary_mode = block[100] == 0x80;
    let has_gnu_times = block[262] == b' ' && block[345] != 0;
    let has_last_bytes = block[500..] != [0; 12];
    let has_odd_number = !numbers.iter().copied().all(begins_number);
    lacks_type || has_binary_mode || has_gnu_times || has_last_bytes || has_odd_number
}

/// The checksum's own field counts as spaces.
fn checksum(block: &[u8; BLOCK]) -> u64 {
    let sum = |bytes: &[u8]| bytes.iter().map(|&byte| u64::from(byte)).sum::<u64>();
    sum(&block[..148]) + sum(&[b' '; 8]) + sum(&block[156..])
}

/// Each PAX record is `LENGTH KEY=VALUE\n`.
fn parse_records(mut rest: &[u8]) -> Result<Attributes> {
    let mut records = Attributes::new();
    let take = |rest: &mut &[u8]| {
        let (length, _) = split_once(rest, b' ')?;
        let record = rest.split_off(..usize::try_from(digits(length, 10).ok()?).ok()?)?;
        let (key, value) = split_once(record.get(length.len() + 1..)?.strip_suffix(b"\n")?, b'=')?;
        let is_name = matches!(key, b"path" | b"linkpath" | b"uname" | b"gname");
        let text = if is_name { value } else { key };
        (!key.is_empty() && !text.contains(&0)).then(|| (key.to_vec(), value.to_vec()))
    };
    while !rest.is_empty() {
        records.extend([take(&mut rest).context("a PAX record is invalid")?]);
    }
    Ok(records)
}

fn split_once(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = bytes.iter().position(|&byte| byte == separator)?;
    Some((&bytes[..at], &bytes[at + 1..]))
}

fn until_nul(field: &[u8]) -> &[u8] {
    split_once(field, 0).map_or(field, |(text, _)| text)
}

/// Octal, or GNU's base 256.
fn number(field: &[u8]) -> Result<u64> {
    match field {
        [0x80, bytes @ ..] => fold(bytes.iter().map(|&byte| Some(byte.into())), 256),
        _ => octal(field),
    }
}

fn octal(mut field: &[u8]) -> Result<u64> {
    while let [b' ' | 0, rest @ ..] | [rest @ .., b' ' | 0] = field {
        field = rest;
    }
    digits(field, 8)
}

fn digits(text: &[u8], base: u32) -> Result<u64> {
    fold(
        text.iter().map(|&digit| char::from(digit).to_digit(base)),
        base,
    )
}

/// The result has at most 63 bits.
fn fold(mut digits: impl Iterator<Item = Option<u32>>, base: u32) -> Result<u64> {
    let sum = digits.try_fold(0, |sum: i64, digit| {
        sum.checked_mul(base.into())?.checked_add(digit?.into())
    });
    sum.map(i64::cast_unsigned)
        .context("a tar header has an unusual number")
}

/// To `chown`, the largest value means no change.
fn id(number: u64) -> Result<u32> {
    ensure!(
        number < u32::MAX.into(),
        "a tar header has the unusual ID {number}"
    );
    Ok(number as u32)
}

fn time(seconds: u64) -> Result<Duration> {
    ensure!(seconds < MAX_SECONDS, "a tar header has an unusual time");
    Ok(Duration::from_secs(seconds))
}

fn decimal_time(text: &[u8]) -> Result<Duration> {
    if let [b'-', b'0'..=b'9', ..] = text {
        return decimal_time(&text[1..]).map(|_| Duration::ZERO);
    }
    let (seconds, fraction) = split_once(text, b'.').unwrap_or((text, b""));
    ensure!(
        !seconds.is_empty() && fraction.iter().all(u8::is_ascii_digit),
        "a tar header has an unusual time"
    );
    let nanoseconds = digits(&[fraction, b"000000000"].concat()[..9], 10)?;
    Ok(time(digits(seconds, 10)?)? + Duration::from_nanos(nanoseconds))
}
