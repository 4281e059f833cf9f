//! The rollout of an image. For a viewer, a private image is on no node.
//!
//! A node reports the end of a preheat at once, and its images some seconds later. In between, the
//! response waits for those reports. The job itself is no evidence, since the node may have evicted
//! the image meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use darner_api::images::{ImageRollout, RolloutNode, RolloutQuery, RolloutState, RolloutTag};
use darner_api::members::{MemberQuery, NodeRole};
use darner_api::pulls::views::{PullView, count_text};
use darner_proto::digest::Digest;
use darner_proto::hub::Revision;
use darner_proto::invalid::Invalid;
use darner_proto::name::{Reference, Repository};
use darner_proto::oci::ImageName;
use darner_proto_reports::pulls::PullProblem;
use darner_service::clock::now_ms;
use tokio::time::{Instant, sleep};

use super::Api;
use super::MAX_WAIT;
use super::images::visibility_of;
use super::members;
use super::problem::Problem;
use super::roles::Viewer;
use crate::images::Visibility;
use crate::images::rollout::{RolloutTarget, parse_name};
use crate::jobs::tag_checks::TagMeaning;
use crate::users::credentials::ApiCaller;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Which nodes have an image, are pulling it, and lack it. A node first asks the registry what a tag resolves to
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/rollout", tag = "images", params(RolloutQuery),
    responses((status = 200, body = ImageRollout))))]
pub async fn show(api: &Api, caller: Viewer, query: RolloutQuery) -> Result<ImageRollout, Problem> {
    let deadline = Instant::now() + MAX_WAIT;
    let meaning = check_tag(api, &caller, &query.image).await?;
    let visibility = visibility_of(&caller);
    let repository = parse(api, visibility, &query.image)?.repository;
    loop {
        let rollout = answer(api, &caller, query.clone(), meaning.clone()).await?;
        let is_early = may_know_of(api, visibility, &repository)
            && lacks_reports(&rollout, &api.jobs.just_preheated(&repository));
        if !is_early || Instant::now() >= deadline {
            return Ok(rollout);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether one of the `preheated` nodes has yet to report the image, and that could change the answer.
fn lacks_reports(rollout: &ImageRollout, preheated: &BTreeSet<String>) -> bool {
    use RolloutState::{Away, Complete, Down, Elsewhere};
    let is_awaited = |it: &RolloutNode| {
        preheated.contains(&it.node) && !matches!(it.state, Complete | Down | Away | Elsewhere)
    };
    !rollout.done
        && rollout.tag.is_none_or(|tag| tag == RolloutTag::Confirmed)
        && rollout.items.iter().any(is_awaited)
}

fn may_know_of(api: &Api, visibility: Visibility, repository: &Repository) -> bool {
    visibility == Visibility::All
        || api
            .images
            .with_state(|it| it.holds_any_of(visibility, repository))
}

fn parse(api: &Api, visibility: Visibility, image: &str) -> Result<ImageName, Problem> {
    api.images
        .with_state(|catalog| parse_name(catalog, visibility, image.trim()))
        .map_err(bad_image)
}

fn bad_image(error: Invalid) -> Problem {
    Problem::bad_request(format!("image: {error}"))
}

/// `None` unless `image` names a tag.
pub async fn check_tag(
    api: &Api,
    caller: &ApiCaller,
    image: &str,
) -> Result<Option<TagMeaning>, Problem> {
    let visibility = visibility_of(caller);
    let name = parse(api, visibility, image)?;
    if matches!(name.reference, Reference::Digest(_))
        || Revision::of_repository(&name.repository).is_some()
    {
        return Ok(None);
    }
    // Nodes ask with their own credentials, which must show a viewer no private name.
    let may_ask = may_know_of(api, visibility, &name.repository);
    if !may_ask {
        return Ok(Some(TagMeaning::Unknown(
            "that needs an operator's permissions".to_owned(),
        )));
    }
    let meaning = api.jobs.check_tag(name.clone()).await;
    if let TagMeaning::Unknown(_) = meaning
        && let Ok(pulls) = api.pulls.of_repository(visibility, &name.repository).await
        && let Some(digest) = latest_private_pull(&name, &pulls)
    {
        return Ok(Some(TagMeaning::LatestPull(digest)));
    }
    Ok(Some(meaning))
}

/// `pulls` has the latest first. Nodes have no credentials for most private images, so only a pod's pull shows what a tag resolves to.
fn latest_private_pull(name: &ImageName, pulls: &[PullView]) -> Option<Digest> {
    let of_name = pulls.iter().map(|it| &it.record).filter(|it| {
        it.repository == name.repository
            && it.tag.clone().map(Reference::Tag).as_ref() == Some(&name.reference)
    });
    // Only an event, which tenants can forge, stands behind a pull that began before its mirror.
    let mut resolved =
        of_name.filter(|it| it.problem != Some(PullProblem::NotReady) && it.digest.is_some());
    let latest = resolved.next().filter(|it| it.private)?;
    latest.index.or(latest.digest)
}

/// Without a `meaning`, a tag resolves to what nodes last heard.
pub async fn answer(
    api: &Api,
    caller: &ApiCaller,
    query: RolloutQuery,
    meaning: Option<TagMeaning>,
) -> Result<ImageRollout, Problem> {
    let visibility = visibility_of(caller);
    let name = parse(api, visibility, &query.image)?;
    let filter = MemberQuery {
        cluster: query.cluster,
        label: query.label,
        ..MemberQuery::default()
    };
    let (nodes, _) = members::select(api, NodeRole::or_both(None), &filter)?;
    let elsewhere = api.members.with_state(|it| it.nodes_elsewhere());
    let repository = name.repository.clone();
    let target = api
        .images
        .with_state(|catalog| RolloutTarget::find(catalog, visibility, name, meaning));
    let target = target.map_err(bad_image)?;
    let sites = api.sites.sums(now_ms()).count as u64;
    let rollout_with = |pulls: &[PullView]| {
        let mut rollout = api
            .images
            .with_state(|catalog| target.rollout(catalog, visibility, &nodes, &elsewhere, pulls));
        if sites > 0 {
            let sites = count_text(sites, "site");
            rollout.summary += &format!("; this does not count the relay's {sites}");
        }
        rollout
    };
    // The records cost a search of the database, and change nothing for a node that holds the
    // image.
    let mut rollout = rollout_with(&[]);
    if rollout.complete < rollout.nodes {
        let mut pulls = api.pulls.running(visibility).await?;
        pulls.extend(api.pulls.of_repository(visibility, &repository).await?);
        rollout = rollout_with(&pulls);
    }
    // A finished rollout is known without the database.
    if api.mirror_pods.is_some()
        && let Ok(waits) = api.pulls.waits_for(visibility, &repository).await
    {
        target.add_waits(&mut rollout, &waits);
    }
    Ok(rollout)
}
