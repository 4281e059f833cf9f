//! Images and files: their names, access control, and their bytes on this node.
//!
//! [`service`] is the way in. It uses [`names`], which finds out what anonymous clients get, [`access`], which
//! authorises reads of private content, and [`downloads`], which brings a blob to the store once for all clients
//! that wait for it. [`sharing`] decides which other nodes get private blobs.

pub mod access;
pub(crate) mod bases;
pub(crate) mod blocked;
pub mod downloads;
pub(crate) mod files;
mod flights;
pub(crate) mod held_manifest;
pub(crate) mod holdings;
pub mod imports;
pub(crate) mod lifetimes;
pub mod names;
pub(crate) mod observer;
mod own_thread;
pub(crate) mod patches;
pub(crate) mod prefetch;
pub(crate) mod pulls;
pub(crate) mod relay_service;
pub(crate) mod relayed;
pub(crate) mod removal;
pub(crate) mod repair;
pub(crate) mod runtime;
pub(crate) mod sample;
pub(crate) mod senders;
pub(crate) mod served_from;
pub(crate) mod service;
pub(crate) mod sharing;
pub(crate) mod sites;
