//! A process in a network namespace where the loopback device accepts all addresses, so that the
//! kernel counts every connection that the process opens, to any address.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::process::Command;

use anyhow::{Context as _, Result};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::machine;

/// The connections opened in a namespace so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenedConnections {
    pub connections: u64,
    /// Includes DNS queries.
    pub datagrams: u64,
}

/// Runs the command that follows in such a namespace.
pub fn command() -> Result<Command> {
    machine::required_tool("ip")?;
    let mut command = Command::new(machine::required_tool("unshare")?);
    command.args(["--net", "sh", "-ec"]);
    command.arg("ip link set lo up\nip route add default dev lo\nexec \"$@\"");
    command.arg("sh");
    Ok(command)
}

/// Runs the command that follows with the network and the mounts of `process`.
pub fn enter(process: u32) -> Result<Command> {
    let mut command = Command::new(machine::required_tool("nsenter")?);
    command.args(["--net", "--mount", "--target", &process.to_string()]);
    Ok(command)
}

/// The connections and datagrams that were started in the namespace of `process`.
pub fn opened_connections(process: u32) -> Result<OpenedConnections> {
    let text = std::fs::read_to_string(format!("/proc/{process}/net/snmp"))?;
    let count = |protocol: &str, name: &str| {
        let mut lines = text.lines().filter_map(|line| line.strip_prefix(protocol));
        let (names, values) = (lines.next()?, lines.next()?);
        let mut pairs = names.split_whitespace().zip(values.split_whitespace());
        pairs.find(|(found, _)| *found == name)?.1.parse().ok()
    };
    Ok(OpenedConnections {
        connections: count("Tcp:", "ActiveOpens").context("no count of connections")?,
        datagrams: count("Udp:", "OutDatagrams").context("no count of datagrams")?,
    })
}

/// Runs a function in the namespace of a process. Its connections are counted too.
pub fn within<T: Send>(
    process: u32,
    function: impl AsyncFnOnce() -> Result<T> + Send,
) -> Result<T> {
    let on_thread = move || {
        let namespace = File::open(format!("/proc/{process}/ns/net"))?;
        // Only this thread enters the namespace, and it ends afterwards.
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(function())
    };
    std::thread::scope(|scope| {
        let done = scope.spawn(on_thread).join();
        done.unwrap_or_else(|_| anyhow::bail!("the thread in the namespace panicked"))
    })
}
