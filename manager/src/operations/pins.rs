//! Pins: images and models that nodes should always have.

use darner_api::name::Name;
use darner_api::page::List;
use darner_api::pins::{ImagePin, NewPin, PinPlan};

use super::Api;
use super::named::{ResourceChange, name_in_path};
use super::page::Page;
use super::problem::Problem;
use super::roles::{Operator, Viewer};
use crate::jobs::pins::check_pin;

/// Pins, each with its state on the nodes of this manager
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/pins", tag = "jobs", params(Page),
    responses((status = 200, body = List<ImagePin>))))]
pub async fn list(api: &Api, caller: Viewer, page: Page) -> Result<List<ImagePin>, Problem> {
    let found = api.pins.list(page.after()).await?;
    Ok(List::of(
        api.shown_to(&caller, found),
        page.limit()?,
        |pin| pin.name.clone(),
    ))
}

/// Create a pin: nodes keep its images, also those that join later, and follow its tags
#[cfg_attr(test, utoipa::path(post, path = "/api/v1/pins", tag = "jobs", request_body = NewPin,
    responses((status = 201, body = ImagePin))))]
pub async fn create(api: &Api, caller: Operator, new: NewPin) -> Result<ImagePin, Problem> {
    let plan = PinPlan {
        job: new.job,
        check_every_seconds: new.check_every_seconds,
    };
    let change = ResourceChange::new(&caller, new.name)?;
    check(api, &change, Some(&plan))?;
    change.check("pin", api.pins.create(change.for_database(), &plan).await?)?;
    get_or_404(api, &change.name).await
}

/// A pin with its state on every node of this manager
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/pins/{name}", tag = "jobs",
    params(("name" = String, Path, description = "The pin's name")),
    responses((status = 200, body = ImagePin))))]
pub async fn show(api: &Api, caller: Viewer, name: String) -> Result<ImagePin, Problem> {
    let found = get_or_404(api, &name_in_path(&name)?).await?;
    Ok(api.shown_to(&caller, found))
}

/// Change a pin
#[cfg_attr(test, utoipa::path(put, path = "/api/v1/pins/{name}", tag = "jobs", request_body = PinPlan,
    params(("name" = String, Path, description = "The pin's name"),
        ("If-Match" = String, Header, description = "The pin's ETag, or * for any")),
    responses((status = 200, body = ImagePin))))]
pub async fn replace(
    api: &Api,
    _: Operator,
    change: ResourceChange,
    plan: PinPlan,
) -> Result<ImagePin, Problem> {
    check(api, &change, Some(&plan))?;
    change.check("pin", api.pins.change(change.for_database(), &plan).await?)?;
    get_or_404(api, &change.name).await
}

/// Remove a pin; nodes keep its images until they need the room
#[cfg_attr(test, utoipa::path(delete, path = "/api/v1/pins/{name}", tag = "jobs",
    params(("name" = String, Path, description = "The pin's name"),
        ("If-Match" = Option<String>, Header, description = "The pin's ETag")),
    responses((status = 204))))]
pub async fn remove(api: &Api, _: Operator, change: ResourceChange) -> Result<(), Problem> {
    check(api, &change, None)?;
    change.check("pin", api.pins.remove(change.for_database()).await?)
}

fn check(api: &Api, change: &ResourceChange, plan: Option<&PinPlan>) -> Result<(), Problem> {
    let name = &change.name;
    if api.pins.is_configured(name) {
        let why = format!("the pin {name} comes from the manager's settings: change it there");
        return Err(Problem::conflict(why));
    }
    Ok(plan.map_or(Ok(()), check_pin)?)
}

async fn get_or_404(api: &Api, name: &Name) -> Result<ImagePin, Problem> {
    let found = api.pins.get(name).await?;
    found.ok_or_else(|| Problem::no_such("pin", name.as_str()))
}
