//! Checks that runtimes can authenticate the mirror: the CA they trust, the mirror's certificate,
//! and the risk of plain HTTP.

use std::{fs, io};

use darner_cli_images::pull::MirrorApi;
use darner_mirror::local_api::diagnosis::HostSettings;
use darner_service_identity::local::{AUTHORITY, DIRECTORY};
use darner_setup::{Finding, HostRoot, RuntimeTls};

use crate::setup::test_pull::MirrorProbeError;

const SETUP: &str = "`darner setup`";

/// Checks the TLS setup for the mirror at `mirror`, which may be down.
pub(super) async fn run_checks(
    host: &HostRoot,
    settings: &HostSettings,
    mirror: &str,
    is_up: bool,
) -> Vec<Finding> {
    let RuntimeTls {
        secured,
        plain,
        authorities,
    } = RuntimeTls::read(host);
    if !settings.has_tls {
        return without_tls(mirror, secured, plain);
    }
    let path = settings.data_dir.join(DIRECTORY).join(AUTHORITY);
    let authority = match fs::read_to_string(&path) {
        Ok(authority) => authority,
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            let found = "not checked: only root can read the mirror's CA certificate";
            return vec![Finding::warning("tls", "", found).fix("run this as root")];
        }
        Err(error) => {
            let found = format!(
                "the CA certificate in {} cannot be read: {error}",
                path.display()
            );
            let finding = Finding::warning("tls", "", found);
            return vec![finding.fix("start the mirror, which creates it")];
        }
    };
    let mut findings = Vec::new();
    if is_up {
        findings.push(check_certificate(mirror, &authority).await);
    }
    for (path, trusted) in authorities {
        if !trusted.contains(authority.trim()) {
            let found = if trusted.is_empty() {
                "is missing or empty: containerd and Docker fail every pull whose hosts.toml names it"
            } else {
                "is not the CA that the mirror has now: runtimes refuse it, and go to the registry themselves"
            };
            let path = path.display().to_string();
            findings.push(Finding::failure("tls", path, found).fix(format!("{SETUP} again")));
        }
    }
    if plain {
        let found = "the mirror speaks TLS, and some runtimes were set up without";
        findings.push(Finding::warning("tls", "", found).fix(SETUP));
    }
    findings
}

/// The findings for a mirror without TLS.
fn without_tls(mirror: &str, secured: bool, plain: bool) -> Vec<Finding> {
    if secured {
        let found = "runtimes are set up for TLS, and the mirror's settings have none";
        let fix = "set `[registry] tls = true` and start it again, or `darner setup --no-tls`";
        return vec![Finding::failure("tls", "", found).fix(fix)];
    }
    if !plain {
        return Vec::new();
    }
    let found = format!(
        "runtimes speak plain HTTP to {mirror}: a process that takes that port while the mirror is down is \
         shown the tokens and passwords that they have for registries"
    );
    let fix = format!(
        "nothing, where all programs on this host are trusted; else `[registry] tls = true` and {SETUP}"
    );
    vec![Finding::note("tls", "", found).fix(fix)]
}

/// Checks that the mirror's certificate is signed by the CA that runtimes trust.
async fn check_certificate(mirror: &str, authority: &str) -> Finding {
    let url = mirror.replacen("http://", "https://", 1);
    let pinged = async { MirrorApi::new(&url, Some(authority))?.ping().await }.await;
    match pinged.map_err(MirrorProbeError::from) {
        Ok(()) => Finding::ok("tls", url, "answers, with a certificate of its CA"),
        Err(error) => Finding::failure("tls", url, error.to_string())
            .fix("what listens there is another mirror, or none; start this one again"),
    }
}
