//! Simulates a slow link: the kernel rate-limits the traffic from one port. This replaces the
//! queueing discipline of the namespace's loopback device.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// A rate limit on a port, removed when this is dropped.
#[derive(Debug)]
pub(crate) struct Shaped(());

impl Shaped {
    /// `rate` has the syntax of `tc`, such as `1gbit`.
    pub(crate) fn begin(port: u16, rate: &str) -> Result<Self> {
        let device = ["dev", "lo"];
        tc(
            "qdisc",
            "add",
            &device,
            "root handle 1: htb default 10 r2q 1000",
        )?;
        // Created early, so that its `Drop` cleans up if a later step fails.
        let shaped = Self(());
        let classes = [
            "1:10 htb rate 100gbit".to_owned(),
            format!("1:20 htb rate {rate}"),
        ];
        for class in classes {
            tc(
                "class",
                "add",
                &device,
                &format!("parent 1: classid {class} quantum 65536"),
            )?;
        }
        let filter = format!("parent 1: protocol ip u32 match ip sport {port} 0xffff flowid 1:20");
        tc("filter", "add", &device, &filter)?;
        Ok(shaped)
    }
}

impl Drop for Shaped {
    fn drop(&mut self) {
        if let Err(error) = tc("qdisc", "del", &["dev", "lo"], "root") {
            eprintln!("cannot remove the loopback device's rate limit: {error:#}");
        }
    }
}

fn tc(object: &str, verb: &str, device: &[&str], rest: &str) -> Result<()> {
    let mut command = Command::new("tc");
    command
        .arg(object)
        .arg(verb)
        .args(device)
        .args(rest.split(' '));
    let output = command.output().context("tc (package iproute2)")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "tc {object} {verb} {rest}: {}",
        stderr.trim()
    );
    Ok(())
}
