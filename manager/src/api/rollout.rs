//! The rollout of an image. For a viewer, a private image is on no node.

use axum::extract::State;
use axum::{Extension, Json};
use darner_api::images::{ImageRollout, RolloutQuery};
use darner_api::members::{MemberQuery, NodeRole};
use darner_proto::hub::Revision;
use darner_proto::invalid::Invalid;
use darner_proto::name::Reference;
use darner_proto::oci::ImageName;

use super::Api;
use super::body::Query;
use super::images::visibility_of;
use super::members;
use super::problem::Problem;
use crate::images::Visibility;
use crate::images::rollout::{RolloutPulls, RolloutTarget, parse_name};
use crate::jobs::tag_checks::TagMeaning;
use crate::users::credentials::ApiCaller;

/// Which nodes have an image, are pulling it, and lack it. A node first asks the registry what a tag means
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/rollout", tag = "images", params(RolloutQuery),
    responses((status = 200, body = ImageRollout))))]
pub(crate) async fn show(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    Query(query): Query<RolloutQuery>,
) -> Result<Json<ImageRollout>, Problem> {
    let meaning = check_tag(&api, &caller, &query.image).await?;
    Ok(Json(answer(&api, &caller, query, meaning).await?))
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
pub(crate) async fn check_tag(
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
    let may_ask = visibility == Visibility::All
        || api
            .images
            .with_state(|it| it.holds_any_of(visibility, &name.repository));
    Ok(Some(if may_ask {
        api.jobs.check_tag(name).await
    } else {
        TagMeaning::Unknown("that needs an operator's rights".to_owned())
    }))
}

/// Without a `meaning`, a tag means what nodes last heard.
pub(crate) async fn answer(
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
    let running = api.pulls.running(visibility).await?;
    let bypassed = api.pulls.bypassing(visibility, &name.repository).await?;
    let elsewhere = api.members.with_state(|it| it.nodes_elsewhere());
    api.images.with_state(|catalog| {
        let target = RolloutTarget::find(catalog, visibility, name, meaning).map_err(bad_image)?;
        let [running, bypassed] = [&running, &bypassed].map(|pulls| {
            let of_image = pulls.iter().filter(|it| target.is_pulled_by(&it.record));
            of_image.map(|it| it.node.as_str()).collect()
        });
        let pulls = RolloutPulls { running, bypassed };
        Ok(target.rollout(catalog, visibility, &nodes, &elsewhere, &pulls))
    })
}
