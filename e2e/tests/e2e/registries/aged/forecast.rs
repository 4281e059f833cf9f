//! Reads `darner images --outage`, and compares it with the model.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use darner_e2e::commands::operator;
use darner_e2e::data::image::TestImage;
use darner_e2e::scene::Scene;
use darner_e2e::wait;
use serde_json::Value;

use super::event::{DrawnImage, DrawnName, Expectation};

/// The names with a "yes", and where the forecast contradicts the model. It waits for the nodes' reports to catch up.
pub(super) async fn promised(
    scene: &Scene,
    images: &BTreeMap<DrawnImage, TestImage>,
    expected: &[(DrawnName, Expectation)],
) -> Result<(Vec<DrawnName>, Vec<String>)> {
    let agrees = async || {
        compare(scene, images, expected)
            .ok()
            .filter(|it| it.1.is_empty())
    };
    match wait::until("the forecast to agree with the model", agrees).await {
        Ok(found) => Ok(found),
        Err(_) => compare(scene, images, expected),
    }
}

fn compare(
    scene: &Scene,
    images: &BTreeMap<DrawnImage, TestImage>,
    expected: &[(DrawnName, Expectation)],
) -> Result<(Vec<DrawnName>, Vec<String>)> {
    let output = operator::run_darner(scene, &["images", "--outage", "-o", "json"], "")?;
    let forecast: Value =
        serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
    let items = forecast["items"].as_array().context("no items")?;
    let item = |name: &DrawnName| {
        let (image, registry) = (&images[&name.image], name.image.repository().registry);
        let text = if name.is_digest {
            image.digest_reference(registry)
        } else {
            image.reference(registry)
        };
        items
            .iter()
            .find(|it| it["image"] == text && it["digest"] == image.digest.to_string())
    };
    let mut violations = Vec::new();
    for (name, expectation) in expected {
        match (expectation, item(name)) {
            (Expectation::Served, None) if !name.is_digest => {
                violations.push(format!("the forecast lacks {name}"))
            }
            (Expectation::Served, Some(item)) if item["verdict"] == "no" => {
                violations.push(format!("a wrong no: {item}"))
            }
            (Expectation::Withheld, Some(item)) if item["verdict"] == "yes" => {
                violations.push(format!("a wrong yes: {item}"))
            }
            _ => {}
        }
    }
    let names = images
        .keys()
        .flat_map(|image| [image.by_tag(), image.by_digest()]);
    let promised =
        Vec::from_iter(names.filter(|name| item(name).is_some_and(|it| it["verdict"] == "yes")));
    if promised.len()
        < expected
            .iter()
            .filter(|it| it.1 == Expectation::Served && !it.0.is_digest)
            .count()
            / 2
    {
        violations.push(format!(
            "the forecast knows too little: {}",
            forecast["summary"]
        ));
    }
    Ok((promised, violations))
}
