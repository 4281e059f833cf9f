//! `darner verify --runtime`: checks that the pull of this command's own container went through the
//! mirror.

use darner_cli_images::pull::{MirrorApi, PullError};
use reqwest::Url;

use crate::doctor::state::fetch_readyz;
use crate::up::reachable;

/// The longest time from a runtime's last request for an image until its container runs.
const MAX_IDLE_SECONDS: u64 = 60;

/// Why the runtime bypasses the mirror at `via`, if it does.
pub(super) async fn bypass(via: &Url) -> Result<Option<String>, PullError> {
    let mirror = MirrorApi::new(via.as_str(), None)?;
    let description = mirror.describe(None).await?;
    let admin = reachable(description.settings.admin);
    let mut state = fetch_readyz(&format!("http://{admin}")).await?;
    let idle = description.runtime_idle_seconds;
    let is_silent = idle.is_none_or(|seconds| seconds > MAX_IDLE_SECONDS);
    let silence = "the container runtime has not asked the mirror for an image in the last minute. \
                   Restart it if its settings have changed, or see docs/how-to/kubernetes-platforms.md";
    let reported = ["runtime", "hosts_toml"]
        .into_iter()
        .find_map(|part| state.degraded.remove(part));
    Ok(reported.or(is_silent.then(|| silence.to_owned())))
}
