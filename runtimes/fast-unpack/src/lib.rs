//! Fast unpacking: the privileged process that turns an image's layers into containerd's snapshots
//! while they download.
//!
//! containerd fetches an image's config before its layers, and skips each layer for which it finds
//! a snapshot. So the mirror delays the end of the config, and hands it to this process
//! ([`darner_service::fast_unpack`]).
//!
//! The process trusts nothing from the mirror. containerd must be fetching a config with that
//! digest, and supplies the manifest. A snapshot is committed only after its tar has matched the
//! diffID in the config, and its blob is in the content store. Every error has the same effect:
//! that layer and those above it are left to containerd.
//!
//! ```text
//! server    the mirror's connections
//!  |--> node       whether this node's containerd is suitable
//!  |--> admission  whether a busy node leaves the process enough CPU time to begin
//!  |--> watchdog   when to give up
//!  |--> priority   whether containerd would get more CPU time
//!  '--> job        one image: leases, staging, syncing, and commits in order
//!        |--> image      the layers, from the manifest and the config
//!        |--> board      which images run at once, and layers that several pulls share
//!        |--> transfer   one compressed layer: from its source to the pipeline and the content store
//!        |     '--> blob_writer     writes and commits it under containerd's lock
//!        |            '--> content_files   its file in containerd's directory
//!        '--> pipeline   three threads that inflate, hash and write
//!              |--> gzip      inflates
//!              |--> archive   reads a tar
//!              |--> tree      writes its entries as containerd does for overlayfs
//!              '--> erofs     writes them into one file, as `mkfs.erofs` does
//! containerd   the client for its gRPC API
//! chunks       buffers and readers between threads
//! obstacle     the kinds of errors, for metrics
//! ```
//!
//! A job ends when less than 5 % of the disk is free. Sparse files and names with `..` are left to
//! containerd. If the process is killed, containerd goes on at once, and asks the mirror for the
//! layers that it lacks. If the process is frozen, the layers that it was writing stay locked until
//! it is killed.

mod admission;
mod archive;
mod blob_writer;
mod board;
mod chunks;
mod containerd;
mod content_files;
mod erofs;
mod gzip;
mod image;
mod job;
mod node;
mod obstacle;
mod pipeline;
mod priority;
mod server;
mod transfer;
mod tree;
mod watchdog;

pub use board::MAX_PLACES;
pub use server::{FastUnpackOptions, serve};
