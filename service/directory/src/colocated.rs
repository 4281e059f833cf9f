//! The addresses of the roles that share the manager's process.
//!
//! Only a member knows the name or address at which it reaches that host, and each of its requests
//! states it. The manager and the scheduler put it into their responses, so members of every
//! version get it.

use std::net::{IpAddr, SocketAddr};

use darner_proto::id::{Host, HostId, Role, parse_address};
use darner_service_identity::listener::RequestAuthority;
use darner_service_settings::Settings;
use darner_service_settings::config::ProcessCommand;

/// The roles of this process that listen wherever its manager does, and have no `advertise`.
#[derive(Debug, Clone, Default)]
pub struct ColocatedRoles(Vec<(Role, HostId)>);

/// Where one caller reaches the [`ColocatedRoles`].
#[derive(Debug, Default)]
pub struct CallerAddresses {
    roles: ColocatedRoles,
    /// A name or an IP address, as in a URL.
    host: String,
}

impl ColocatedRoles {
    pub fn of(command: ProcessCommand, settings: &Settings) -> Self {
        if command != ProcessCommand::Up {
            return Self::default();
        }
        let Settings {
            pieces,
            scheduler,
            manager,
            ..
        } = settings;
        let covers_manager = |listen: SocketAddr| {
            listen.ip().is_unspecified() && (listen.is_ipv6() || manager.listen.is_ipv4())
        };
        let roles = [
            (settings.mirror.role, pieces.listen, &pieces.advertise),
            (Role::Scheduler, scheduler.listen, &scheduler.advertise),
        ];
        let roles = roles
            .into_iter()
            .filter(|(_, listen, advertise)| advertise.is_none() && covers_manager(*listen));
        Self(
            roles
                .map(|(role, ..)| (role, settings.node.id.clone()))
                .collect(),
        )
    }

    pub fn for_caller_of<T>(&self, request: &tonic::Request<T>) -> CallerAddresses {
        match request.extensions().get() {
            Some(RequestAuthority(authority)) if !is_loopback(authority.host()) => {
                CallerAddresses {
                    roles: self.clone(),
                    host: authority.host().to_owned(),
                }
            }
            _ => CallerAddresses::default(),
        }
    }
}

/// A caller on another host reaches the manager at such an address through a tunnel, which carries
/// no other port.
fn is_loopback(host: &str) -> bool {
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
}

impl CallerAddresses {
    /// Changes the addresses of the colocated roles among `hosts`.
    pub fn apply<'a>(&self, hosts: impl IntoIterator<Item = &'a mut Host>) {
        let roles = &self.roles.0;
        for host in hosts {
            // A URL may have a name that members refuse in an address, such as one with an
            // underscore.
            if roles
                .iter()
                .any(|(role, id)| *role == host.role && *id == host.id)
                && let Some((_, port)) = host.address.rsplit_once(':')
                && let Ok(address) = parse_address(format!("{}:{port}", self.host))
            {
                host.address = address;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use darner_service_settings::config::{self, Flag, Sources};

    use super::*;
    use crate::own_address::tests::host;

    /// The addresses of the first host's seed and scheduler, and of another seed.
    fn seen_at(authority: &'static str, command: ProcessCommand, more: &[&str]) -> [String; 3] {
        let usual = [
            "data_dir=/data",
            "node.id=first",
            "manager.listen=[::]:3",
            "scheduler.listen=[::]:2",
        ];
        let flags = usual.iter().chain(more).map(|it| Flag::set(it)).collect();
        let sources = Sources {
            flags,
            ..Sources::default()
        };
        let settings = config::load(ProcessCommand::Up, &sources).unwrap();
        let mut request = tonic::Request::new(());
        let authority = RequestAuthority(http::uri::Authority::from_static(authority));
        request.extensions_mut().insert(authority);
        let mut hosts = [
            host("first", Role::Seed, "a:1"),
            host("first", Role::Scheduler, "a:2"),
            host("other", Role::Seed, "b:1"),
        ];
        let roles = ColocatedRoles::of(command, &settings);
        roles.for_caller_of(&request).apply(&mut hosts);
        hosts.map(|it| it.address)
    }

    #[test]
    fn a_member_reaches_the_managers_roles_where_it_reaches_the_manager() {
        let (up, wildcard) = (ProcessCommand::Up, "pieces.listen=[::]:1");
        assert_eq!(
            seen_at("[fd00::1]:3", up, &[wildcard]),
            ["[fd00::1]:1", "[fd00::1]:2", "b:1"]
        );
        for own in [
            &[wildcard, "pieces.advertise=a:1"][..],
            &["pieces.listen=10.0.0.1:1"],
            &["pieces.listen=0.0.0.0:1"],
        ] {
            assert_eq!(seen_at("m.test:3", up, own), ["a:1", "m.test:2", "b:1"]);
        }
        for (authority, command) in [
            ("m_1:3", up),
            ("127.0.0.1:3", up),
            ("[::1]:3", up),
            ("localhost:3", up),
            ("m.test:3", ProcessCommand::Scheduler),
        ] {
            assert_eq!(
                seen_at(authority, command, &[wildcard]),
                ["a:1", "a:2", "b:1"]
            );
        }
    }
}
