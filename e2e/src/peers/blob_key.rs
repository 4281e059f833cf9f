//! The key of a private blob, derived here once more: nodes of different versions must agree on it.

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use darner_proto::digest::Digest;
use darner_service_identity::TlsSessionId;

use crate::registry::upstream::NAME;

/// The sample is the end of a blob.
pub const SAMPLE: u64 = 2048;

#[derive(Debug)]
pub struct BlobKey([u8; 32]);

impl BlobKey {
    pub fn derive(digest: &Digest, size: u64, sample: &[u8]) -> Self {
        let (offset, size) = ((size - SAMPLE).to_be_bytes(), size.to_be_bytes());
        let parts = [NAME.as_bytes(), &digest.to_wire(), &size, &offset, sample];
        Self(mac(b"darner private blob v1", &parts))
    }

    pub fn task(&self) -> Digest {
        Digest::private_task(&mac(&self.0, &[b"task"]))
    }

    pub fn child_proof(&self, session: &TlsSessionId) -> String {
        STANDARD_NO_PAD.encode(mac(&self.0, &[b"child", &session.0]))
    }

    pub fn site_proof(&self, session: &TlsSessionId) -> String {
        STANDARD_NO_PAD.encode(mac(&self.0, &[b"site", &session.0]))
    }
}

fn mac(key: &[u8], parts: &[&[u8]]) -> [u8; 32] {
    let with_length = |part: &&[u8]| [&(part.len() as u64).to_be_bytes()[..], part].concat();
    let message: Vec<_> = parts.iter().flat_map(with_length).collect();
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), &message);
    std::array::from_fn(|at| tag.as_ref()[at])
}
