//! The messages and gRPC services that `tests/reference.rs` generates from the `.proto` files.
//! Other crates use them as `darner_proto::wire`.

use std::fmt;

#[allow(
    missing_debug_implementations,
    unreachable_pub,
    clippy::all,
    clippy::excessive_nesting,
    clippy::unwrap_used,
    clippy::unused_async,
    clippy::allow_attributes_without_reason,
    reason = "generated code; the .proto files carry the documentation"
)]
mod generated {
    include!("generated.rs");
}

pub use generated::*;

/// Leaves out the password.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login")
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}
