//! Makes the forecast of `darner images --outage` from the members' reports.

use std::collections::BTreeMap;

use anyhow::Result;
use darner_api::outage::OutageVerdict;
use darner_e2e::data::image::TestImage;
use darner_manager::images::Visibility;
use darner_manager::images::outage::{ForecastQuestion, forecast};
use darner_service::clock::now_ms;

use crate::event::{DrawnImage, DrawnName};
use crate::nodes::AgingNodes;

/// The verdict on each name and image that the forecast lists, with its reason.
pub(super) fn verdicts(
    nodes: &mut AgingNodes,
    images: &BTreeMap<DrawnImage, TestImage>,
) -> Result<BTreeMap<(DrawnName, DrawnImage), (OutageVerdict, String)>> {
    let question = ForecastQuestion {
        now_ms: nodes.simulation.run(async { now_ms() }),
        nodes: nodes.reports()?,
        bypassed: Vec::new(),
        name: None,
        visibility: Visibility::All,
        mirror_image: None,
    };
    let items = forecast(&question).items;
    let verdict = |(name, drawn): (DrawnName, DrawnImage)| {
        let (image, registry) = (&images[&drawn], name.repository().registry);
        let text = match name {
            DrawnName::Tag(_) => image.reference(registry),
            DrawnName::Digest(_) => image.digest_reference(registry),
        };
        let digest = image.digest.to_string();
        let item = items
            .iter()
            .find(|it| it.image == text && it.digest == digest)?;
        Some((
            (name, drawn),
            (item.verdict, item.why.clone().unwrap_or_default()),
        ))
    };
    let names = images
        .keys()
        .flat_map(|it| [(it.by_tag(), *it), (it.by_digest(), *it)]);
    Ok(names.filter_map(verdict).collect())
}
