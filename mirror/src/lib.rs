//! The mirror: a registry front end on every node that serves images and files from the node's
//! disk, from peers and, as a last resort, from the upstream registry.
//!
//! The folders beside this crate follow a pull: `accept` takes the request, `decide` finds out what
//! the client gets, `fetch` downloads it, and `store` keeps it. `extras` has the features that plug
//! into that path.
//!
//! This crate assembles them. [`server`] connects the pull path and plugs the extras into it,
//! [`control`] carries out the manager's orders, and [`runtime`] follows containerd's content. The
//! crates' names begin with this one's, so that the log filter `darner_mirror=debug` covers them.
//!
//! A request for a layer that the node lacks takes this path:
//!
//! | function | in | does |
//! |---|---|---|
//! | `distribution_api` | `accept/registry-api/src/routes.rs` | routes the request |
//! | `serve`, `answer_call` | `accept/registry-api/src/serve.rs` | parse it, and wait for a permit |
//! | `ContentService::resolve` | `decide/content/src/name_request.rs` | checks blocks and access; returns a `Descriptor` |
//! | `send`, `send_blob` | `accept/registry-api/src/serve.rs` | add the registry's headers |
//! | `respond`, `respond_with_bytes` | `accept/middleware/src/respond.rs` | answer conditions and ranges |
//! | `ContentService::open`, `open_spans`, `span_source` | `decide/content/src/open.rs` | choose the store or a download |
//! | `find_or_download` | `decide/content/src/lib.rs` | picks the public or the private store |
//! | `Downloads::find_or_start` | `fetch/download/src/lib.rs` | joins the download, or reserves room and starts it |
//! | `run`, `download` | `fetch/download/src/driver.rs` | pass events to `DownloadState::apply`, and carry out its actions |
//! | `subscribe` and `fetch`, or `read` | `fetch/download/src/fetch.rs`, `read.rs` | get pieces from a parent, or from upstream |
//! | `PartialContent::write` | `store/src/partial/write.rs` | checks and writes a piece |
//! | `DownloadFollower::span` | `fetch/download/src/follower.rs` | hands it to the response |
//! | `finish` | `fetch/download/src/driver.rs` | checks the digest, and commits to the store |
//!
//! A `HEAD` for a tag takes this path:
//!
//! | function | in | does |
//! |---|---|---|
//! | `serve_at_entry` | `accept/registry-api/src/entries.rs` | knows which of the runtime's two tries this is |
//! | `ResolveCall::decide` | `decide/content/src/name_request/call.rs` | takes the following steps |
//! | `race_registry_and_time` | `decide/content/src/name_request/wait.rs` | limits the wait for the client's own request, or for the look-up |
//! | `race_owners_and_registry` | `decide/name-lookup/src/names/lookup.rs` | overtakes a seed that takes long for the look-up |
//! | `pass_on` | `decide/content/src/name_request/response.rs` | lets a success stand, and has a refusal judged |
//! | `cover` | `decide/content/src/name_request/held.rs` | after a failure, searches the cluster and chooses a record |
//! | `send_to_registry` | `accept/registry-api/src/entries.rs` | has the runtime try the registry before it gets a held tag |

mod control;
pub mod local_api;
mod runtime;
pub mod server;
#[cfg(test)]
mod tests;
