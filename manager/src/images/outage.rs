//! Predicts which images would still pull on a new node, without credentials, if their registries responded with 503 now. Pure.
//!
//! Each node [reports](darner_proto::outage::report) what it would give out, by the rules that decide its pulls. [`cluster`] groups
//! the reports, [`repository`] combines them as a new node would, and [`texts`] explains the result. Where a node that would have
//! a say is silent, the verdict is "unknown".
//!
//! An image is listed if a runtime has it or has pulled it past its mirror, or if the stores have all of it. Other remains of old images are of no interest.

mod cluster;
pub(super) mod received;
mod repository;
#[cfg(test)]
mod tests;
mod texts;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use darner_api::outage::{ImageForecast, OutageCause, OutageForecast, OutageVerdict};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository};
use darner_proto::oci::ImageName;
use darner_proto::outage::report::OutageReport;
use darner_proto::outage::scope::is_listed;

use super::Visibility;
use crate::membership::MemberKey;
use cluster::ClusterReports;

/// A mirror or a seed that is up.
#[derive(Debug, Clone)]
pub struct ForecastNode {
    pub key: MemberKey,
    pub cluster: String,
    pub has_scheduler: bool,
    pub report: Option<Arc<OutageReport>>,
}

#[derive(Debug, Clone)]
pub struct ForecastQuestion {
    pub nodes: Vec<ForecastNode>,
    /// Those that runtimes have lately pulled past their mirrors.
    pub bypassed: Vec<BypassedImage>,
    pub name: Option<String>,
    pub visibility: Visibility,
    pub mirror_image: Option<ImageName>,
    pub now_ms: u64,
}

#[derive(Debug, Clone)]
pub struct BypassedImage {
    pub name: ImageName,
    pub is_private: bool,
}

/// Tells apart the reasons that share an [`OutageCause`], since released commands cannot parse a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CauseDetail {
    Bypassed,
    NeverAnswered,
    UnknownToSeeds,
    Expired,
    /// No registry has sent or refused the image, which is therefore not known to be private.
    Unasked,
    /// The same, and every node has it from its machine image, as a new one would.
    Preloaded,
}

/// The result for one name in one cluster.
#[derive(Debug, Clone)]
struct NameForecast<'a> {
    /// `None` for an image without a known name.
    name: Option<(&'a Repository, Reference)>,
    /// `None` for an image that has bypassed the mirrors.
    digest: Option<Digest>,
    is_private: bool,
    is_in_use: bool,
    /// It was public, and the registry no longer has it.
    is_deleted: bool,
    /// Whether its cluster has seeds.
    has_seeds: bool,
    /// The number of nodes that would give out its scarcest layer.
    outcome: Result<usize, OutageCause>,
    detail: Option<CauseDetail>,
}

impl NameForecast<'_> {
    fn text(&self) -> String {
        match &self.name {
            Some((repository, reference)) => {
                ImageName::new((*repository).clone(), reference.clone()).to_string()
            }
            None => self.digest_text(),
        }
    }

    fn digest_text(&self) -> String {
        self.digest.map(|it| it.to_string()).unwrap_or_default()
    }

    /// The lower, the worse.
    fn rank(&self) -> (u8, usize) {
        match self.outcome {
            _ if self.detail == Some(CauseDetail::Preloaded) => (3, 0),
            Err(cause) => (u8::from(cause.verdict() == OutageVerdict::Unknown), 0),
            Ok(holders) => (2, holders),
        }
    }
}

pub fn forecast(question: &ForecastQuestion) -> OutageForecast {
    let mut clusters = BTreeMap::<&str, Vec<_>>::new();
    for node in &question.nodes {
        clusters.entry(&node.cluster).or_default().push(node);
    }
    // Clusters share nothing, so a name gets the worst verdict among those that have it.
    let mut names = BTreeMap::<String, NameForecast<'_>>::new();
    for found in clusters
        .into_values()
        .flat_map(|nodes| ClusterReports::new(nodes).forecast(question.now_ms))
    {
        let known = names.entry(found.text()).or_insert_with(|| found.clone());
        if found.rank() < known.rank() {
            *known = found;
        }
    }
    let held: HashSet<_> = names.values().filter_map(|it| it.digest).collect();
    for BypassedImage { name, is_private } in &question.bypassed {
        if !matches!(name.reference, Reference::Digest(digest) if held.contains(&digest)) {
            names
                .entry(name.to_string())
                .or_insert_with(|| NameForecast {
                    name: Some((&name.repository, name.reference.clone())),
                    digest: None,
                    is_private: *is_private,
                    is_in_use: true,
                    is_deleted: false,
                    has_seeds: false,
                    outcome: Err(OutageCause::LayersMissing),
                    detail: Some(CauseDetail::Bypassed),
                });
        }
    }
    let is_hidden =
        |found: &NameForecast<'_>| found.is_private && question.visibility == Visibility::Public;
    names.retain(|text, found| {
        !is_hidden(found)
            && question
                .name
                .as_deref()
                .is_none_or(|wanted| is_named(text, found, wanted))
    });

    let preloaded = names.extract_if(.., |_, it| it.detail == Some(CauseDetail::Preloaded));
    let preloaded = Vec::from_iter(preloaded.map(|it| it.0));

    let is_silent = |node: &&ForecastNode| node.report.as_ref().is_none_or(|it| it.is_truncated);
    let silent = Vec::from_iter(
        question
            .nodes
            .iter()
            .filter(is_silent)
            .map(|node| node.key.id.as_str()),
    );
    let registries: HashSet<_> = names
        .values()
        .filter_map(|it| Some(&it.name.as_ref()?.0.registry))
        .collect();
    let own_image = question
        .mirror_image
        .as_ref()
        .filter(|it| question.name.is_none() || registries.contains(&it.repository.registry));
    let warnings = texts::warnings(&names, &silent, own_image, question.visibility);

    let items = Vec::from_iter(names.into_iter().map(|(text, found)| item(text, &found)));
    let count = |verdict| items.iter().filter(|it| it.verdict == verdict).count();
    let (pullable, failing) = (count(OutageVerdict::Yes), count(OutageVerdict::No));
    // A whole name matches no further image that is hidden or not reported.
    let is_complete = question.name.as_deref().is_some_and(|name| {
        items
            .iter()
            .map(|it| &it.image)
            .chain(&preloaded)
            .any(|it| it == name)
    }) || silent.is_empty() && question.visibility == Visibility::All;
    OutageForecast {
        verdict: match items.len() {
            _ if failing > 0 => OutageVerdict::No,
            0 if is_complete && !preloaded.is_empty() => OutageVerdict::Yes,
            0 if is_complete && question.name.is_some() => OutageVerdict::No,
            all @ 1.. if all == pullable && is_complete => OutageVerdict::Yes,
            _ => OutageVerdict::Unknown,
        },
        summary: match items.len() {
            0 if !preloaded.is_empty() => texts::ONLY_PRELOADED.to_owned(),
            images => texts::summary(images, pullable, failing, question.name.is_some()),
        },
        assumption: texts::ASSUMPTION.to_owned(),
        images: items.len(),
        pullable,
        items,
        preloaded,
        warnings,
    }
}

/// `app:v1` must not find `app:v10`, or a pipeline would get the verdict of another image.
fn is_named(text: &str, found: &NameForecast<'_>, wanted: &str) -> bool {
    let ends_in = |whole: &str, end: &str| {
        whole
            .strip_suffix(end)
            .is_some_and(|rest| rest.is_empty() || rest.ends_with('/'))
    };
    if wanted.contains('*') {
        let (pattern, name) = (wanted.parse().ok(), found.name.as_ref());
        return name.is_some_and(|(repository, _)| is_listed(pattern.as_slice(), repository));
    }
    if let (Some((name, digest)), Some((repository, _))) = (wanted.split_once('@'), &found.name) {
        let name = name
            .rsplit_once(':')
            .filter(|it| !it.1.contains('/'))
            .map_or(name, |it| it.0);
        return found.digest_text() == digest && ends_in(&repository.to_string(), name);
    }
    if wanted
        .rsplit('/')
        .next()
        .is_some_and(|last| last.contains(':') && !last.ends_with(':'))
    {
        // It may also be a registry with its port.
        return ends_in(text, wanted)
            || text
                .strip_prefix(wanted)
                .is_some_and(|rest| rest.starts_with('/'));
    }
    text.contains(wanted)
}

fn item(image: String, found: &NameForecast<'_>) -> ImageForecast {
    let cause = found.outcome.err();
    let (why, remedy) = cause
        .map(|cause| texts::explain(cause, &image, found))
        .unzip();
    ImageForecast {
        digest: found.digest_text(),
        private: found.is_private,
        in_use: found.is_in_use,
        verdict: cause.map_or(OutageVerdict::Yes, OutageCause::verdict),
        cause,
        why,
        remedy,
        holders: found.outcome.unwrap_or(0),
        image,
    }
}
