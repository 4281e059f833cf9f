//! The mirror: a registry front end on every node that serves images and files from the node's
//! disk, from peers and, as a last resort, from the upstream registry.
//!
//! This crate assembles those in its folder. [`server`] connects the pull path and plugs the extras into it, [`control`]
//! carries out the manager's orders, and [`runtime`] follows containerd's content. The crates' names begin with this one's, so
//! that the log filter `darner_mirror=debug` covers them.
//!
//! A request for a layer that the node lacks takes this path:
//!
//! | function | in | does |
//! |---|---|---|
//! | `distribution_api` | `registry/src/routes.rs` | routes the request |
//! | `identify`, `admit` | `registry/src/identify.rs`, `frontend/src/layers/admission.rs` | parse it, and wait for a permit |
//! | `ContentService::resolve` | `content/src/resolve.rs` | checks blocks and access; returns a `Descriptor` |
//! | `send`, `send_blob` | `registry/src/serve.rs` | add the registry's headers |
//! | `respond`, `respond_with_bytes` | `frontend/src/respond.rs` | answer conditions and ranges |
//! | `ContentService::open`, `open_spans`, `span_source` | `content/src/open.rs` | choose the store or a download |
//! | `find_or_download` | `content/src/lib.rs` | picks the public or the private store |
//! | `Downloads::find_or_start` | `download/src/lib.rs` | joins the download, or reserves room and starts it |
//! | `run`, `download` | `download/src/driver.rs` | pass events to `DownloadState::apply`, and carry out its actions |
//! | `subscribe` and `fetch`, or `read` | `download/src/fetch.rs`, `read.rs` | get pieces from a parent, or from upstream |
//! | `PartialContent::write` | `store/src/partial/write.rs` | checks and writes a piece |
//! | `DownloadFollower::span` | `download/src/follower.rs` | hands it to the response |
//! | `finish` | `download/src/driver.rs` | checks the digest, and commits to the store |

mod control;
pub mod frontends;
mod runtime;
pub mod server;
#[cfg(test)]
mod tests;
