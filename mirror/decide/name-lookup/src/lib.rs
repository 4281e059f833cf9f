//! Finds out what a name resolves to, and which clients may read it. No layer is downloaded here.
//!
//! [`names`] finds out what anonymous clients get, [`access`] authorises reads of private content,
//! and [`blocked`] has the operator's blocks. [`judge`] says what a refusal means. The content
//! service combines their answers for each client.

pub mod access;
pub mod blocked;
mod flights;
pub mod judge;
pub mod lifetimes;
pub mod names;
pub mod sample;
pub mod senders;
pub mod served_from;
