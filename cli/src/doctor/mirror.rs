//! Finds the mirror by the given settings, and asks it for those that it runs with and for its view
//! of registries.

use std::fs::{self, File};
use std::io::Read as _;
use std::net::SocketAddr;
use std::path::Path;

use darner_cli_images::pull::connection::{authorized, bearer};
use darner_cli_images::pull::{MirrorApi, PullError};
use darner_mirror::local_api::diagnosis::{
    CHECK_PATH, MirrorDescription, RELAY_CHECK_PATH, RelayCheck,
};
use darner_mirror_upstream::diagnosis::{RegistryCheck, RegistryDescription};
use darner_mirror_upstream::{Access, Upstreams};
use darner_proto::oci::ImageName;
use darner_proto_reports::pulls::TOKEN_FILE;
use darner_service_identity::local::{AUTHORITY, DIRECTORY};
use darner_service_settings::Settings;
use darner_setup::Finding;
use reqwest::Method;
use reqwest::header::HeaderValue;
use rustix::fs::{Mode, OFlags};

use crate::setup::test_pull::MirrorProbeError;
use crate::up::reachable;

const MAX_TOKEN: u64 = 256;

/// What answers at `[registry] listen`.
#[derive(Debug)]
pub(super) struct FoundMirror {
    pub(super) listen: SocketAddr,
    /// `None` if no mirror answers.
    pub(super) connection: Option<MirrorApi>,
    pub(super) description: Option<MirrorDescription>,
    pub(super) findings: Vec<Finding>,
}

/// The process in which the mirror's checks of registries run.
#[derive(Debug)]
pub(super) enum RegistryChecker<'a> {
    Mirror(&'a MirrorApi, &'a MirrorDescription),
    /// This one, before a mirror has started.
    Local(Box<Upstreams>),
}

impl FoundMirror {
    pub(super) async fn find(given: &Settings) -> Self {
        let listen = reachable(given.registry.listen);
        let url = format!("http://{listen}");
        let connected = connect(given, listen).await.map_err(MirrorProbeError::from);
        let mut findings = vec![match &connected {
            Ok(_) => Finding::ok("mirror", &url, "answers"),
            Err(MirrorProbeError::Unreachable { why, .. }) => {
                Finding::failure("mirror", &url, format!("does not answer: {why}"))
                    .fix(if darner_service::kubernetes::is_in_pod() {
                        "run this in the mirror's container, and check the node's mirror pod with `kubectl describe pod`"
                    } else {
                        "start its service: `systemctl start darner@mirror`, or `darner@up`, and read `journalctl -u 'darner@*'` if it stops; without a service, `darner join` joins a cluster, and `darner up` starts a new one"
                    })
            }
            Err(error) => Finding::failure("mirror", &url, error.to_string())
                .fix("another program listens there; stop it, or set registry.listen"),
        }];
        let mut description = None;
        if let Ok(connection) = &connected {
            let token = operator_token(&given.data_dir).filter(|_| !listen.ip().is_loopback());
            description = connection.describe(token.as_ref()).await.ok();
        }
        if description.is_none() {
            let found = "no running mirror tells its own, so those of this command are checked, with its environment";
            findings.push(Finding::note("settings", "", found));
        }
        Self {
            listen,
            connection: connected.ok(),
            description,
            findings,
        }
    }

    /// Has the mirror try its relay, with its own key and proxy. `None` without a relay.
    pub(super) async fn check_relay(&self, given: &Settings) -> Option<Finding> {
        if let (Some(mirror), Some(description)) = (&self.connection, &self.description)
            && let Some(address) = &description.relay
        {
            let token = operator_token(&description.settings.data_dir);
            let request = authorized(
                mirror.request(Method::GET, RELAY_CHECK_PATH),
                token.as_ref(),
            );
            let check = mirror
                .json("the mirror's check of its relay", request)
                .await;
            return Some(relay_finding(address, check));
        }
        let found = "not tried: that needs a running mirror with this setting";
        let address = given.relay.address.as_ref()?;
        Some(Finding::note("relay", address, found))
    }
}

fn relay_finding(address: &str, check: Result<RelayCheck, PullError>) -> Finding {
    match check.map(|it| it.fault) {
        Ok(None) => Finding::ok("relay", address, "answers, and accepts this site's key"),
        Ok(Some(fault)) => Finding::failure("relay", address, fault),
        Err(error) => Finding::failure("relay", address, error.full_message()),
    }
}

/// Uses plain HTTP if the mirror accepts that.
async fn connect(given: &Settings, listen: SocketAddr) -> Result<MirrorApi, PullError> {
    let connection = if given.registry.tls && !given.registry.listen.ip().is_loopback() {
        let ca = fs::read_to_string(given.data_dir.join(DIRECTORY).join(AUTHORITY)).ok();
        MirrorApi::new(&format!("https://{listen}"), ca.as_deref())?
    } else {
        MirrorApi::new(&format!("http://{listen}"), None)?
    };
    connection.ping().await?;
    Ok(connection)
}

/// Follows no link: the mirror names the directory and owns it, while this command may run as root.
fn operator_token(data_dir: &Path) -> Option<HeaderValue> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::open(data_dir.join(TOKEN_FILE), flags, Mode::empty()).ok()?;
    bearer(
        std::io::read_to_string(File::from(file).take(MAX_TOKEN))
            .ok()?
            .trim(),
    )
}

impl RegistryChecker<'_> {
    pub(super) fn registries(&self) -> Vec<RegistryDescription> {
        match self {
            Self::Mirror(_, description) => description.registries.clone(),
            Self::Local(upstreams) => upstreams.describe(),
        }
    }

    /// `None` if the mirror does not serve the image's registry.
    pub(super) async fn check(
        &self,
        image: &ImageName,
    ) -> Result<Option<RegistryCheck>, PullError> {
        match self {
            Self::Mirror(mirror, description) => {
                let token = operator_token(&description.settings.data_dir);
                let request = mirror.request(Method::GET, CHECK_PATH).query(&[
                    ("ns", image.repository.registry.to_string()),
                    ("repository", image.repository.name.to_string()),
                    ("reference", image.reference.to_string()),
                ]);
                mirror
                    .json("the mirror's check", authorized(request, token.as_ref()))
                    .await
            }
            Self::Local(upstreams) => Ok(upstreams.check(image, Access::Configured).await),
        }
    }
}

#[cfg(test)]
mod tests {
    use darner_setup::Level;

    use super::*;

    #[test]
    fn a_fault_of_the_relay_is_a_failure_with_its_reason() {
        let finding = |fault| relay_finding("relay.test:7425", Ok(RelayCheck { fault }));
        assert_eq!(finding(None).level, Level::Ok);
        let failed = finding(Some("wrong key".to_owned()));
        assert_eq!(failed.level, Level::Failure);
        assert_eq!(failed.found, "wrong key");
    }

    #[test]
    fn the_description_of_an_earlier_mirror_names_no_relay() {
        let earlier = r#"{"registries": [], "settings": {"node": "a", "data_dir": "/data", "listeners": [],
            "admin": "127.0.0.1:7430", "has_tls": false, "open_repositories": []}}"#;
        let description: MirrorDescription = serde_json::from_str(earlier).unwrap();
        assert_eq!(description.relay, None);
    }
}
