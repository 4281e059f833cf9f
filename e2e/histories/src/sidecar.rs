//! A stand-in for the chart's sidecar, which gives a registry its own directory while the node's
//! mirror names it as failing.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use http::Request;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::client::send_to_mirror;

const PAUSE: Duration = Duration::from_secs(2);
/// After the mirror has last named the registry.
const KEPT_FOR: Duration = Duration::from_secs(300);

/// When the mirror has last named each registry.
type Directories = Arc<Mutex<HashMap<String, Instant>>>;

/// It runs until it is dropped.
pub(super) struct SimulatedSidecar {
    directories: Directories,
    _task: JoinSet<()>,
}

impl SimulatedSidecar {
    /// Must be called in a future that the simulation runs.
    pub(super) fn start(mirror: SocketAddr) -> Self {
        let (directories, mut task) = (Directories::default(), JoinSet::new());
        task.spawn(follow(mirror, directories.clone()));
        Self {
            directories,
            _task: task,
        }
    }

    pub(super) fn has_directory(&self, registry: &str) -> bool {
        self.directories.lock().contains_key(registry)
    }
}

async fn follow(mirror: SocketAddr, directories: Directories) {
    loop {
        // If the mirror does not respond, the directories stay.
        if let Ok(failing) = failing_registries(mirror).await {
            let mut directories = directories.lock();
            directories.extend(failing.into_iter().map(|it| (it, Instant::now())));
            directories.retain(|_, named_at| named_at.elapsed() < KEPT_FOR);
        }
        sleep(PAUSE).await;
    }
}

async fn failing_registries(mirror: SocketAddr) -> Result<Vec<String>> {
    let response = send_to_mirror(mirror, Request::get("/failing-registries")).await?;
    ensure!(response.status() == 200, "{}", response.status());
    let mut reply: serde_json::Value = serde_json::from_slice(response.body())?;
    Ok(serde_json::from_value(reply["registries"].take())?)
}
