//! Reports what the running mirror says it lacks: schedulers, the manager, other members, a store.

use std::collections::BTreeMap;

use darner_cli_images::pull::connection::read_json;
use darner_cli_images::pull::{MirrorApi, PullError};
use darner_mirror::local_api::diagnosis::HostSettings;
use darner_service_identity::{DEPENDENT_PARTS, HEALTH_PART};
use darner_setup::Finding;
use serde::Deserialize;

use crate::setup::test_pull::MirrorProbeError;
use crate::up::reachable;

/// The admin listener's `/readyz` response, by component.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct ReadyzResponse {
    waiting_for: BTreeMap<String, String>,
    pub(crate) degraded: BTreeMap<String, String>,
    #[serde(default)]
    notes: BTreeMap<String, String>,
}

pub(super) async fn run_checks(settings: &HostSettings) -> Vec<Finding> {
    let admin = reachable(settings.admin);
    match fetch_readyz(&format!("http://{admin}")).await {
        Ok(state) => findings(state),
        Err(error) => {
            let found = format!(
                "not asked at admin.listen {admin}: {}",
                MirrorProbeError::from(error)
            );
            let fix = "give this command the settings that the mirror runs with";
            vec![Finding::note("state", "", found).fix(fix)]
        }
    }
}

pub(crate) async fn fetch_readyz(admin: &str) -> Result<ReadyzResponse, PullError> {
    let path = "/readyz";
    let admin = MirrorApi::new(admin, None)?;
    read_json(path, admin.send(path, admin.local(path)).await?).await
}

fn findings(mut state: ReadyzResponse) -> Vec<Finding> {
    if state.degraded.contains_key(HEALTH_PART) {
        state
            .degraded
            .retain(|part, _| !DEPENDENT_PARTS.contains(&part.as_str()));
    }
    let waiting = state.waiting_for.into_iter();
    let waiting = waiting.map(|(part, why)| Finding::failure("state", part, why));
    let degraded = state.degraded.into_iter();
    let degraded = degraded.map(|(part, why)| missing(&part, why));
    let notes = state.notes.into_iter();
    let notes = notes.map(|(part, why)| Finding::note("state", part, why));
    let found: Vec<_> = waiting.chain(degraded).chain(notes).collect();
    if found.is_empty() {
        let found = "the mirror reports no degraded dependency";
        return vec![Finding::ok("state", "", found)];
    }
    found
}

fn missing(part: &str, why: String) -> Finding {
    let failure = |fix: &str| Finding::failure("state", part, why.clone()).fix(fix);
    match part {
        "schedulers" => failure(
            "start them, or allow this node to reach them; meanwhile nodes share less, and upstream is \
             asked more",
        ),
        "gossip" => failure(
            "check [gossip] join, that this node can reach its peers' pieces.listen, and that all \
             have the same cluster key",
        ),
        "peers" => failure(
            "open these ports in firewalls and network policies, or correct those nodes' [pieces] \
             advertise; meanwhile upstream is asked more",
        ),
        "store" | "pieces_port" | HEALTH_PART => Finding::failure("state", part, why),
        "membership" => Finding::warning("state", part, why).fix(
            "start the manager, allow this node to reach it, or correct [manager] address; its last \
             settings stay in effect",
        ),
        _ => Finding::warning("state", part, why),
    }
}

#[cfg(test)]
mod tests {
    use darner_setup::Level;

    use super::*;

    #[test]
    fn missing_components_are_reported_by_severity() {
        let body = r#"{"ready": false, "waiting_for": {"mirror": "starting"}, "notes": {"cpu": "short"},
            "degraded": {"membership": "away", "schedulers": "none", "other": "x"}}"#;
        let found = findings(serde_json::from_str(body).unwrap());
        let levels: Vec<_> = found.iter().map(|one| (&*one.subject, one.level)).collect();
        let expected = [
            ("mirror", Level::Failure),
            ("membership", Level::Warning),
            ("other", Level::Warning),
            ("schedulers", Level::Failure),
            ("cpu", Level::Note),
        ];
        assert_eq!(levels, expected);
        assert_eq!(findings(ReadyzResponse::default())[0].level, Level::Ok);
    }
}
