//! Reads bbolt databases, in which containerd keeps its metadata: a B+ tree of pages, where a value
//! may be a nested bucket with its own tree.
//!
//! containerd may write the database during a read. An inconsistent read is an error, and the
//! caller should retry.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// The length of a page's header.
const HEADER: usize = 16;
const ELEMENT: usize = 16;
const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const IS_BUCKET: u32 = 0x01;
/// The length of a meta page's fields before its checksum.
const META: usize = 56;
/// Larger pages are refused: containerd's metadata has none.
const MAX_PAGE: u64 = 64 << 20;
/// Limit on the tree's depth; each page has dozens of children.
const MAX_DEPTH: u32 = 16;

#[derive(Debug)]
pub(crate) struct BoltDatabase {
    file: File,
    page: u64,
}

#[derive(Debug)]
pub(crate) enum BoltBucket {
    /// Stored in its own pages; the id of the root page.
    Tree(u64),
    /// Stored inside the parent's value.
    Inline(Vec<u8>),
}

/// The value of a key.
#[derive(Debug)]
pub(crate) enum BoltItem {
    Value(Vec<u8>),
    Bucket(BoltBucket),
}

impl BoltDatabase {
    /// Opens a database and returns its root bucket.
    pub(crate) fn open(path: &Path) -> io::Result<(Self, BoltBucket)> {
        let file = File::open(path)?;
        // The newer of the two meta pages is used. The first one gives the page size, which locates
        // the second.
        let first = meta(&file, 0);
        let page = first.as_ref().map_or(4096, |meta| meta.page);
        let newest = first
            .into_iter()
            .chain(meta(&file, page))
            .max_by_key(|meta| meta.transaction);
        let newest = newest.ok_or_else(|| corrupt("no database of bbolt"))?;
        let page = newest.page;
        Ok((Self { file, page }, BoltBucket::Tree(newest.root)))
    }

    /// The entries of a bucket, in key order.
    pub(crate) fn items(&self, bucket: &BoltBucket) -> io::Result<Vec<(Vec<u8>, BoltItem)>> {
        let mut items = Vec::new();
        match bucket {
            BoltBucket::Tree(root) => self.collect(*root, MAX_DEPTH, &mut items)?,
            BoltBucket::Inline(page) => leaves(page, &mut items)?,
        }
        Ok(items)
    }

    /// The nested bucket with this name, if it exists.
    pub(crate) fn bucket(&self, of: &BoltBucket, name: &str) -> io::Result<Option<BoltBucket>> {
        let mut items = self.items(of)?.into_iter();
        Ok(items.find_map(|(key, item)| match item {
            BoltItem::Bucket(bucket) if key == name.as_bytes() => Some(bucket),
            _ => None,
        }))
    }

    /// The value of this key, if it exists and is no bucket.
    pub(crate) fn value(&self, of: &BoltBucket, name: &str) -> io::Result<Option<Vec<u8>>> {
        let mut items = self.items(of)?.into_iter();
        Ok(items.find_map(|(key, item)| match item {
            BoltItem::Value(value) if key == name.as_bytes() => Some(value),
            _ => None,
        }))
    }

    fn collect(&self, id: u64, depth: u32, items: &mut Vec<(Vec<u8>, BoltItem)>) -> io::Result<()> {
        let page = self.page(id)?;
        match number_16(&page, 8)? {
            LEAF => leaves(&page, items),
            BRANCH if depth > 0 => {
                for index in 0..usize::from(number_16(&page, 10)?) {
                    let below = number_64(&page, HEADER + index * ELEMENT + 8)?;
                    self.collect(below, depth - 1, items)?;
                }
                Ok(())
            }
            _ => Err(corrupt("a page that is no part of a tree")),
        }
    }

    fn page(&self, id: u64) -> io::Result<Vec<u8>> {
        let at = id
            .checked_mul(self.page)
            .ok_or_else(|| corrupt("a page past the end"))?;
        let mut header = [0; HEADER];
        self.file.read_exact_at(&mut header, at)?;
        let length = (u64::from(number_32(&header, 12)?) + 1) * self.page;
        if number_64(&header, 0)? != id || length > MAX_PAGE {
            return Err(corrupt("a page that is another"));
        }
        let mut page = vec![0; usize::try_from(length).unwrap_or(0)];
        self.file.read_exact_at(&mut page, at)?;
        Ok(page)
    }
}

/// Appends the entries of a leaf page to `items`.
fn leaves(page: &[u8], items: &mut Vec<(Vec<u8>, BoltItem)>) -> io::Result<()> {
    for index in 0..usize::from(number_16(page, 10)?) {
        let at = HEADER + index * ELEMENT;
        let number = |offset| Ok::<_, io::Error>(number_32(page, at + offset)? as usize);
        let key = at + number(4)?;
        let value = key + number(8)?;
        let value = bytes(page, value, number(12)?)?;
        let item = match number_32(page, at)? & IS_BUCKET {
            0 => BoltItem::Value(value.to_vec()),
            _ => BoltItem::Bucket(match number_64(value, 0)? {
                0 => BoltBucket::Inline(value.get(HEADER..).unwrap_or_default().to_vec()),
                root => BoltBucket::Tree(root),
            }),
        };
        items.push((bytes(page, key, number(8)?)?.to_vec(), item));
    }
    Ok(())
}

struct BoltMeta {
    page: u64,
    root: u64,
    transaction: u64,
}

/// Reads the meta page at `at`; `None` if it is invalid.
fn meta(file: &File, at: u64) -> Option<BoltMeta> {
    let mut page = [0; HEADER + META + 8];
    file.read_exact_at(&mut page, at).ok()?;
    let meta = &page[HEADER..];
    let is_whole = number_64(meta, META).ok()? == checksum(&meta[..META]);
    let is_known = number_32(meta, 0).ok()? == MAGIC && number_32(meta, 4).ok()? == VERSION;
    (is_whole && is_known).then_some(BoltMeta {
        page: u64::from(number_32(meta, 8).ok()?),
        root: number_64(meta, 16).ok()?,
        transaction: number_64(meta, 48).ok()?,
    })
}

/// FNV-1a.
fn checksum(bytes: &[u8]) -> u64 {
    let start = 0xcbf2_9ce4_8422_2325;
    let mixed = |sum: u64, byte: &u8| (sum ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    bytes.iter().fold(start, mixed)
}

fn bytes(page: &[u8], at: usize, length: usize) -> io::Result<&[u8]> {
    let end = at.checked_add(length);
    let found = end.and_then(|end| page.get(at..end));
    found.ok_or_else(|| corrupt("an element past the end of its page"))
}

fn number_16(page: &[u8], at: usize) -> io::Result<u16> {
    Ok(u16::from_le_bytes(array(page, at)?))
}

fn number_32(page: &[u8], at: usize) -> io::Result<u32> {
    Ok(u32::from_le_bytes(array(page, at)?))
}

fn number_64(page: &[u8], at: usize) -> io::Result<u64> {
    Ok(u64::from_le_bytes(array(page, at)?))
}

fn array<const N: usize>(page: &[u8], at: usize) -> io::Result<[u8; N]> {
    let found = bytes(page, at, N)?.try_into();
    found.map_err(|_| corrupt("an element past the end of its page"))
}

fn corrupt(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A leaf page with inline buckets.
    fn leaf(id: u64, items: &[(&str, BoltTestNode)]) -> Vec<u8> {
        let mut page = [&id.to_le_bytes()[..], &LEAF.to_le_bytes()].concat();
        page.extend(u16::try_from(items.len()).unwrap().to_le_bytes());
        page.extend([0; 4]);
        let mut content = Vec::new();
        for (index, (key, node)) in items.iter().enumerate() {
            let (is_bucket, value) = match node {
                BoltTestNode::Value(value) => (0, value.as_bytes().to_vec()),
                BoltTestNode::Bytes(value) => (0, value.to_vec()),
                BoltTestNode::Bucket(items) => (1, [vec![0; 16], leaf(0, items)].concat()),
            };
            let offset = (items.len() - index) * ELEMENT + content.len();
            for number in [is_bucket, offset, key.len(), value.len()] {
                page.extend(u32::try_from(number).unwrap().to_le_bytes());
            }
            content.extend([key.as_bytes(), &value].concat());
        }
        [page, content].concat()
    }

    /// A value, or a bucket.
    pub(in super::super) enum BoltTestNode {
        Value(&'static str),
        Bytes(&'static [u8]),
        Bucket(Vec<(&'static str, BoltTestNode)>),
    }

    /// A database with one page of content.
    pub(in super::super) fn database(items: &[(&str, BoltTestNode)]) -> Vec<u8> {
        const PAGE: usize = 4096;
        let mut file = Vec::new();
        for transaction in [1u64, 2] {
            let mut meta = Vec::new();
            for number in [MAGIC, VERSION, 4096, 0] {
                meta.extend(number.to_le_bytes());
            }
            // The root page and its sequence, the free list, the high-water mark.
            for number in [transaction + 1, 0, 0, 4, transaction] {
                meta.extend(number.to_le_bytes());
            }
            meta.extend(checksum(&meta).to_le_bytes());
            file.extend([0; HEADER]);
            file.extend(meta);
            file.resize(file.len().next_multiple_of(PAGE), 0);
        }
        // The state before the last transaction.
        file.extend(leaf(2, &[]));
        file.resize(3 * PAGE, 0);
        file.extend(leaf(3, items));
        file.resize(4 * PAGE, 0);
        file
    }

    fn everything(
        database: &BoltDatabase,
        bucket: &BoltBucket,
        depth: u32,
    ) -> io::Result<Vec<String>> {
        let mut found = Vec::new();
        for (key, item) in database.items(bucket)? {
            let key = String::from_utf8_lossy(&key).into_owned();
            match item {
                BoltItem::Value(value) => {
                    found.push(format!("{key}={}", String::from_utf8_lossy(&value)));
                }
                BoltItem::Bucket(_) if depth == 0 => {}
                BoltItem::Bucket(bucket) => {
                    let inner = everything(database, &bucket, depth - 1)?;
                    found.extend(inner.iter().map(|inner| format!("{key}/{inner}")));
                }
            }
        }
        Ok(found)
    }

    #[test]
    fn reads_buckets_and_survives_corruption() {
        let inner = BoltTestNode::Bucket(vec![
            ("b", BoltTestNode::Value("2")),
            ("c", BoltTestNode::Bucket(vec![])),
        ]);
        let bytes = database(&[("a", BoltTestNode::Value("1")), ("d", inner)]);
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("meta.db");
        let read = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            let (database, root) = BoltDatabase::open(&path)?;
            everything(&database, &root, 4)
        };
        assert_eq!(read(&bytes).unwrap(), ["a=1", "d/b=2"]);
        darner_mutate::each("bolt-databases", &[&bytes], |bytes| drop(read(bytes)));
    }
}
