//! The first digits of a digest, as tables print them. Pure.

use darner_proto::digest::Digest;

/// Fewer digits would match some layer of a large catalog by chance.
const MIN_DIGITS: usize = 6;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DigestPrefix {
    algorithm: Option<String>,
    digits: Vec<u8>,
}

impl DigestPrefix {
    /// Reads `sha256:11fbd8904abe` or `11fbd8904abe`, up to the whole digest.
    pub fn parse(text: &str) -> Option<Self> {
        let (algorithm, hex) = match text.split_once(':') {
            Some((name @ ("sha256" | "sha512" | "file"), hex)) => (Some(name.to_owned()), hex),
            _ => (None, text),
        };
        let digits = hex
            .chars()
            .map(|digit| u8::try_from(digit.to_digit(16)?).ok());
        let digits: Vec<_> = digits.collect::<Option<_>>()?;
        (digits.len() >= MIN_DIGITS).then_some(Self { algorithm, digits })
    }

    /// Allocates nothing, since a search compares every blob under the catalog's lock.
    pub fn matches(&self, digest: &Digest) -> bool {
        let digits = digest
            .hash()
            .iter()
            .flat_map(|byte| [byte >> 4, byte & 0xf]);
        digits
            .take(self.digits.len())
            .eq(self.digits.iter().copied())
            && self
                .algorithm
                .as_deref()
                .is_none_or(|it| it == digest.algorithm())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_matches_the_digests_whose_text_starts_with_it() {
        let digest = Digest::sha256(b"");
        let (whole, hex) = (digest.to_string(), digest.hex());
        let forms = [&whole, &whole[..19], &hex[..7], "sha512:e3b0c44298fc"];
        darner_mutate::each_text("digest-prefixes", &forms, |text| {
            if let Some(prefix) = DigestPrefix::parse(text) {
                let text = text.to_lowercase();
                let expected = whole.starts_with(&text) || hex.starts_with(&text);
                assert_eq!(prefix.matches(&digest), expected, "{text}");
            }
        });
    }
}
