//! Asks a mirror which registries fail while it holds their tags.

use std::time::Duration;

use darner_cli_client::mirror_connection::MirrorConnection;
use darner_cli_images::pull::MirrorApi;
use darner_setup::{NodeCommand, SetupOptions};
use futures_util::{Stream, stream};
use reqwest::{Method, Url};
use serde::Deserialize;

const PATH: &str = "/failing-registries";
/// Between a response and the next request.
const PAUSE: Duration = Duration::from_secs(1);
/// While no registry fails, the mirror holds the request for up to 50 seconds.
const TIMEOUT: Duration = Duration::from_secs(70);

#[derive(Debug, Deserialize)]
struct FailingList {
    registries: Vec<String>,
}

/// The mirror's lists without end, and `None` for each request that got no list.
pub(super) fn lists(command: &NodeCommand) -> impl Stream<Item = Option<Vec<String>>> {
    stream::unfold(Duration::ZERO, move |pause| async move {
        tokio::time::sleep(pause).await;
        Some((ask(command.mirror()).await, PAUSE))
    })
}

/// The connection follows no redirect, and limits the size of the response.
async fn ask(options: Option<SetupOptions>) -> Option<Vec<String>> {
    let SetupOptions { mirror, ca, .. } = options?;
    let mirror =
        MirrorConnection::with_options(&Url::parse(&mirror).ok()?, ca.as_deref(), |http| {
            http.timeout(TIMEOUT)
        })
        .ok()?;
    let request = mirror.request(Method::GET, PATH);
    let list: FailingList = MirrorApi(mirror).json(PATH, request).await.ok()?;
    Some(list.registries)
}
