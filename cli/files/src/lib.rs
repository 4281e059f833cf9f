//! `darner get` and `darner put`: download files and models through a mirror, and put files into
//! the cluster.
#![allow(rustdoc::bare_urls, reason = "comments on arguments are help text")]

pub mod get;
pub mod limits;
pub mod put;
