//! The messages between a site and its relay: JSON, in a `POST`. Pure.

use std::ops::Range;
use std::time::Duration;

use darner_mirror_limits::relay::MAX_BASES;
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use serde::{Deserialize, Serialize};

pub(crate) const PATH: &str = "/relay/v1";
pub(crate) const PING_PATH: &str = "/relay/v2";
/// The response header of a patch: a JSON list of the positions in the request of the layers that
/// make up its base.
pub(crate) const BASES: &str = "darner-bases";
pub(crate) const MAX_MESSAGE: usize = 32 << 10;
/// The relay answers within this time, whatever its registry does.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(8);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayRequest {
    pub(crate) repository: Repository,
    pub(crate) digest: Digest,
    /// Of the keys of those blobs in the request that are private, for this TLS session.
    pub(crate) proofs: Vec<String>,
    pub(crate) kind: RelayRequestKind,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RelayRequestKind {
    /// These bytes of the blob. No bytes ask only whether the relay would send it.
    Blob { range: Range<u64> },
    /// The segments that rebuild these bytes from the layers of the site's old images, the
    /// likeliest first. They come as they are made, and may end early. If the first is not there,
    /// the answer is a [`PatchOffer`].
    Segments {
        bases: Vec<Digest>,
        format: u8,
        range: Range<u64>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PatchOffer {
    Later,
    Never,
}

impl RelayRequest {
    pub(crate) fn parse(json: &[u8]) -> Option<Self> {
        let request: Self = serde_json::from_slice(json).ok()?;
        let is_valid = match &request.kind {
            RelayRequestKind::Blob { range } => range.start <= range.end,
            RelayRequestKind::Segments { bases, range, .. } => {
                bases.len() <= MAX_BASES && range.start < range.end
            }
        };
        (is_valid && request.proofs.len() <= 1 + MAX_BASES).then_some(request)
    }

    pub(crate) fn to_json(&self) -> Vec<u8> {
        // It has only texts and numbers.
        serde_json::to_vec(self).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requests() -> [String; 2] {
        let digest = Digest::sha256(b"");
        [
            r#"{"blob":{"range":{"start":1,"end":2}}}"#.to_owned(),
            format!(r#"{{"segments":{{"bases":["{digest}"],"format":1,"range":{{"start":1,"end":2}}}}}}"#),
        ]
        .map(|kind| format!(r#"{{"repository":"r.example/team/app","digest":"{digest}","proofs":["x"],"kind":{kind}}}"#))
    }

    #[test]
    fn requests_keep_their_form_and_their_limits() {
        for json in requests() {
            let request = RelayRequest::parse(json.as_bytes()).unwrap();
            assert_eq!(request.to_json(), json.as_bytes());
            let many = json.replace(r#"["x"]"#, &format!("{:?}", ["x"; 2 + MAX_BASES]));
            assert_eq!(RelayRequest::parse(many.as_bytes()), None);
        }
        let backwards = requests()[0].replace(r#""start":1"#, r#""start":3"#);
        assert_eq!(RelayRequest::parse(backwards.as_bytes()), None);
    }

    #[test]
    fn mutated_requests_are_refused_or_mean_the_same_again() {
        let requests = requests();
        let good = requests.each_ref().map(|json| json.as_bytes());
        darner_mutate::each("relay-requests", &good, |json| {
            if let Some(request) = RelayRequest::parse(json) {
                assert_eq!(RelayRequest::parse(&request.to_json()), Some(request));
            }
        });
    }
}
