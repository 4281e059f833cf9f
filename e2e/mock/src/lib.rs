//! The mock registry of all tests, and the scripted HTTP server that it is built on.
//!
//! - [`MockServer`] answers each request with what a function returns, and records the requests.
//!   Tests use it for responses that no working server sends, and for token services, storage hosts
//!   and web servers.
//! - [`MockRegistry`] is such a server with the read side of the distribution API, private
//!   repositories and faults.

mod fault;
mod link;
mod network;
mod registry;
mod request;
mod response;
mod server;
mod skip;
mod values;

pub use fault::{InjectedFault, InjectionRule, InjectionRules};
pub use link::MockLink;
pub use network::is_isolated;
pub use registry::{BLOB, INDEX, MANIFEST, MockImage, MockRegistry, RegistryContent};
pub use request::MockRequest;
pub use response::{BodyEnd, MockResponse};
pub use server::MockServer;
pub use skip::report_skipped;
pub use values::{headers, host};
