//! Checks whether the runtimes' daemons would send requests for the mirror to a proxy. They never
//! do for loopback addresses; for other addresses they do, unless NO_PROXY excludes them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use ipnet::IpNet;

use super::Finding;
use super::runtimes::address;
use crate::host::HostRoot;
use crate::runtimes::{RuntimeFamily, docker};

/// systemd's unit directories, lowest precedence first.
const UNITS: [&str; 4] = [
    "/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/run/systemd/system",
    "/etc/systemd/system",
];
const VARIABLES: [&str; 3] = ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"];

/// Variables by name in capitals, and where they are from.
#[derive(Debug, Default)]
struct Environment {
    origin: String,
    variables: BTreeMap<String, String>,
}

/// Checks whether a runtime's daemons would reach the URLs in `mirrors` through a proxy.
pub(super) fn run_checks(
    host: &HostRoot,
    runtime: RuntimeFamily,
    mirrors: &[&str],
) -> Vec<Finding> {
    let daemons: &[(&str, &str)] = match runtime {
        RuntimeFamily::Containerd => &[("containerd", "containerd.service")],
        RuntimeFamily::Docker => &[("dockerd", "docker.service")],
        RuntimeFamily::Containers => &[("crio", "crio.service")],
        RuntimeFamily::K3s => &[
            ("k3s", "k3s.service"),
            ("k3s", "k3s-agent.service"),
            ("rke2", "rke2-server.service"),
            ("rke2", "rke2-agent.service"),
        ],
    };
    let environments = daemons.iter().flat_map(|(process, unit)| {
        let mut environment = of_process(host, process).unwrap_or_else(|| of_unit(host, unit));
        if runtime == RuntimeFamily::Docker {
            environment.apply_daemon_json(host);
        }
        let proxied = VARIABLES[..2]
            .iter()
            .any(|name| !environment.get(name).is_empty());
        proxied.then_some(environment)
    });
    environments
        .map(|environment| environment.finding(runtime, mirrors))
        .collect()
}

/// Where Docker's daemon has a proxy that it would use for `url`.
pub(crate) fn docker_proxy_for(host: &HostRoot, url: &str) -> Option<String> {
    let of_unit = || of_unit(host, "docker.service");
    let mut environment = of_process(host, docker::DAEMON).unwrap_or_else(of_unit);
    environment.apply_daemon_json(host);
    environment.proxies(url).map(|_| environment.origin)
}

/// Whether a daemon sends HTTPS requests to the proxy at `proxy`, a `host:port`.
pub(super) fn uses_proxy(host: &HostRoot, process: &str, unit: &str, proxy: &str) -> bool {
    let environment = of_process(host, process).unwrap_or_else(|| of_unit(host, unit));
    address(environment.get("HTTPS_PROXY")).replace("localhost", "127.0.0.1") == proxy
}

impl Environment {
    fn get(&self, name: &str) -> &str {
        self.variables.get(name).map_or("", String::as_str)
    }

    fn set(&mut self, name: &str, value: &str) {
        let name = name.to_ascii_uppercase();
        if VARIABLES.contains(&name.as_str()) {
            self.variables.insert(name, value.to_owned());
        }
    }

    /// A line of a unit.
    fn apply_unit_line(&mut self, host: &HostRoot, line: &str) {
        if let Some(pairs) = line.strip_prefix("Environment=") {
            for (key, value) in words(pairs).iter().filter_map(|pair| pair.split_once('=')) {
                self.set(key, value);
            }
        } else if let Some(file) = line.strip_prefix("EnvironmentFile=") {
            let text = host.text(file.trim_start_matches('-')).unwrap_or_default();
            let pairs = text.lines().filter_map(|line| line.trim().split_once('='));
            for (key, value) in pairs {
                self.set(key, value.trim_matches(['"', '\'']));
            }
        }
    }

    /// daemon.json overrides the environment.
    fn apply_daemon_json(&mut self, host: &HostRoot) {
        let text = host.text(docker::FILE).unwrap_or_default();
        let config: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        for name in VARIABLES {
            let key = name.to_ascii_lowercase().replace('_', "-");
            if let Some(value) = config["proxies"][key].as_str() {
                self.set(name, value);
                self.origin = docker::FILE.to_owned();
            }
        }
    }

    fn finding(&self, runtime: RuntimeFamily, mirrors: &[&str]) -> Finding {
        let subject = runtime.to_string();
        let proxied_mirror = mirrors.iter().find_map(|mirror| {
            let variable = self.proxies(mirror)?;
            Some((mirror, variable))
        });
        match proxied_mirror {
            None => {
                let found = format!(
                    "{} has a proxy, which is not asked for the mirror",
                    self.origin
                );
                Finding::ok("proxy", subject, found)
            }
            Some((mirror, variable)) => {
                // Do not print the value: it may contain a password.
                let found = format!(
                    "{variable} in {} sends requests for the mirror {mirror} to a proxy",
                    self.origin
                );
                let host = address(mirror);
                let host = host.rsplit_once(':').map_or(host, |(host, _)| host);
                Finding::failure("proxy", subject, found)
                    .fix(format!("add {host} to NO_PROXY there, and restart it"))
            }
        }
    }

    /// The variable that names the proxy used for `url`, if any.
    fn proxies(&self, url: &str) -> Option<&'static str> {
        let variable = if url.starts_with("https://") {
            "HTTPS_PROXY"
        } else {
            "HTTP_PROXY"
        };
        let is_set = !self.get(variable).is_empty();
        (is_set && !is_direct(address(url), self.get("NO_PROXY"))).then_some(variable)
    }
}

/// Whether `address` bypasses the proxy, by Go's rules: all these daemons are written in Go.
fn is_direct(address: &str, no_proxy: &str) -> bool {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let host = host.trim_matches(['[', ']']).to_ascii_lowercase();
    let ip: Option<IpAddr> = host.parse().ok();
    if host == "localhost" || ip.is_some_and(|ip| ip.is_loopback()) {
        return true;
    }
    no_proxy.split(',').map(str::trim).any(|entry| {
        let (entry, wanted) = match entry.rsplit_once(':') {
            Some((entry, wanted)) if !entry.contains(':') => (entry, wanted),
            _ => (entry, port),
        };
        let entry = entry.trim_matches(['[', ']']).to_ascii_lowercase();
        match ip {
            _ if entry == "*" => true,
            _ if entry.is_empty() || wanted != port => false,
            Some(ip) => entry.parse() == Ok(ip) || is_in_network(ip, &entry),
            None => {
                let name = entry.trim_start_matches("*.").trim_start_matches('.');
                let above = host.strip_suffix(name);
                above.is_some_and(|above| {
                    above.ends_with('.') || (above.is_empty() && !entry.starts_with(['.', '*']))
                })
            }
        }
    })
}

/// Whether an address is in a network such as `10.0.0.0/8`.
fn is_in_network(ip: IpAddr, network: &str) -> bool {
    let network = network.parse::<IpNet>();
    network.is_ok_and(|network| network.contains(&ip))
}

/// The environment that a daemon has now.
fn of_process(host: &HostRoot, name: &str) -> Option<Environment> {
    let pid = host.processes(name).into_iter().next()?;
    let text = host.text(format!("/proc/{pid}/environ"))?;
    let mut environment = Environment {
        origin: format!("the environment of {name}"),
        ..Environment::default()
    };
    for (key, value) in text.split('\0').filter_map(|pair| pair.split_once('=')) {
        environment.set(key, value);
    }
    Some(environment)
}

/// The environment that systemd will give it.
fn of_unit(host: &HostRoot, unit: &str) -> Environment {
    let mut environment = Environment {
        origin: unit.to_owned(),
        ..Environment::default()
    };
    let own = UNITS.map(|directory| format!("{directory}/{unit}"));
    let own = own.into_iter().rev().find(|path| host.exists(path));
    let drop_ins = UNITS.iter().flat_map(|directory| {
        let directory = format!("{directory}/{unit}.d");
        let names = host.list(Path::new(&directory)).into_iter();
        names.map(move |name| format!("{directory}/{name}"))
    });
    let drop_ins = drop_ins.filter(|path| path.ends_with(".conf"));
    for path in own.into_iter().chain(drop_ins) {
        for line in host.text(&path).unwrap_or_default().lines() {
            environment.apply_unit_line(host, line.trim());
        }
    }
    environment
}

/// Splits at spaces, except within quotes.
fn words(text: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut quote = None;
    for character in text.chars() {
        match quote {
            Some(mark) if character == mark => quote = None,
            None if matches!(character, '"' | '\'') => quote = Some(character),
            None if character.is_whitespace() => words.push(String::new()),
            _ => words
                .last_mut()
                .into_iter()
                .for_each(|word| word.push(character)),
        }
    }
    words.retain(|word| !word.is_empty());
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_is_matched_as_the_daemons_do() {
        for (address, no_proxy, direct) in [
            ("127.0.0.1:7420", "", true),
            ("localhost:7420", "", true),
            ("[::1]:7420", "", true),
            ("10.1.2.3:7420", "", false),
            ("10.1.2.3:7420", "10.0.0.0/8", true),
            ("10.1.2.3:7420", "11.0.0.0/8, 10.1.2.3", true),
            ("10.1.2.3:7420", "10.1.2.3:80", false),
            ("10.1.2.3:7420", "10.1.2.3:7420", true),
            ("[fd00::5]:7420", "fd00::/8", true),
            ("mirror.corp.example:7420", "*", true),
            ("mirror.corp.example:7420", "corp.example", true),
            ("mirror.corp.example:7420", ".corp.example", true),
            ("mirror.corp.example:7420", "*.corp.example", true),
            ("corp.example:7420", ".corp.example", false),
            ("xcorp.example:7420", "corp.example", false),
            ("10.1.2.3:7420", "0.0.0.0/0", true),
            ("10.1.2.3:7420", "10.1.2.3/99", false),
        ] {
            assert_eq!(is_direct(address, no_proxy), direct, "{address} {no_proxy}");
        }
    }

    #[test]
    fn units_are_read_as_systemd_does() {
        assert_eq!(
            words(r#""HTTP_PROXY=http://p:1" 'NO_PROXY=a, b' X=1"#),
            ["HTTP_PROXY=http://p:1", "NO_PROXY=a, b", "X=1"]
        );
    }
}
