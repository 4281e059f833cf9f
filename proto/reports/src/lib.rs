//! What nodes report to the manager, and the orders that they get from it: pulls, holdings,
//! figures, outages, imports and pre-pulls. Pure.
//!
//! The rules of [`darner_proto`] apply: a message that passed its parser needs no second check.
//! [`outage`] also has the choice of a tag's record in an outage, which mirrors and the manager's
//! forecast share.

pub mod figures;
pub mod holdings;
pub mod imports;
pub mod outage;
pub mod preheat;
pub mod pulls;
pub mod removal;
pub mod shortcoming;
pub mod sites;
pub mod swarms;
