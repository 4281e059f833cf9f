//! What the commands share: their output, common flags, the connection to a mirror, and resumable
//! transfers.
#![allow(
    missing_debug_implementations,
    reason = "types are public only for the crates beside this one"
)]
#![allow(rustdoc::bare_urls, reason = "comments on arguments are help text")]

pub mod created;
pub mod flags;
pub mod http_clients;
pub mod mirror_connection;
pub mod name_list;
pub mod output;
pub mod transfer;
