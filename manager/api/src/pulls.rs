//! Pulls, saved traffic and disks. The manager makes these responses from its database. Without a
//! manager, the commands make them from the records of one mirror.

pub mod query;
pub mod totals;
pub mod unpacking;
pub mod views;
pub mod waits;
