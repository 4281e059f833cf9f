//! `darner images --outage`: which images would still pull in a registry outage.

use std::collections::BTreeMap;
use std::process::ExitCode;

use darner_api::outage::{OutageCause, OutageForecast, OutageQuery, OutageVerdict};
use darner_api::pulls::views::count_text;
use darner_proto_reports::imports::some_names;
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
    // A CI host has many builds without a known name, and their digests tell a reader nothing.
    let failing = forecast.items.iter();
    let (unnamed, named): (Vec<_>, Vec<_>) = failing
        .filter(|it| it.verdict != OutageVerdict::Yes)
        .partition(|it| it.cause == Some(OutageCause::Unnamed));
    let named = named.into_iter().map(|it| (it.image.clone(), it));
    let count = count_text(unnamed.len() as u64, "image");
    for (subject, image) in named.chain(unnamed.first().map(|it| (count, *it))) {
        let why = image.why.as_deref().unwrap_or_default();
        lines.push(format!("{:<8} {subject}: {why}", image.verdict.as_str()));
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn images_without_a_name_share_one_line() {
        let item = |image: &str, verdict: &str, cause: &str| {
            json!({
                "image": image, "digest": "", "private": true, "in_use": true, "holders": 0,
                "verdict": verdict, "cause": cause, "why": cause, "remedy": "a remedy",
            })
        };
        let forecast = json!({
            "verdict": "no", "summary": "a summary", "assumption": "", "images": 3, "pullable": 0, "warnings": [],
            "items": [
                item("sha256:1", "unknown", "unnamed"),
                item("sha256:2", "unknown", "unnamed"),
                item("zot.test/app:1", "no", "not_listed"),
            ],
        });
        assert_eq!(
            lines(&serde_json::from_value(forecast).unwrap())[1..],
            [
                "no       zot.test/app:1: not_listed",
                "         to do: a remedy",
                "unknown  2 images: unnamed",
                "         to do: a remedy",
            ]
        );
    }
}
