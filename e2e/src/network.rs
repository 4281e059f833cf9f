//! What stands between processes: namespaces, links, proxies and certificates.

pub mod authority;
pub mod balancer;
pub mod environments;
pub mod netns;
pub mod thin_link;
pub mod tunnel;
