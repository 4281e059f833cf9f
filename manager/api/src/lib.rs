//! The requests and responses that the manager and the commands share, with the methods that need
//! nothing but these types. Pure.
//!
//! The commands write requests, and the manager parses them strictly. The manager writes responses,
//! and the commands [fit them to the types](schema), because that manager may be of an earlier or a
//! later version.
//!
//! The doc comments of the types are the descriptions in `docs/reference/openapi.json`.

pub mod clusters;
pub mod finding;
pub mod images;
pub mod imports;
pub mod jobs;
pub mod members;
pub mod name;
pub mod name_list;
pub mod outage;
pub mod overview;
pub mod page;
pub mod pins;
pub mod plan;
pub mod problem;
pub mod pulls;
pub mod schema;
pub mod sites;
pub mod tasks;
pub mod triggers;
pub mod users;
