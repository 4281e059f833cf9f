//! Which registries count as the senders of content that this node did not read itself.

use darner_mirror_peer_client::peers::SENDERS;
use darner_mirror_store::{ContentStore, Senders};
use darner_mirror_upstream::serves_models;
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto::peer::ResolveReply;
use darner_proto::wire;
use http::HeaderValue;
use prost::Message as _;

/// The senders that another node has stated in the header of a response.
pub fn stated_senders(
    header: Option<&HeaderValue>,
    store: &ContentStore,
    digest: &Digest,
) -> Senders {
    match header {
        Some(value) => value
            .to_str()
            .ok()
            .and_then(|text| text.parse().ok())
            .unwrap_or_default(),
        None => unrecorded_senders(store, digest),
    }
}

/// For bytes from a node that names no senders, or from an interrupted download.
pub fn unrecorded_senders(store: &ContentStore, digest: &Digest) -> Senders {
    match store.listed(digest) {
        Some(_) => Senders::default(),
        None => Senders::PRESUMED,
    }
}

/// The Hub sends no manifests: nodes make them from its lists of files, so a publisher cannot
/// choose their digests.
pub fn is_manifest_proved(store: &ContentStore, repository: &Repository, digest: &Digest) -> bool {
    serves_models(&repository.registry) || store.is_sent_by(&repository.registry, digest)
}

/// The headers and the body of the response to another node's look-up.
pub fn resolve_response(
    store: &ContentStore,
    reply: &ResolveReply,
) -> ([(&'static str, String); 1], Vec<u8>) {
    let senders = match reply {
        ResolveReply::Found(found) => store.senders(&found.digest).to_string(),
        _ => String::new(),
    };
    (
        [(SENDERS, senders)],
        wire::ResolveReply::from(reply).encode_to_vec(),
    )
}
