//! The sentences of a forecast. Pure.

use std::collections::BTreeMap;

use darner_api::outage::{OutageCause, OutageWarning};
use darner_api::pulls::views::count_text;
use darner_proto::imports::some_names;
use darner_proto::oci::ImageName;

use super::{CauseDetail, NameForecast};
use crate::images::Visibility;

pub(super) const ASSUMPTION: &str =
    "the registries are down as a whole, and a new node pulls without credentials";
pub(super) const ONLY_PRELOADED: &str = "every such image is preloaded on all nodes";
const GUIDE: &str = "docs/how-to/outages.md";

pub(super) fn summary(images: usize, pullable: usize, failing: usize, is_filtered: bool) -> String {
    let unknown = match images - pullable - failing {
        0 => String::new(),
        unknown => format!("; for {unknown} it is not known"),
    };
    match images {
        0 if is_filtered => "no node has reported an image of that name".to_owned(),
        0 => "no node has reported an image".to_owned(),
        _ => format!(
            "{pullable} of {} would still pull{unknown}",
            count_text(images as u64, "image")
        ),
    }
}

/// The cause in words, and one remedy.
pub(super) fn explain(
    cause: OutageCause,
    image: &str,
    found: &NameForecast<'_>,
) -> (String, String) {
    let repository = found
        .name
        .as_ref()
        .map(|it| it.0.to_string())
        .unwrap_or_default();
    let (nodes, to, copying) = if found.has_seeds {
        ("mirrors and seeds", " --to seeds", "seeds")
    } else {
        ("mirrors", "", "mirrors")
    };
    let list = format!(
        "add \"{repository}\" to [registry] open_in_outage (the chart's openInOutage) on all {nodes}, or without a restart to the ConfigMap or file for outages"
    );
    let preheat = format!("darner preheat {image}{to}");
    let copy_private =
        format!("give the {copying} credentials for the registry, and run {preheat}");
    let is = |detail| found.detail == Some(detail);
    let (why, remedy) = match cause {
        OutageCause::LayersMissing if is(CauseDetail::Bypassed) => (
            "a runtime has pulled it past its mirror, and no mirror has it under that name",
            "run darner pulls --outcome bypassed, which says why".to_owned(),
        ),
        OutageCause::Unconfirmed if is(CauseDetail::NeverAnswered) => (
            "the registry has never answered the mirrors that hold it",
            "give the mirrors a route to the registry, such as the runtime's proxy".to_owned(),
        ),
        OutageCause::Unconfirmed if is(CauseDetail::UnknownToSeeds) => (
            "no seed knows the tag, and a mirror has tags_only_from_seeds or version 0.5.0",
            format!("run {preheat}"),
        ),
        OutageCause::Unconfirmed if is(CauseDetail::Expired) => (
            "its records have expired: tag_stale limits them, or only pods have asked for it",
            "raise or remove tag_stale, or pull it again on any node".to_owned(),
        ),
        OutageCause::NotListed if is(CauseDetail::Unasked) => (
            "only some nodes have it preloaded, and no registry has sent it",
            "put it into the machine image of all nodes, or pull it on any node".to_owned(),
        ),
        OutageCause::NotListed => ("private and not listed", list),
        OutageCause::PartlyListed => ("private, and only some mirrors list it", list),
        OutageCause::PartNotListed => (
            "the nodes have a layer of it only from an image that is not listed, such as one with the same base",
            copy_private,
        ),
        OutageCause::KeptOnNode => (
            "nodes do not share its registry's private images",
            "remove keep_private_on_node and [identity] insecure, and keep a private store"
                .to_owned(),
        ),
        OutageCause::LayersMissing if found.is_private => {
            ("layers are discarded or evicted", copy_private)
        }
        OutageCause::LayersMissing => ("layers are discarded or evicted", format!("run {preheat}")),
        OutageCause::Unconfirmed if found.is_private => (
            "not confirmed by the registry",
            "pull it again on any node".to_owned(),
        ),
        OutageCause::Unconfirmed => ("not confirmed by the registry", format!("run {preheat}")),
        OutageCause::Unnamed => (
            "containerd got it without the mirror, so its name is not known",
            "restart the mirror's pod or service, which lists containerd's names".to_owned(),
        ),
        OutageCause::Disputed => (
            "not confirmed, and the nodes have different images under the tag",
            "pull it again on any node".to_owned(),
        ),
        OutageCause::Withdrawn => (
            "the registry has deleted or refused the image that the nodes hold",
            "deploy an image that the registry has".to_owned(),
        ),
        OutageCause::Blocked => (
            "the cluster's rules block it",
            "deploy another image, or remove the block".to_owned(),
        ),
        OutageCause::NodesSilent => (
            "some nodes have not reported",
            "see the warning about these nodes".to_owned(),
        ),
        OutageCause::NoScheduler => (
            "its cluster has no scheduler that names holders",
            "start a scheduler, or turn on gossip".to_owned(),
        ),
        OutageCause::SeedsMayDecline => (
            "no seed knows the tag, which is harmless only if the seeds do not read its registry",
            format!("run {preheat}"),
        ),
    };
    (why.to_owned(), remedy)
}

pub(super) fn warnings(
    names: &BTreeMap<String, NameForecast<'_>>,
    silent: &[&str],
    own_image: Option<&ImageName>,
    visibility: Visibility,
) -> Vec<OutageWarning> {
    let select = |is_meant: fn(&NameForecast<'_>) -> bool| {
        Vec::from_iter(
            names
                .iter()
                .filter(|it| is_meant(it.1))
                .map(|it| it.0.clone()),
        )
    };
    let mut warnings = Vec::new();
    let mut warn = |kind: &str, text: String, images| {
        warnings.push(OutageWarning {
            kind: kind.to_owned(),
            text,
            images,
        })
    };
    let deleted = select(|it| it.is_deleted && it.is_in_use);
    if !deleted.is_empty() {
        let text = format!(
            "public images are in use that their registry has deleted or made private, so a new node cannot get them, unless their tags have moved to other images: {}; copy them to your own registry",
            some_names(&deleted)
        );
        warn("deleted", text, deleted);
    }
    let alone = select(|it| it.outcome == Ok(1));
    if !alone.is_empty() {
        let (to, nodes) = if names
            .values()
            .any(|it| it.outcome == Ok(1) && !it.has_seeds)
        {
            ("", "mirrors")
        } else {
            (" --to seeds", "seeds")
        };
        let text = format!(
            "only one node holds {}; darner preheat NAME{to} makes copies, for which a private image needs credentials on the {nodes}",
            some_names(&alone)
        );
        warn("one_holder", text, alone);
    }
    if let Some(image) = own_image {
        let registry = &image.repository.registry;
        let text = format!(
            "Darner's own image comes from {registry}, so a new node gets no mirror while that is down; put it and the pause image on the nodes: {GUIDE}"
        );
        warn("own_image", text, vec![image.to_string()]);
    }
    if !silent.is_empty() {
        let text = format!(
            "the list may lack images of {}: these nodes have version 0.4.0 or earlier, report to another manager, or hold more than a report takes",
            some_names(silent)
        );
        warn("nodes_silent", text, Vec::new());
    }
    if visibility == Visibility::Public {
        warn(
            "private_hidden",
            "the list has no private images, since those need an operator's permissions".to_owned(),
            Vec::new(),
        );
    }
    warnings
}
