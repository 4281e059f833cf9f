//! Reads gzip without computing its CRC, which would take a tenth of the inflating thread's time.
//! The diffID covers the same bytes.

use std::io::{self, BufRead, Read};

use flate2::bufread::{DeflateDecoder, GzDecoder};

/// The CRC and the length that end a member.
const TRAILER: usize = 8;

/// Reads all members, as containerd does. Parallel compressors and eStargz write many.
pub(crate) struct GzipReader<R> {
    /// `None` after the last member or an error.
    member: Option<DeflateDecoder<R>>,
}

impl<R: BufRead> GzipReader<R> {
    pub(crate) fn new(source: R) -> io::Result<Self> {
        Ok(Self {
            member: Some(begin_member(source)?),
        })
    }
}

fn begin_member<R: BufRead>(source: R) -> io::Result<DeflateDecoder<R>> {
    // It reads the header at once, and no further byte.
    let header = GzDecoder::new(source);
    if header.header().is_none() {
        return Err(io::Error::other("a gzip header is invalid"));
    }
    Ok(DeflateDecoder::new(header.into_inner()))
}

impl<R: BufRead> Read for GzipReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !buffer.is_empty()
            && let Some(mut member) = self.member.take()
        {
            let length = member.read(buffer)?;
            if length > 0 {
                self.member = Some(member);
                return Ok(length);
            }
            let mut source = member.into_inner();
            source.read_exact(&mut [0; TRAILER])?;
            if !source.fill_buf()?.is_empty() {
                self.member = Some(begin_member(source)?);
            }
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufReader, Write as _};

    use flate2::bufread::MultiGzDecoder;
    use flate2::{Compression, GzBuilder};

    use super::*;

    fn members() -> Vec<u8> {
        let mut packed = Vec::new();
        for text in ["first ", "", "last"] {
            let header = GzBuilder::new().filename("a").comment("b").extra([1, 2]);
            let mut member = header.write(&mut packed, Compression::fast());
            member.write_all(text.as_bytes()).unwrap();
        }
        packed
    }

    fn read(packed: &[u8], at_once: usize) -> io::Result<Vec<u8>> {
        let mut plain = Vec::new();
        GzipReader::new(BufReader::with_capacity(at_once, packed))?.read_to_end(&mut plain)?;
        Ok(plain)
    }

    #[test]
    fn all_members_are_read_and_nothing_may_be_missing_or_follow() {
        let packed = members();
        for at_once in [1, 7, 1000] {
            assert_eq!(read(&packed, at_once).unwrap(), b"first last");
            assert!(read(&packed[..packed.len() - 1], at_once).is_err());
            assert!(read(&[&packed[..], &[0; 20]].concat(), at_once).is_err());
        }
    }

    #[test]
    fn only_the_checksum_is_ignored() {
        darner_mutate::each("layer-gzip", &[&members()], |input| {
            let (mut expected, found) = (Vec::new(), read(input, 100));
            match MultiGzDecoder::new(input).read_to_end(&mut expected) {
                Ok(_) => assert_eq!(found.unwrap(), expected),
                Err(error) => assert!(found.is_err() || error.to_string().contains("checksum")),
            }
        });
    }
}
