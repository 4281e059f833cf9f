//! Values that the tests of several crates need.

use darner_proto::id::{Host, Role, SigningKey};
use http::{HeaderMap, HeaderName};

/// A host with an unreachable address.
pub fn host(name: &str, role: Role) -> Host {
    Host {
        id: name.parse().expect("a valid host id"),
        address: "127.0.0.1:1".to_owned(),
        role,
        labels: Default::default(),
        signing_key: Some(SigningKey([7; 32])),
        upload_slots: 1,
    }
}

pub fn headers(list: &[(&'static str, &str)]) -> HeaderMap {
    let parsed = |(name, value): &(&'static str, &str)| {
        let value = value.parse().expect("a valid header value");
        (HeaderName::from_static(name), value)
    };
    list.iter().map(parsed).collect()
}
