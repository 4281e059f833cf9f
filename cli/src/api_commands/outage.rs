//! `darner images --outage`: which images would still pull in a registry outage.

use std::collections::BTreeMap;
use std::process::ExitCode;

use darner_api::outage::{OutageForecast, OutageQuery, OutageVerdict};
use darner_proto::imports::some_names;
use reqwest::Method;

use super::cells::printable;
use super::client::ClientError;
use super::collection::ApiSession;
use super::output::print_line;
use super::status::UNHEALTHY;
use super::with_json::WithJson;

pub(super) async fn forecast(
    api: &ApiSession,
    name: Option<String>,
) -> Result<ExitCode, ClientError> {
    let request = api
        .client
        .request(Method::GET, "/api/v1/outage")
        .query(&OutageQuery { name });
    let forecast: WithJson<OutageForecast> = match api.client.json(request).await {
        Err(error) if error.is_not_found() => {
            return Err(ClientError::Failed(
                "this manager is too old for a forecast of outages; upgrade it".to_owned(),
            ));
        }
        answer => answer?,
    };
    api.output.custom(&forecast, forecast.verdict.as_str(), || {
        lines(&forecast)
            .iter()
            .for_each(|line| print_line(&printable(line)));
    });
    Ok(ExitCode::from(if forecast.verdict == OutageVerdict::Yes {
        0
    } else {
        UNHEALTHY
    }))
}

fn lines(forecast: &OutageForecast) -> Vec<String> {
    let mut lines = vec![forecast.summary.clone()];
    let mut by_platforms = BTreeMap::<_, Vec<_>>::new();
    for image in forecast.items.iter().filter(|it| !it.platforms.is_empty()) {
        let images = by_platforms.entry(&image.platforms).or_default();
        images.push(&image.image);
    }
    for (platforms, images) in by_platforms {
        let (platforms, images) = (platforms.join(", "), some_names(images));
        lines.push(format!("yes      on {platforms}: {images}"));
    }
    for image in forecast
        .items
        .iter()
        .filter(|it| it.verdict != OutageVerdict::Yes)
    {
        let why = image.why.as_deref().unwrap_or_default();
        lines.push(format!(
            "{:<8} {}: {why}",
            image.verdict.as_str(),
            image.image
        ));
        lines.extend(
            image
                .remedy
                .iter()
                .map(|remedy| format!("         to do: {remedy}")),
        );
    }
    if !forecast.preloaded.is_empty() {
        let names = some_names(&forecast.preloaded);
        lines.push(format!("preloaded on all nodes, so not counted: {names}"));
    }
    lines.extend(
        forecast
            .warnings
            .iter()
            .map(|it| format!("warning  {}", it.text)),
    );
    if !forecast.assumption.is_empty() {
        lines.push(format!("assumed  {}", forecast.assumption));
    }
    lines
}
