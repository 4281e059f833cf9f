//! The forecast of a registry outage. For a viewer it covers only public images.

use std::collections::HashSet;

use darner_api::members::NodePresence;
use darner_api::outage::{OutageForecast, OutageQuery};
use darner_api::pulls::query::PullFilter;
use darner_api::pulls::views::PullView;
use darner_proto::name::Reference;
use darner_proto::oci::ImageName;
use darner_proto_reports::pulls::PullOutcome;
use darner_service::clock::now_ms;

use super::Api;
use super::health::unscheduled;
use super::images::{MAX_NAME, unreported, visibility_of, wait_for_reports};
use super::problem::Problem;
use super::roles::Viewer;
use crate::images::Visibility;
use crate::images::outage::{BypassedImage, ForecastNode, ForecastQuestion, forecast_without};
use crate::membership::MemberKey;
use crate::membership::unheard::summarise;

const BYPASSED_WITHIN_MS: u64 = 7 * 24 * 3_600_000;
/// The latest pulls of that time that are read.
const MAX_BYPASSED: usize = 1000;

/// Which images would still pull on a new node, without credentials, if their registries responded with 503 now
///
/// It sends the registries no request. After a restart, it waits until the nodes have reported their images, or fails with 503.
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/outage", tag = "images", params(OutageQuery),
    responses((status = 200, body = OutageForecast))))]
pub async fn show(
    api: &Api,
    caller: Viewer,
    query: OutageQuery,
) -> Result<OutageForecast, Problem> {
    wait_for_reports(api).await?;
    of_reported(api, caller, query).await
}

/// Those of the `awaited` nodes whose first reports are still due, in words.
pub fn missing_reports(api: &Api, awaited: &[MemberKey]) -> Option<String> {
    let mut nodes = unreported(api);
    nodes.retain(|it| awaited.binary_search(it).is_ok());
    summarise(nodes.iter().map(|it| ("outstanding", it.id.as_str())))
}

/// The forecast from the reports so far.
pub async fn of_reported(
    api: &Api,
    caller: Viewer,
    query: OutageQuery,
) -> Result<OutageForecast, Problem> {
    let name = query
        .name
        .map(|name| in_lower_case_up_to_tag(name.trim()))
        .filter(|name| !name.is_empty());
    if name.as_ref().is_some_and(|name| name.len() > MAX_NAME) {
        return Err(Problem::bad_request(format!(
            "name: is longer than {MAX_NAME} bytes"
        )));
    }
    let (mut nodes, elsewhere): (Vec<_>, _) = api.members.with_state(|membership| {
        let (clusters, unscheduled) = (membership.clusters(), unscheduled(membership));
        let nodes = membership.nodes().map(|(record, presence)| {
            let cluster = clusters.of(&record.host).to_owned();
            ForecastNode {
                key: MemberKey::of(&record.host),
                is_up: presence == NodePresence::Up,
                has_scheduler: !unscheduled.contains(&cluster),
                cluster,
                report: None,
            }
        });
        (nodes.collect(), membership.nodes_elsewhere())
    });
    api.images.with_state(|catalog| {
        for node in nodes
            .iter_mut()
            .filter(|node| !elsewhere.contains(&node.key))
        {
            node.report = catalog.outage_report(&node.key);
            if node.report.is_none() && !node.is_up {
                node.report = catalog.outage_report_of_absent(&node.key);
            }
        }
    });
    let question = ForecastQuestion {
        bypassed: bypassed(api, visibility_of(&caller), &nodes).await?,
        nodes,
        name,
        visibility: visibility_of(&caller),
        mirror_image: api.mirror_image.clone(),
        now_ms: now_ms(),
    };
    let images = api.images.clone();
    let computed = tokio::task::spawn_blocking(move || {
        forecast_without(&question, &|repository| {
            images.with_state(|it| it.hides(question.visibility, repository))
        })
    });
    let computed = computed.await;
    computed.map_err(|_| Problem::unavailable("the forecast has failed; see the manager's log"))
}

/// Repositories are in lower case, but tags need not be.
fn in_lower_case_up_to_tag(name: &str) -> String {
    let last = name.rfind('/').unwrap_or(0);
    let tag = name[last..].find(':').map_or(name.len(), |at| last + at);
    name[..tag].to_ascii_lowercase() + &name[tag..]
}

/// The images that have lately bypassed the mirrors on nodes that are up.
async fn bypassed(
    api: &Api,
    visibility: Visibility,
    nodes: &[ForecastNode],
) -> Result<Vec<BypassedImage>, Problem> {
    let filter = PullFilter {
        outcome: Some(PullOutcome::Bypassed),
        since_ms: Some(now_ms().saturating_sub(BYPASSED_WITHIN_MS)),
        ..PullFilter::default()
    };
    let up = nodes.iter().filter(|it| it.is_up);
    let up: HashSet<_> = up.map(|it| it.key.id.as_str()).collect();
    let pulls = api.pulls.list(visibility, &filter, MAX_BYPASSED).await?;
    let images = pulls
        .into_iter()
        .filter(|it| up.contains(&*it.node))
        .filter_map(|PullView { record, .. }| {
            let by_digest = record.index.or(record.digest).map(Reference::Digest);
            Some(BypassedImage {
                name: ImageName::new(
                    record.repository,
                    record.tag.map(Reference::Tag).or(by_digest)?,
                ),
                is_private: record.private,
            })
        });
    Ok(images.collect())
}
