//! Corrects the library's signatures for Azure. The library still chooses the key.
//!
//! - It signs URL-encoded names, so Azure would refuse names with spaces or non-ASCII letters.
//! - Its signatures and delegation keys start now, so Azure would refuse them while its clock is
//!   behind this machine's.
//! - It signs only for the live blob, not for a version or snapshot.

use std::borrow::Cow;
use std::time::Duration;

use aws_lc_rs::hmac;
use object_store::client::{
    CryptoProvider, DigestAlgorithm, DigestContext, HmacContext, HttpRequest, Signer,
    SigningAlgorithm,
};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use reqwest::Url;

use super::super::ObjectVersion;
use super::super::storage::add_version;

/// The index and the prefix of the signed line that names the blob.
const NAME: usize = 3;
const NAME_PREFIX: &str = "/blob/";
/// The index of the signed line with the start.
const START: usize = 1;
/// The number of signed lines from the kind of resource to the end. The version follows the kind.
const FROM_RESOURCE: usize = 8;
/// The difference between clocks that Azure advises to allow for.
const CLOCK_SKEW: Duration = Duration::from_secs(15 * 60);

/// The signing that Azure needs.
#[derive(Debug, Default)]
pub(super) struct Signing {
    version: Mutex<Option<ObjectVersion>>,
}

impl Signing {
    /// Sets the version that the next URL is signed for.
    pub(super) fn set_version(&self, version: Option<&ObjectVersion>) {
        *self.version.lock() = version.cloned();
    }
}

impl CryptoProvider for Signing {
    fn digest(&self, _: DigestAlgorithm) -> object_store::Result<Box<dyn DigestContext>> {
        Err(not_needed("digests"))
    }

    fn hmac(
        &self,
        algorithm: DigestAlgorithm,
        secret: &[u8],
    ) -> object_store::Result<Box<dyn HmacContext>> {
        if algorithm != DigestAlgorithm::Sha256 {
            return Err(not_needed("digests other than SHA-256"));
        }
        Ok(Box::new(Signature {
            key: hmac::Key::new(hmac::HMAC_SHA256, secret),
            version: self.version.lock().clone(),
            text: Vec::new(),
            signature: Vec::new(),
        }))
    }

    fn sign(&self, _: SigningAlgorithm, _: &[u8]) -> object_store::Result<Box<dyn Signer>> {
        Err(not_needed("RSA"))
    }
}

/// These operations are only needed for other clouds and for client-provided encryption keys.
fn not_needed(what: &str) -> object_store::Error {
    object_store::Error::NotSupported {
        source: format!("{what} at Azure").into(),
    }
}

struct Signature {
    key: hmac::Key,
    version: Option<ObjectVersion>,
    text: Vec<u8>,
    signature: Vec<u8>,
}

impl HmacContext for Signature {
    fn update(&mut self, data: &[u8]) {
        self.text.extend_from_slice(data);
    }

    fn finish(&mut self) -> object_store::Result<&[u8]> {
        let text = String::from_utf8_lossy(&self.text);
        let tag = hmac::sign(
            &self.key,
            corrected(&text, self.version.as_ref()).as_bytes(),
        );
        self.signature = tag.as_ref().to_vec();
        Ok(&self.signature)
    }
}

/// Corrects the string to sign. Request signatures have a number or nothing in the line of the
/// name, and stay unchanged.
fn corrected<'a>(text: &'a str, version: Option<&'a ObjectVersion>) -> Cow<'a, str> {
    let mut lines: Vec<_> = text.split('\n').map(Cow::Borrowed).collect();
    match lines.get_mut(NAME) {
        Some(line) if line.starts_with(NAME_PREFIX) => {
            let name = percent_decode_str(line).decode_utf8_lossy().into_owned();
            *line = name.into();
            lines[START] = earlier(&lines[START]).into();
            if let Some((version, at)) = version.zip(lines.len().checked_sub(FROM_RESOURCE)) {
                (lines[at], lines[at + 1]) = (resource(version).into(), version.id.as_str().into());
            }
            lines.join("\n").into()
        }
        _ => text.into(),
    }
}

/// The kind of resource in the signature of a version.
fn resource(version: &ObjectVersion) -> &'static str {
    match version.kind.parameter {
        "snapshot" => "bs",
        _ => "bv",
    }
}

/// Gives a signed URL the start and the version that [`Signing`] has signed.
pub(super) fn correct_url(url: &mut Url, version: Option<&ObjectVersion>) {
    let pairs = url.query_pairs().into_owned().map(|(name, value)| {
        let value = match (name.as_str(), version) {
            ("st", _) => earlier(&value),
            ("sr", Some(version)) => resource(version).to_owned(),
            _ => value,
        };
        (name, value)
    });
    let pairs: Vec<_> = pairs.collect();
    url.query_pairs_mut().clear().extend_pairs(pairs);
    add_version(url, version);
}

/// Moves the start in a request for a delegation key.
pub(super) fn start_key_early(request: &mut HttpRequest) {
    let body = request
        .body()
        .as_bytes()
        .map(|body| String::from_utf8_lossy(body).into_owned());
    if let Some((before, rest)) = body.as_ref().and_then(|body| body.split_once("<Start>"))
        && let Some((start, after)) = rest.split_once('<')
    {
        *request.body_mut() = format!("{before}<Start>{}<{after}", earlier(start)).into();
    }
}

fn earlier(time: &str) -> String {
    match humantime::parse_rfc3339(time) {
        Ok(time) => humantime::format_rfc3339_seconds(time - CLOCK_SKEW).to_string(),
        Err(_) => time.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_signed_as_they_are() {
        for (given, signed) in [
            (
                "r\nfrom\nto\n/blob/account/container/a%20b/%C3%A9%25\n\nx%20y",
                "r\nfrom\nto\n/blob/account/container/a b/é%\n\nx%20y",
            ),
            (
                "r\nfrom\nto\n/blob/account/c/k\n",
                "r\nfrom\nto\n/blob/account/c/k\n",
            ),
            (
                "GET\n\n\n\n\n/account/c%20d\n",
                "GET\n\n\n\n\n/account/c%20d\n",
            ),
            ("", ""),
        ] {
            assert_eq!(corrected(given, None), signed);
        }
    }
}
