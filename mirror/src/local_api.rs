//! The routes and layers for Darner's own processes on this machine.

pub mod diagnosis;
pub(crate) mod fast_unpack;
pub(crate) mod records;
