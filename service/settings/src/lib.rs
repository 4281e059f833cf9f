//! The settings of every role. [`config`] reads and checks them, and the types at this crate's root
//! hold the result.
//!
//! The other modules parse values and files that settings name.

pub mod cloud;
pub mod config;
pub mod join_token;
pub mod postgres_url;
pub mod relay_keys;
pub mod values;

pub use config::settings::*;
