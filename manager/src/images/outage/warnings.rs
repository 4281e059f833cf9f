//! The risks that change no image's verdict. Pure.

use darner_api::outage::OutageWarning;
use darner_proto_reports::imports::some_names;

use super::{ForecastQuestion, NameForecast};
use crate::images::Visibility;

/// `unreported` has the nodes of which the manager lacks a whole report.
pub(super) fn of(
    question: &ForecastQuestion,
    names: &[NameForecast],
    unreported: &[&str],
) -> Vec<OutageWarning> {
    let mut warnings = Vec::new();
    let mut warn = |kind: &str, text, images| {
        let kind = kind.to_owned();
        warnings.push(OutageWarning { kind, text, images });
    };
    let deleted = names.iter().filter(|it| it.is_deleted && it.is_in_use);
    let deleted = Vec::from_iter(deleted.map(|it| it.text.clone()));
    if !deleted.is_empty() {
        let text = format!(
            "public images are in use that their registry has deleted or made private, so a new node cannot get them, unless their tags have moved to other images: {}; copy them to your own registry",
            some_names(&deleted)
        );
        warn("deleted", text, deleted);
    }
    let is_alone = |it: &&NameForecast| it.outcome.as_ref().is_ok_and(|it| it.holders == 1);
    let alone = Vec::from_iter(names.iter().filter(is_alone).map(|it| it.text.clone()));
    if !alone.is_empty() {
        let (to, nodes) = if names.iter().filter(is_alone).all(|it| it.has_seeds) {
            (" --to seeds", "seeds")
        } else {
            ("", "mirrors")
        };
        let text = format!(
            "only one node holds {}; darner preheat NAME{to} makes copies, for which a private image needs credentials on the {nodes}",
            some_names(&alone)
        );
        warn("one_holder", text, alone);
    }
    if let Some(image) = &question.mirror_image {
        let registry = &image.repository.registry;
        let mut repositories = names.iter().filter_map(|it| it.repository.as_ref());
        if question.name.is_none() || repositories.any(|it| it.registry == *registry) {
            let text = format!(
                "Darner's own image comes from {registry}, so a new node gets no mirror while that is down; put it and the pause image on the nodes: docs/how-to/outages.md"
            );
            warn("own_image", text, vec![image.to_string()]);
        }
    }
    if !unreported.is_empty() {
        let text = format!(
            "the list may lack images of {}: these nodes are down, have version 0.6.0 or earlier, report to another manager, or hold more than a report takes",
            some_names(unreported)
        );
        warn("nodes_silent", text, Vec::new());
    }
    if question.visibility == Visibility::Public {
        let text = "the list has no private images, since those need an operator's permissions";
        warn("private_hidden", text.to_owned(), Vec::new());
    }
    warnings
}
