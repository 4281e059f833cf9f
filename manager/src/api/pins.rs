//! Pins: images and models that nodes should always have.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::{Extension, Json as JsonResponse};
use darner_api::name::Name;
use darner_api::page::List;
use darner_api::pins::{ImagePin, NewPin, PinPlan};

use super::Api;
use super::body::{Json, Query, versioned};
use super::named::{ResourceChange, name_in_path};
use super::page::Page;
use super::problem::Problem;
use crate::jobs::pins::check_pin;
use crate::users::credentials::ApiCaller;

/// Pins, each with its state on the nodes of this manager
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/pins", tag = "jobs", params(Page),
    responses((status = 200, body = List<ImagePin>))))]
pub(crate) async fn list(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    Query(page): Query<Page>,
) -> Result<JsonResponse<List<ImagePin>>, Problem> {
    let found = api.pins.list(page.after()).await?;
    Ok(JsonResponse(List::of(
        api.shown_to(&caller, found),
        page.limit()?,
        |pin| pin.name.clone(),
    )))
}

/// Create a pin: nodes keep its images, also those that join later, and follow its tags
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/pins", tag = "jobs", request_body = NewPin,
    responses((status = 201, body = ImagePin))))]
pub(crate) async fn create(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    Json(new): Json<NewPin>,
) -> Result<Response, Problem> {
    let plan = PinPlan {
        job: new.job,
        check_every_seconds: new.check_every_seconds,
    };
    let change = ResourceChange::new(&caller, new.name);
    check(&api, &change, Some(&plan))?;
    change.check("pin", api.pins.create(change.for_database(), &plan).await?)?;
    respond(&api, &change.name, StatusCode::CREATED).await
}

/// A pin with its state on every node of this manager
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/pins/{name}", tag = "jobs",
    params(("name" = String, Path, description = "The pin's name")),
    responses((status = 200, body = ImagePin))))]
pub(crate) async fn show(
    State(api): State<Api>,
    Extension(caller): Extension<ApiCaller>,
    Path(name): Path<String>,
) -> Result<Response, Problem> {
    let found = get_or_404(&api, &name_in_path(&name)?).await?;
    let version = found.version;
    Ok(versioned(
        StatusCode::OK,
        api.shown_to(&caller, found),
        version,
    ))
}

/// Change a pin
#[cfg_attr(test, utoipa::path(put, path = "/api/v1/pins/{name}", tag = "jobs", request_body = PinPlan,
    params(("name" = String, Path, description = "The pin's name"),
        ("If-Match" = String, Header, description = "The pin's ETag, or * for any")),
    responses((status = 200, body = ImagePin))))]
pub(crate) async fn replace(
    State(api): State<Api>,
    change: ResourceChange,
    Json(plan): Json<PinPlan>,
) -> Result<Response, Problem> {
    check(&api, &change, Some(&plan))?;
    change.check("pin", api.pins.change(change.for_database(), &plan).await?)?;
    respond(&api, &change.name, StatusCode::OK).await
}

/// Remove a pin; nodes keep its images until they need the room
#[cfg_attr(test, utoipa::path(delete, path = "/api/v1/pins/{name}", tag = "jobs",
    params(("name" = String, Path, description = "The pin's name"),
        ("If-Match" = Option<String>, Header, description = "The pin's ETag")),
    responses((status = 204))))]
pub(crate) async fn remove(
    State(api): State<Api>,
    change: ResourceChange,
) -> Result<StatusCode, Problem> {
    check(&api, &change, None)?;
    change.check("pin", api.pins.remove(change.for_database()).await?)?;
    Ok(StatusCode::NO_CONTENT)
}

fn check(api: &Api, change: &ResourceChange, plan: Option<&PinPlan>) -> Result<(), Problem> {
    let name = &change.name;
    if api.pins.is_configured(name) {
        let why = format!("the pin {name} comes from the manager's settings: change it there");
        return Err(Problem::conflict(why));
    }
    let checked = plan.map_or(Ok(()), check_pin);
    checked.map_err(|error| Problem::bad_request(error.to_string()))
}

async fn get_or_404(api: &Api, name: &Name) -> Result<ImagePin, Problem> {
    let found = api.pins.get(name).await?;
    found.ok_or_else(|| Problem::no_such("pin", name.as_str()))
}

async fn respond(api: &Api, name: &Name, status: StatusCode) -> Result<Response, Problem> {
    let found = get_or_404(api, name).await?;
    let version = found.version;
    Ok(versioned(status, found, version))
}
