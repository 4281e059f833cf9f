//! What is needed to compare a pull through Darner with the direct pull: a registry whose answer
//! depends on the client, a client that behaves like a container runtime, and nodes that mirror
//! such registries.

mod harbor;
pub mod image;
pub mod nodes;
pub mod registry;
pub mod runtime;
pub mod state;
