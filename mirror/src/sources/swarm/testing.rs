//! A cluster member for tests.

use darner_proto::id::{Host, Role, SigningKey};

/// A host with an unreachable address.
pub(crate) fn host(name: &str, role: Role) -> Host {
    Host {
        id: name.parse().unwrap(),
        address: "127.0.0.1:1".to_owned(),
        role,
        labels: Default::default(),
        signing_key: Some(SigningKey([7; 32])),
        upload_slots: 1,
    }
}
