//! Reads pages of the mirrors' admin listeners.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use darner_service::telemetry::with_causes;
use darner_service_settings::KubernetesSettings;

use super::ControllerStartError;

const TIMEOUT: Duration = Duration::from_secs(2);
const MAX_RESPONSE: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct MirrorPages {
    http: reqwest::Client,
    port: u16,
}

impl MirrorPages {
    pub(super) fn new(settings: &KubernetesSettings) -> Result<Self, ControllerStartError> {
        let http = reqwest::Client::builder()
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .timeout(TIMEOUT)
            .build();
        Ok(Self {
            http: http.map_err(|error| ControllerStartError::Client(error.into()))?,
            port: u16::try_from(settings.mirror_admin_port).unwrap_or_default(),
        })
    }

    /// The body at `path` of the mirror on the node with this address, whatever the status.
    pub(super) async fn get(&self, node: Option<IpAddr>, path: &str) -> Result<Vec<u8>, String> {
        let address = SocketAddr::new(node.ok_or("the node has no address")?, self.port);
        let failed =
            |error: reqwest::Error| format!("the mirror does not respond: {}", with_causes(&error));
        let request = self.http.get(format!("http://{address}{path}"));
        let (mut response, mut body) = (request.send().await.map_err(failed)?, Vec::new());
        while body.len() < MAX_RESPONSE
            && let Some(chunk) = response.chunk().await.map_err(failed)?
        {
            body.extend_from_slice(&chunk);
        }
        Ok(body)
    }
}
