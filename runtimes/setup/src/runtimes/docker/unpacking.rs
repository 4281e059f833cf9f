//! Docker's settings that decide about fast unpacking.

use serde_json::Value;

use super::settings::{DockerSettings, flags};
use super::{DAEMON, FILE, image_store};
use crate::edit::json;
use crate::host::HostRoot;

/// `max-concurrent-downloads`, if it is set; `usize::MAX` for no limit. From Docker 29.7 all pulls
/// share these slots.
///
/// # Errors
/// Docker unpacks with another snapshotter, or its settings are invalid.
pub(crate) fn download_slots(host: &HostRoot) -> Result<Option<usize>, String> {
    let file = json::read(&host.text(FILE).unwrap_or_default())
        .map_err(|_| format!("{FILE} is invalid"))?;
    let setting = |key: &str| {
        let in_file = file.get(key).map(|value| match value {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        });
        in_file.or_else(|| flags(host, &format!("--{key}")).pop())
    };
    if let Some(driver) =
        setting("storage-driver").filter(|it| !["", "overlayfs"].contains(&it.as_str()))
    {
        return Err(format!(
            "Docker's storage-driver is {driver}, not overlayfs"
        ));
    }
    let slots = setting("max-concurrent-downloads").and_then(|it| it.parse().ok());
    Ok(slots.map(|slots| if slots == 0 { usize::MAX } else { slots }))
}

/// Why Docker would gain nothing from fast unpacking, and what to do.
pub(crate) fn unpacking_obstacle(host: &HostRoot) -> Option<String> {
    let configured = || DockerSettings::of(host)?.has_containerd_store;
    // containerd's store is the default from Docker 29.
    let by_default = || host.version(DAEMON).is_none_or(|it| it.is_at_least(29, 0));
    if !image_store::is_containerd_store(host)
        .or_else(configured)
        .unwrap_or_else(by_default)
    {
        return Some(format!(
            "Docker uses its classic image store; to switch, set \"features\": {{\"containerd-snapshotter\": true}} in {FILE} and restart Docker, which hides its present images and containers"
        ));
    }
    match download_slots(host) {
        Ok(Some(1)) => Some("Docker's max-concurrent-downloads is 1; raise it".to_owned()),
        slots => slots.err(),
    }
}
