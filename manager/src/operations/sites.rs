//! The sites of the cluster's relays.

use darner_api::page::List;
use darner_api::sites::SiteInfo;
use darner_service::clock::now_ms;

use super::Api;
use super::page::Page;
use super::problem::Problem;
use super::roles::Viewer;

/// The sites of the relays that report to this manager, by name
#[cfg_attr(test, utoipa::path(get, path = "/api/v1/sites", tag = "cluster", params(Page),
    responses((status = 200, body = List<SiteInfo>))))]
pub(crate) async fn list_sites(
    api: &Api,
    _: Viewer,
    page: Page,
) -> Result<List<SiteInfo>, Problem> {
    let mut sites = api.sites.list(now_ms());
    sites.retain(|site| site.name.as_str() > page.after());
    Ok(List::of(sites, page.limit()?, |it| it.name.clone()))
}
