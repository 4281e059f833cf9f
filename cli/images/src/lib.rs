//! Images outside a cluster: [`pull`] writes them to an OCI layout, and [`import`] reads layouts
//! and archives for `darner import`.
#![allow(
    missing_debug_implementations,
    reason = "types are public only for the crates beside this one"
)]
#![allow(rustdoc::bare_urls, reason = "comments on arguments are help text")]

pub mod import;
pub mod limits;
pub mod pull;
