//! The mirror: a registry front end on every node that serves images and files from the node's
//! disk, from peers and, as a last resort, from the upstream registry.
//!
//! [`server`] connects the parts. [`control`] carries out the manager's orders. [`frontends`] parse requests and send
//! responses. [`content`] resolves names, authorises reads, and downloads content. Each of these layers uses only those
//! after it.
//!
//! Content comes from peers ([`darner_mirror_swarm`]), a site's [`relay`] or a registry ([`darner_mirror_upstream`]), and
//! goes into [`darner_mirror_store`]. The names of those crates begin with this one's, so that the log filter
//! `darner_mirror=debug` covers them.
//!
//! A request for a layer that the node lacks takes this path:
//!
//! | function | in | does |
//! |---|---|---|
//! | `AllRoutes::answer` | `frontends/clients.rs` | picks the front end by the path |
//! | `serve`, `serve_api`, `serve_content` | `frontends/registry/serve.rs` | handle logins, parse the request, wait for a permit |
//! | `ContentService::resolve` | `content/service/resolve.rs` | checks blocks and access; returns a `Descriptor` |
//! | `send`, `send_blob` | `frontends/registry/serve.rs` | add the registry's headers |
//! | `respond`, `respond_with_bytes` | `frontends/respond.rs` | answer conditions and ranges |
//! | `ContentService::open`, `open_spans`, `span_source` | `content/service/open.rs` | choose the store or a download |
//! | `find_or_download` | `content/service.rs` | picks the public or the private store |
//! | `Downloads::find_or_start` | `content/downloads.rs` | joins the download, or reserves room and starts it |
//! | `run`, `download` | `content/downloads/driver.rs` | pass events to `DownloadState::apply`, and carry out its actions |
//! | `subscribe` and `fetch`, or `read` | `content/downloads/fetch.rs`, `read.rs` | get pieces from a parent, or from upstream |
//! | `PartialContent::write` | the store's `partial/write.rs` | checks and writes a piece |
//! | `DownloadFollower::span` | `content/downloads/follower.rs` | hands it to the response |
//! | `finish` | `content/downloads/driver.rs` | checks the digest, and commits to the store |

pub mod content;
mod control;
pub mod frontends;
pub mod relay;
pub mod server;
