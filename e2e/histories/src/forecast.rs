//! Makes the forecast of `darner images --outage` from the members' reports, and compares it with the model.

use std::collections::BTreeMap;

use anyhow::Result;
use darner_api::outage::OutageVerdict;
use darner_e2e::data::image::TestImage;
use darner_manager::images::Visibility;
use darner_manager::images::outage::{ForecastQuestion, forecast};
use darner_service::clock::now_ms;

use crate::event::{DrawnImage, DrawnName};
use crate::nodes::AgingNodes;

/// The verdict on each name that the forecast lists, with its reason.
pub(super) fn verdicts(
    nodes: &mut AgingNodes,
    images: &BTreeMap<DrawnImage, TestImage>,
) -> Result<BTreeMap<DrawnName, (OutageVerdict, String)>> {
    let question = ForecastQuestion {
        now_ms: nodes.simulation.run(async { now_ms() }),
        nodes: nodes.reports()?,
        bypassed: Vec::new(),
        name: None,
        visibility: Visibility::All,
        mirror_image: None,
    };
    let items = forecast(&question).items;
    let verdict = |name: DrawnName| {
        let (image, registry) = (&images[&name.image], name.repository().registry);
        let text = if name.is_digest {
            image.digest_reference(registry)
        } else {
            image.reference(registry)
        };
        let digest = image.digest.to_string();
        let item = items
            .iter()
            .find(|it| it.image == text && it.digest == digest)?;
        Some((name, (item.verdict, item.why.clone().unwrap_or_default())))
    };
    let names = images.keys().flat_map(|it| [it.by_tag(), it.by_digest()]);
    Ok(names.filter_map(verdict).collect())
}
