//! Version 4 of Amazon's signatures in a query, which Google uses too, with other names.

use std::time::Duration;

use darner_service::clock::system_time;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use sha2::{Digest as _, Sha256};

use super::{StorageRequest, hex, is_between};

/// The characters that are percent-encoded in a canonical query.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// A cloud's names for the query parameters and the algorithm.
#[derive(Debug)]
pub(super) struct Dialect {
    /// The beginning of the names, for example `X-Amz`.
    pub(super) prefix: &'static str,
    pub(super) algorithm: &'static str,
}

#[derive(Debug)]
pub(super) struct QuerySignature {
    /// The name of the account or key.
    pub(super) signer: String,
    /// The scope of the key.
    pub(super) scope: String,
    /// The signed text.
    pub(super) text: String,
    /// In hexadecimal.
    pub(super) signature: String,
}

impl Dialect {
    /// The signature of a request to `host`, if it is complete and has not expired.
    pub(super) fn signature(&self, request: &StorageRequest, host: &str) -> Option<QuerySignature> {
        let parameter = |name: &str| request.query_parameter(&format!("{}-{name}", self.prefix));
        let (signer, scope) = parameter("Credential").split_once('/')?;
        let date = parameter("Date");
        let is_valid = parameter("Algorithm") == self.algorithm
            && parameter("SignedHeaders") == "host"
            && is_unexpired(date, parameter("Expires").parse().ok()?)?;
        let canonical = format!(
            "{}\n{}\n{}\nhost:{host}\n\nhost\nUNSIGNED-PAYLOAD",
            request.method,
            request.path,
            self.query(request)
        );
        let canonical = hex(&Sha256::digest(canonical));
        is_valid.then(|| QuerySignature {
            signer: signer.to_owned(),
            scope: scope.to_owned(),
            text: format!("{}\n{date}\n{scope}\n{canonical}", self.algorithm),
            signature: parameter("Signature").to_owned(),
        })
    }

    /// The sorted query without the signature.
    fn query(&self, request: &StorageRequest) -> String {
        let signature = format!("{}-Signature", self.prefix);
        let pairs = request.query.iter().filter(|(name, _)| **name != signature);
        let encoded = |text| utf8_percent_encode(text, ENCODED);
        let mut pairs: Vec<_> = pairs
            .map(|(name, value)| format!("{}={}", encoded(name), encoded(value)))
            .collect();
        pairs.sort_unstable();
        pairs.join("&")
    }
}

/// Whether now is within `seconds` after a date like `20260101T000000Z`.
fn is_unexpired(date: &str, seconds: u64) -> Option<bool> {
    let (day, time) = date.split_once('T')?;
    let part = |text: &str, from, to| text.get(from..to).map(str::to_owned);
    let from = format!(
        "{}-{}-{}T{}:{}:{}Z",
        part(day, 0, 4)?,
        part(day, 4, 6)?,
        part(day, 6, 8)?,
        part(time, 0, 2)?,
        part(time, 2, 4)?,
        part(time, 4, 6)?
    );
    let to = humantime::parse_rfc3339(&from).ok()? + Duration::from_secs(seconds);
    Some(is_between(
        system_time(),
        &from,
        &humantime::format_rfc3339(to).to_string(),
    ))
}
