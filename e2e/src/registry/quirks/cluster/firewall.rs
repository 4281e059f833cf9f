//! Closes ports for pieces with iptables, in the network namespace that `e2e/alone` gives the
//! tests.

use std::process::Command;

use anyhow::{Result, ensure};

use crate::darner::Darner;
use crate::machine;

#[derive(Debug, Clone, Copy)]
pub enum Packets {
    Refused,
    Dropped,
}

/// The ports stay closed until this is dropped.
#[derive(Debug)]
pub struct ClosedPorts {
    rules: Vec<String>,
}

impl ClosedPorts {
    pub fn of<'a>(nodes: impl IntoIterator<Item = &'a Darner>, packets: Packets) -> Result<Self> {
        let routes = std::fs::read_to_string("/proc/net/route")?;
        ensure!(
            routes.lines().count() <= 1,
            "this test changes the firewall, so it runs only in e2e/alone"
        );
        let target = match packets {
            Packets::Refused => "REJECT --reject-with tcp-reset",
            Packets::Dropped => "DROP",
        };
        let mut closed = Self { rules: Vec::new() };
        for node in nodes {
            let port = node.address("pieces")?.port();
            let rule = format!("INPUT -i lo -p tcp --dport {port} -j {target}");
            iptables("-A", &rule)?;
            closed.rules.push(rule);
        }
        Ok(closed)
    }
}

impl Drop for ClosedPorts {
    fn drop(&mut self) {
        for rule in &self.rules {
            let _ = iptables("-D", rule);
        }
    }
}

fn iptables(operation: &str, rule: &str) -> Result<()> {
    let mut command = Command::new(machine::required_tool("iptables")?);
    let output = command
        .args(["-w", operation])
        .args(rule.split(' '))
        .output()?;
    ensure!(output.status.success(), "iptables {rule}: {output:?}");
    Ok(())
}
