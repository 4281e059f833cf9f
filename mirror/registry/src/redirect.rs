//! Where the first entry of `_default` redirects containerd to, and whether containerd follows. Pure.

use std::net::IpAddr;

use axum::http::uri::Authority;
use darner_proto::name::DOCKER_HUB;

/// For each branch of containerd, the last release without a destination policy.
const LAST_UNSCREENED: [(u32, u32, u32); 6] = [
    (1, 7, 36),
    (2, 0, 14),
    (2, 1, 9),
    (2, 2, 10),
    (2, 3, 8),
    (2, 4, 3),
];

/// Where containerd pulls from without any settings. A `url` or a cache would get the pod's credentials.
pub(crate) fn default_address(registry: &str) -> String {
    let is_plain = Authority::try_from(registry).is_ok_and(|it| {
        let address = it.host().trim_matches(['[', ']']).parse();
        let is_loopback =
            it.host() == "localhost" || address.is_ok_and(|it: IpAddr| it.is_loopback());
        is_loopback && it.port_u16().is_some_and(|port| port != 443)
    });
    match registry {
        DOCKER_HUB => "https://registry-1.docker.io".to_owned(),
        _ if is_plain => format!("http://{registry}"),
        _ => format!("https://{registry}"),
    }
}

/// With a destination policy, containerd follows a mirror's redirect only to a public address, or through a proxy. Any later
/// release may have one.
pub(crate) fn screens_redirects(agent: &str) -> bool {
    let Some(version) = agent.strip_prefix("containerd/") else {
        return false;
    };
    let numbers = version
        .trim_start_matches('v')
        .split(['.', '-', '+', '~', ' ']);
    let numbers = Vec::from_iter(numbers.take(3).map_while(|it| it.parse().ok()));
    let [major, minor, patch] = numbers[..] else {
        return true;
    };
    let branch = LAST_UNSCREENED
        .iter()
        .rfind(|it| (it.0, it.1) <= (major, minor));
    branch.is_some_and(|last| (major, minor, patch) > *last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirect_leads_where_containerd_would_go_by_itself() {
        for (registry, address) in [
            ("docker.io", "https://registry-1.docker.io"),
            ("harbor.example:8443", "https://harbor.example:8443"),
            ("localhost", "https://localhost"),
            ("localhost:5000", "http://localhost:5000"),
            ("[::1]:5000", "http://[::1]:5000"),
        ] {
            assert_eq!(default_address(registry), address);
        }
    }

    #[test]
    fn only_releases_that_are_known_to_lack_a_policy_follow_every_redirect() {
        for (agent, screens) in [
            ("containerd/1.6.20~ds1", false),
            ("containerd/v1.7.24", false),
            ("containerd/v2.0.15", true),
            ("containerd/v2.2.10-k3s1", false),
            ("containerd/v2.3.9", true),
            ("containerd/2.4.3+unknown", false),
            ("containerd/2.4.4+unknown", true),
            ("containerd/v3.0.0-rc.1", true),
            ("containerd/dev", true),
            ("curl/8.5.0", false),
        ] {
            assert_eq!(screens_redirects(agent), screens, "{agent}");
        }
    }
}
