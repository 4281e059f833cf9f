//! The keys under which holders of private content announce themselves. Each is a hash, so a
//! scheduler can only test a guess. Pure.

use darner_proto::digest::Digest;
use darner_proto::name::{Reference, RegistryName, Repository, Tag};

pub(super) fn key(kind: &str, name: std::fmt::Arguments<'_>) -> Digest {
    Digest::sha256(format!("darner outage {kind}\0{name}").as_bytes())
}

/// For a manifest or a blob.
pub(super) fn content(registry: &RegistryName, digest: &Digest) -> Digest {
    key("content", format_args!("{registry}@{digest}"))
}

pub(super) fn tag(repository: &Repository, tag: &Tag) -> Digest {
    key("confirmed", format_args!("{repository}:{tag}"))
}

/// For a name that the node knows as withdrawn.
pub(super) fn objection(repository: &Repository, reference: &Reference) -> Digest {
    key("objection", format_args!("{repository}:{reference}"))
}
