//! Fast unpacking: the privileged process that turns an image's layers into containerd's snapshots while they download.
//!
//! containerd fetches an image's config before its layers, and skips each layer for which it finds a snapshot. So the mirror
//! delays the end of the config, and hands it to this process ([`darner_service::fast_unpack`]).
//!
//! The process trusts nothing from the mirror. containerd must be fetching a config with that digest, and supplies the
//! manifest. A snapshot is committed only after its tar has matched the diffID in the config. Every error has the same
//! effect: that layer and those above it are left to containerd.
//!
//! ```text
//! server    the mirror's connections
//!  |--> node       whether this node's containerd is suitable
//!  |--> watchdog   when to give up
//!  '--> job        one image: leases, staging, and commits in order
//!        |--> image      the layers, from the manifest and the config
//!        |--> claims     layers that two jobs share
//!        |--> transfer   one compressed layer: from its source to the pipeline and the content store
//!        '--> pipeline   three threads that inflate, hash and write
//!              |--> archive   reads a tar
//!              '--> tree      writes its entries as containerd does
//! containerd   the client for its gRPC API
//! ```
//!
//! Each image holds one of containerd's download slots, and one slot must stay free. Four times an image's compressed size
//! must fit on the disk, with 5 % to spare. eStargz, sparse files and paths through symbolic links are left to containerd.
//! The process follows `discard_unpacked_layers` and `image_pull_with_sync_fs`. If it finds no config file of containerd,
//! it syncs every layer and unpacks one image at a time. If it is killed or stuck, the pull goes on within three seconds.

mod archive;
mod claims;
mod containerd;
mod image;
mod job;
mod node;
mod pipeline;
mod server;
mod transfer;
mod tree;
mod watchdog;

pub use server::{FastUnpackOptions, serve};
