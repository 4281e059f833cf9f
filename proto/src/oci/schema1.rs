//! Signed manifests of Docker's schema 1. Their digest is that of their *payload*: the document
//! without its signatures.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Deserialize;

use super::ManifestShape;
use super::media_type::{SCHEMA1_SIGNED, SCHEMA1_UNSIGNED};
use crate::digest::Digest;

#[derive(Deserialize)]
struct SignedJson {
    signatures: Vec<SignatureJson>,
}

#[derive(Deserialize)]
struct SignatureJson {
    protected: String,
}

/// The payload is the first `format_length` bytes of the document, followed by `format_tail`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ProtectedJson {
    format_length: usize,
    format_tail: String,
}

/// The digest by which registries and clients know a manifest that is stored as `stored`.
pub fn manifest_digest(stored: Digest, media_type: &str, bytes: &[u8]) -> Digest {
    let payload = (media_type == SCHEMA1_SIGNED).then(|| signed_payload(bytes));
    payload.flatten().map_or(stored, |it| Digest::sha256(&it))
}

/// The bytes whose digest names a signed manifest; `None` for every other document. Clients check
/// the signatures.
pub fn signed_payload(bytes: &[u8]) -> Option<Vec<u8>> {
    if ManifestShape::of(bytes)?.media_type() != Some(SCHEMA1_SIGNED) {
        return None;
    }
    let decoded = |text: &str| URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok();
    let signed: SignedJson = serde_json::from_slice(bytes).ok()?;
    let protected = decoded(&signed.signatures.first()?.protected)?;
    let protected: ProtectedJson = serde_json::from_slice(&protected).ok()?;
    let head = bytes.get(..protected.format_length)?;
    let payload = [head, &decoded(&protected.format_tail)?].concat();
    // Otherwise the tail could be any content, and the document would pass for it.
    let is_closing = payload[head.len()..].trim_ascii() == b"}";
    let is_schema1 = ManifestShape::of(&payload)?.media_type() == Some(SCHEMA1_UNSIGNED);
    (is_closing && is_schema1).then_some(payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAYLOAD: &str = "{\"schemaVersion\": 1, \"fsLayers\": []\n}";

    fn signed(length: usize, tail: &str) -> String {
        let tail = URL_SAFE_NO_PAD.encode(tail);
        let protected = format!(r#"{{"formatLength":{length},"formatTail":"{tail}"}}"#);
        let protected = URL_SAFE_NO_PAD.encode(protected);
        let head = &PAYLOAD[..PAYLOAD.len() - 2];
        format!("{head}, \"signatures\": [{{\"protected\": \"{protected}\"}}]\n}}")
    }

    #[test]
    fn the_payload_is_the_document_without_its_signatures() {
        let payload = |document: &str| signed_payload(document.as_bytes());
        let whole = signed(PAYLOAD.len() - 2, "\n}");
        assert_eq!(payload(&whole).as_deref(), Some(PAYLOAD.as_bytes()));
        assert_eq!(payload(PAYLOAD), None);
        assert_eq!(payload(&signed(1 << 40, "\n}")), None);
        assert_eq!(payload(&signed(0, PAYLOAD)), None);
    }

    #[test]
    fn mutated_signed_manifests_give_a_shorter_payload_or_none() {
        let good = signed(PAYLOAD.len() - 2, "\n}");
        darner_mutate::each("signed-manifests", &[good.as_bytes()], |bytes| {
            assert!(signed_payload(bytes).is_none_or(|payload| payload.len() < bytes.len()));
        });
    }
}
