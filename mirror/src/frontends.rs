//! The servers for clients and peers.
//!
//! A front end parses a request, calls the [content service](crate::content::service) and formats the answer: [`registry`],
//! [`models`], [`files`], [`peers`] for other nodes, and [`sites`] on a relay. Each is an axum router. [`respond`] and
//! [`accounting`] are what they share.
//!
//! Front ends do not use each other, except to hand on a whole request, and for the few helpers that
//! `e2e/tests/e2e/layering.rs` lists.

pub(crate) mod accounting;
pub mod diagnosis;
pub(crate) mod fast_unpack;
pub mod files;
pub(crate) mod imports;
pub(crate) mod models;
pub(crate) mod operator;
pub mod peers;
pub mod proxy;
pub(crate) mod records;
pub(crate) mod refusal;
pub mod registry;
pub(crate) mod respond;
pub(crate) mod sites;
pub(crate) mod subtree;
