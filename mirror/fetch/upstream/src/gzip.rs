//! Decompresses JSON documents that arrive gzipped although we did not ask for that. Caches in
//! front of registries replay responses to other clients. Container clients always accept gzip, so
//! they never notice.

use std::io::Read as _;

use bytes::Bytes;
use flate2::read::MultiGzDecoder;

const MAGIC: [u8; 2] = [0x1f, 0x8b];

/// The decompressed document; `None` if it exceeds `limit` bytes. Input that is not valid gzip is
/// returned unchanged.
pub fn unpacked(document: Bytes, limit: usize) -> Option<Bytes> {
    if !document.starts_with(&MAGIC) {
        return Some(document);
    }
    let mut whole = Vec::new();
    let decoder = MultiGzDecoder::new(&*document);
    match decoder.take(limit as u64 + 1).read_to_end(&mut whole) {
        Ok(length) if length > limit => None,
        Ok(_) => Some(whole.into()),
        Err(_) => Some(document),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    fn packed(document: &[u8]) -> Bytes {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(document).unwrap();
        encoder.finish().unwrap().into()
    }

    #[test]
    fn only_gzip_is_unpacked_and_not_beyond_the_limit() {
        for document in [&b"{}"[..], b"", b"\x1f", b"\x1f\x8bno gzip"] {
            let document = Bytes::from_static(document);
            assert_eq!(unpacked(document.clone(), 9), Some(document));
        }
        assert_eq!(unpacked(packed(b"[1, 2, 3]"), 9).unwrap(), "[1, 2, 3]");
        assert_eq!(unpacked(packed(&[b' '; 1 << 20]), 9), None);
        let cut = packed(b"[1, 2, 3]").slice(..12);
        assert_eq!(unpacked(cut.clone(), 9), Some(cut));
    }
}
