//! The second axis of the matrix: the network between a node and the registry.
//!
//! Each of [`NETWORKS`] is a network namespace with name servers, addresses and a firewall of its
//! own. The registry is behind TLS there, under the name [`HOST`].

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::machine;
use crate::network::authority::TestAuthority;
use crate::process::TestProcess;
use crate::scene::Scene;

/// The name that has the registry's addresses.
pub const HOST: &str = "registry.example";
pub const PORT: u16 = 5000;
const NAME_SERVER: &str = "127.0.0.3";
const SILENT_NAME_SERVER: &str = "127.0.0.2";

#[derive(Debug, Clone, Copy)]
pub struct NetworkQuirk {
    pub name: &'static str,
    /// The registry's addresses, in the order of the name server's answer.
    pub addresses: &'static [&'static str],
    /// This many of the first addresses drop all packets.
    pub silent_addresses: usize,
    /// Whether the first name server does not answer. Each look-up then takes five seconds.
    pub has_silent_name_server: bool,
    /// How long the registry waits before it answers a TLS handshake.
    pub handshake: Duration,
    /// The least time that the quirk costs a direct pull.
    pub delay: Duration,
}

pub const PLAIN: NetworkQuirk = NetworkQuirk {
    name: "plain",
    addresses: &["10.9.0.1"],
    silent_addresses: 0,
    has_silent_name_server: false,
    handshake: Duration::ZERO,
    delay: Duration::ZERO,
};

pub const NETWORKS: &[NetworkQuirk] = &[
    PLAIN,
    NetworkQuirk {
        name: "name-server-down",
        has_silent_name_server: true,
        delay: Duration::from_secs(5),
        ..PLAIN
    },
    NetworkQuirk {
        name: "slow-handshake",
        handshake: Duration::from_secs(4),
        delay: Duration::from_secs(4),
        ..PLAIN
    },
    NetworkQuirk {
        name: "two-addresses-down",
        addresses: &[
            "10.9.0.1",
            "10.9.0.2",
            "10.9.0.3",
            "10.9.0.4",
            "10.9.0.5",
            "10.9.0.6",
            "10.9.0.7",
            "10.9.0.8",
            "10.9.0.9",
            "10.9.0.10",
            "10.9.0.11",
            "10.9.0.12",
        ],
        silent_addresses: 2,
        delay: Duration::from_secs(4),
        ..PLAIN
    },
    NetworkQuirk {
        name: "ipv6-down",
        addresses: &["2001:db8::1", "10.9.0.1"],
        silent_addresses: 1,
        ..PLAIN
    },
    NetworkQuirk {
        name: "ipv6-only",
        addresses: &["fd00::5"],
        ..PLAIN
    },
    NetworkQuirk {
        name: "nat64",
        addresses: &["64:ff9b::c633:6401"],
        ..PLAIN
    },
    NetworkQuirk {
        name: "nat64-local",
        addresses: &["64:ff9b:1::c633:6401"],
        ..PLAIN
    },
    NetworkQuirk {
        name: "nat64-local-48",
        addresses: &["64:ff9b:1:c633:64:100::"],
        ..PLAIN
    },
];

/// The namespaces of one network. They end when it is dropped.
#[derive(Debug)]
pub struct QuirkyNetwork {
    pub quirk: NetworkQuirk,
    holder: TestProcess,
    authority: PathBuf,
    tls: Arc<ServerConfig>,
}

impl QuirkyNetwork {
    pub async fn create(scene: &Scene, quirk: NetworkQuirk) -> Result<Self> {
        let silent = quirk.has_silent_name_server.then_some(SILENT_NAME_SERVER);
        let servers = silent.into_iter().chain([NAME_SERVER]);
        let servers: String = servers.map(|at| format!("nameserver {at}\n")).collect();
        std::fs::write(scene.path("resolv.conf"), servers)?;
        let mut script = "ip link set lo up\nmount --bind \"$1\" /etc/resolv.conf\n".to_owned();
        for (position, address) in quirk.addresses.iter().enumerate() {
            let (flag, firewall) = if address.contains(':') {
                ("nodad", "ip6tables")
            } else {
                ("", "iptables")
            };
            script += &format!("ip address add {address} dev lo {flag}\n");
            if position < quirk.silent_addresses {
                script += &format!("{firewall} -w -A INPUT -d {address} -j DROP\n");
            }
        }
        let mut command = Command::new(machine::required_tool("unshare")?);
        command.args(["--net", "--mount", "--propagation", "private", "sh", "-ec"]);
        command.arg(script + "echo ready\nexec sleep infinity");
        command.arg("sh").arg(scene.path("resolv.conf"));
        let mut holder = TestProcess::start("network", command, &scene.path("network.log"))?;
        let is_ready = |output: &str| output.contains("ready\n").then_some(());
        holder.wait_output("the network", is_ready).await?;

        let authority = TestAuthority::new(scene, "authority")?;
        let pair = authority.certify("registry", &[&[HOST], quirk.addresses].concat())?;
        Ok(Self {
            quirk,
            holder,
            authority: authority.file().to_owned(),
            tls: pair.server_config()?,
        })
    }

    /// A process in the network, for [`crate::network::netns::within`] and
    /// [`crate::clients::system::System::of_process`].
    pub fn process(&self) -> u32 {
        self.holder.id()
    }

    /// The file with the authority of the registry's certificate.
    pub fn authority(&self) -> &Path {
        &self.authority
    }

    /// Runs the name servers, and passes connections to [`PORT`] on to `registry`, until the result
    /// is dropped. The caller is within the network.
    pub async fn serve(&self, registry: SocketAddr) -> Result<JoinSet<Result<()>>> {
        let addresses = self.quirk.addresses.iter().map(|address| address.parse());
        let addresses = addresses.collect::<Result<Vec<IpAddr>, _>>()?;
        let silent = UdpSocket::bind((SILENT_NAME_SERVER, 53)).await?;
        let names = UdpSocket::bind((NAME_SERVER, 53)).await?;
        let listener = TcpListener::bind(("::", PORT)).await?;
        let mut servers = JoinSet::new();
        servers.spawn(async move {
            let (_silent, mut query) = (silent, [0; 512]);
            loop {
                let (length, sender) = names.recv_from(&mut query).await?;
                if let Some(answer) = name_answer(&query[..length], &addresses) {
                    names.send_to(&answer, sender).await?;
                }
            }
        });
        let (tls, delay) = (TlsAcceptor::from(self.tls.clone()), self.quirk.handshake);
        servers.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (client, _) = listener.accept().await?;
                connections.spawn(forward(client, tls.clone(), delay, registry));
            }
        });
        Ok(servers)
    }
}

/// Ends TLS, after `delay`, and passes the connection on.
pub(crate) async fn forward(
    client: TcpStream,
    tls: TlsAcceptor,
    delay: Duration,
    registry: SocketAddr,
) -> Result<()> {
    tokio::time::sleep(delay).await;
    client.set_nodelay(true)?;
    let mut client = tls.accept(client).await?;
    let mut registry = TcpStream::connect(registry).await?;
    tokio::io::copy_bidirectional(&mut client, &mut registry).await?;
    Ok(())
}

/// Answers a DNS query for any name with those of `addresses` that have its type (RFC 1035, section
/// 4.1).
fn name_answer(query: &[u8], addresses: &[IpAddr]) -> Option<Vec<u8>> {
    const HEADER: usize = 12;
    let name_end = HEADER + query.get(HEADER..)?.iter().position(|byte| *byte == 0)?;
    let question = query.get(HEADER..name_end + 5)?;
    let type_and_class = &question[question.len() - 4..];
    let records = addresses.iter().filter_map(|address| {
        let data = match (address, type_and_class) {
            (IpAddr::V4(address), [0, 1, ..]) => address.octets().to_vec(),
            (IpAddr::V6(address), [0, 28, ..]) => address.octets().to_vec(),
            _ => return None,
        };
        let (name, time_to_live) = ([0xc0, HEADER as u8], 30u32.to_be_bytes());
        let length = [0, data.len() as u8];
        Some([&name[..], type_and_class, &time_to_live, &length, &data].concat())
    });
    let records: Vec<_> = records.collect();
    let flags_and_counts = [0x81, 0x80, 0, 1, 0, records.len() as u8, 0, 0, 0, 0];
    Some([&query[..2], &flags_and_counts, question, &records.concat()].concat())
}
