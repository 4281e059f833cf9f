//! What nodes tell each other in a registry outage, the rules that choose among their answers, and
//! the reports for the forecast.
//!
//! | module | its job |
//! |---|---|
//! | [`choice`] | which record of a tag is served, for a pull and for the forecast alike |
//! | [`claims`] | what a node tells another about a name |
//! | [`knowledge`] | what a node knows of a registry as a whole |
//! | [`scope`] | the private repositories that a node lists in `open_in_outage` |
//! | [`answer`] | what one node gives another of those |
//! | [`report`] | what a node tells the manager for the forecast |
//! | [`runtimes`] | the part of that which depends on the settings of its runtimes |

pub mod answer;
pub mod changes;
pub mod choice;
pub mod claims;
pub mod entries;
pub mod knowledge;
pub mod report;
pub mod runtimes;
pub mod scope;
