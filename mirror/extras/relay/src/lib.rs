//! Both ends of the link between an edge site and its relay: a mirror near the registries, which
//! sends layers whole or as patches.
//!
//! The relay is one more place from which a lease holder reads a blob, ahead of the registry. It
//! gets only names of blobs, never a client's credentials. For a private blob the site proves the
//! same key as to its peers. Names and access are checked at the registry as ever, and the digest
//! confirms all that the relay sends.
//!
//! | module | its job |
//! |---|---|
//! | [`plan`] | decides between a patch, the whole blob and the registry |
//! | [`source`], [`client`] | carry that out for one download |
//! | [`bases`] | finds the old images in the site |
//! | [`routes`], [`service`], [`patches`], [`ledger`] | the relay: checks access, makes each patch once, and counts what it sends |
//! | [`darner_patch`] | the format of a patch |
//! | [`darner_service_identity::relay`] | keys and TLS |

pub mod bases;
pub mod client;
pub mod ledger;
pub mod patches;
mod plan;
mod request;
pub mod routes;
pub mod service;
pub mod source;
