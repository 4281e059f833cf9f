//! Private images in a registry outage (`[registry] open_in_outage`), and the forecast of an outage.
//!
//! | module | its job |
//! |---|---|
//! | [`scope`] | the repositories that a node lists |
//! | [`answer`] | what one node gives another |
//! | [`tags`] | what a tag resolves to, for a pull and for the forecast alike |
//! | [`report`] | what a node tells the manager for the forecast |

pub mod answer;
pub mod report;
pub mod scope;
pub mod tags;
