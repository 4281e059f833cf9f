//! The rollout of an image. For a viewer, a private image is on no node.

use axum::extract::State;
use axum::{Extension, Json};
use darner_proto::invalid::Invalid;
use serde::Deserialize;

use super::Api;
use super::body::Query;
use super::images::visibility_of;
use super::members::{self, MemberQuery, NodeRole};
use super::problem::Problem;
use crate::images::rollout::{ImageRollout, RolloutTarget};
use crate::users::credentials::ApiCaller;

/// An image, and the nodes that should have it.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub(crate) struct RolloutQuery {
    /// An image such as `redis:7` or `registry/repository@digest`, or a model such as `hf://team/model`.
    pub(crate) image: String,
    /// Only nodes of this cluster.
    #[cfg_attr(test, param(min_length = 1, max_length = 512))]
    pub(crate) cluster: Option<String>,
    /// Only nodes with this label, `key=value`, or with all of several, separated by commas.
    #[cfg_attr(test, param(min_length = 1, max_length = 512))]
    pub(crate) label: Option<String>,
}

/// Which nodes have an image, are pulling it, and lack it
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/rollout", tag = "images", params(RolloutQuery),
    responses((status = 200, body = ImageRollout))))]
pub(crate) async fn show(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    Query(query): Query<RolloutQuery>,
) -> Result<Json<ImageRollout>, Problem> {
    let bad = |error: Invalid| Problem::bad_request(format!("image: {error}"));
    let name = query.image.trim().parse().map_err(bad)?;
    let filter = MemberQuery {
        cluster: query.cluster,
        label: query.label,
        ..MemberQuery::default()
    };
    let (nodes, _) = members::select(&api, NodeRole::or_both(None), &filter)?;
    let visibility = visibility_of(&caller);
    let running = api.pulls.running(visibility).await?;
    let elsewhere = api.members.with_state(|it| it.nodes_elsewhere());
    api.images.with_state(|catalog| {
        let target = RolloutTarget::find(catalog, visibility, name).map_err(bad)?;
        let pulls = running.iter().filter(|it| target.is_pulled_by(&it.record));
        let pulling = pulls.map(|it| it.node.as_str()).collect();
        Ok(Json(target.rollout(
            catalog, visibility, &nodes, &elsewhere, &pulling,
        )))
    })
}
