//! Predicts which images would still pull on a new node, without credentials, if their registries
//! responded with 503 now. Pure.
//!
//! Each node [reports](darner_proto_reports::outage::report) what it would give out, by the rules
//! that decide its pulls. [`cluster`] groups the reports, [`repository`] combines them as a new
//! node would, and [`obstacle`] explains a failure. Any node can withhold a tag, so the verdict is
//! "unknown" while one is up and has not reported.
//!
//! A new node may be set up like any node that is up, so the runtime with the least cover decides.
//!
//! An image is listed if a runtime has it or has pulled it past its mirror, or if the stores have
//! all of it.

mod cluster;
mod image;
mod kept;
mod obstacle;
pub(super) mod received;
mod repository;
#[cfg(test)]
mod tests;
mod warnings;

use std::collections::HashSet;
use std::sync::Arc;

use darner_api::outage::{ImageForecast, OutageForecast, OutageVerdict};
use darner_api::pulls::views::count_text;
use darner_proto::digest::Digest;
use darner_proto::id::HostId;
use darner_proto::name::{Reference, Repository};
use darner_proto::oci::ImageName;
use darner_proto_reports::outage::scope::is_listed;

use super::Visibility;
use crate::membership::MemberKey;
use crate::sort;
use cluster::ClusterReports;
use image::ImageCover;
pub use kept::KeptReport;
use obstacle::Obstacle;

const ASSUMPTION: &str =
    "the registries are down as a whole, and a new node pulls without credentials";

/// A mirror or a seed.
#[derive(Debug, Clone)]
pub struct ForecastNode {
    pub key: MemberKey,
    pub cluster: String,
    /// A node that is down gives out nothing, but its last report keeps its images in the list.
    pub is_up: bool,
    pub has_scheduler: bool,
    pub report: Option<Arc<KeptReport>>,
}

#[derive(Debug, Clone)]
pub struct ForecastQuestion {
    pub nodes: Vec<ForecastNode>,
    /// The images that runtimes have lately pulled past their mirrors.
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

/// The result for one name in one cluster.
#[derive(Debug, Clone)]
struct NameForecast {
    /// The name, or only the digest if no node knows a name.
    text: String,
    repository: Option<Repository>,
    digest: Option<Digest>,
    is_private: bool,
    is_in_use: bool,
    /// The image was public, and the registry no longer has it.
    is_deleted: bool,
    has_seeds: bool,
    /// The node whose runtime has the least cover.
    runtime_node: Option<HostId>,
    outcome: Result<ImageCover, Obstacle>,
}

pub fn forecast(question: &ForecastQuestion) -> OutageForecast {
    forecast_without(question, &|_| false)
}

/// Leaves out the repositories that the user must not see.
pub(crate) fn forecast_without(
    question: &ForecastQuestion,
    is_hidden: &dyn Fn(&Repository) -> bool,
) -> OutageForecast {
    let wanted = question.name.as_deref();
    let mut names = forecast_names(question);
    names.retain(|it| {
        (!it.is_private || question.visibility == Visibility::All)
            && wanted.is_none_or(|wanted| it.is_named(wanted))
            && !it.repository.as_ref().is_some_and(is_hidden)
    });
    let unreported = question.nodes.iter().filter(|it| !it.has_reported_all());
    let unreported = Vec::from_iter(unreported.map(|it| it.key.id.as_str()));
    // A whole name matches no further image that is hidden or not reported.
    let is_complete = names.iter().any(|it| Some(&*it.text) == wanted)
        || unreported.is_empty() && question.visibility == Visibility::All;
    let preloaded = names.extract_if(.., |it| it.outcome == Err(Obstacle::Preloaded));
    let preloaded = Vec::from_iter(preloaded.map(|it| it.text));
    let warnings = warnings::of(question, &names, &unreported);

    let items = Vec::from_iter(names.into_iter().map(NameForecast::into_item));
    let count = |verdict| items.iter().filter(|it| it.verdict == verdict).count();
    let (pullable, unknown) = (count(OutageVerdict::Yes), count(OutageVerdict::Unknown));
    let is_empty = items.is_empty() && preloaded.is_empty();
    let verdict = if count(OutageVerdict::No) > 0 || is_empty && is_complete && wanted.is_some() {
        OutageVerdict::No
    } else if is_empty || unknown > 0 || !is_complete {
        OutageVerdict::Unknown
    } else {
        OutageVerdict::Yes
    };
    let images = count_text(items.len() as u64, "image");
    let summary = match items.len() {
        0 if !is_empty => "every such image is preloaded on all nodes".to_owned(),
        0 if wanted.is_some() => "no node has reported an image of that name".to_owned(),
        0 => "no node has reported an image".to_owned(),
        _ if unknown == 0 => format!("{pullable} of {images} would still pull"),
        _ => format!("{pullable} of {images} would still pull; for {unknown} it is not known"),
    };
    OutageForecast {
        verdict,
        summary,
        assumption: ASSUMPTION.to_owned(),
        images: items.len(),
        pullable,
        items,
        preloaded,
        warnings,
    }
}

/// Sorted by name. Clusters share nothing, so a name gets the worst result among those that have
/// it.
fn forecast_names(question: &ForecastQuestion) -> Vec<NameForecast> {
    let clusters = sort::groups(question.nodes.iter().map(|it| (it.cluster.as_str(), it)));
    let (wanted, mut names) = (question.name.as_deref(), Vec::new());
    let part = wanted.and_then(part_of_repository).unwrap_or_default();
    for (_, nodes) in clusters {
        names.extend(ClusterReports::new(nodes, question.now_ms).forecast(part));
    }
    let mut held: HashSet<_> = names.iter().map(|it| it.text.clone()).collect();
    let digests: HashSet<_> = names.iter().filter_map(|it| it.digest).collect();
    for BypassedImage { name, is_private } in &question.bypassed {
        let is_held = matches!(name.reference, Reference::Digest(it) if digests.contains(&it));
        if !is_held && held.insert(name.to_string()) {
            names.push(NameForecast {
                repository: Some(name.repository.clone()),
                is_private: *is_private,
                ..NameForecast::failing(name.to_string(), Obstacle::Bypassed)
            });
        }
    }
    sort::by_cached_key(&mut names, |it| (it.text.clone(), it.rank()));
    names.dedup_by(|one, other| one.text == other.text);
    names
}

/// Text that the repository of each matching image contains. Tags and digests have no slash.
fn part_of_repository(wanted: &str) -> Option<&str> {
    let last = wanted.rfind('/').unwrap_or(0);
    let reference = wanted[last..].find([':', '@']).map(|at| last + at);
    if wanted.contains('*') {
        None
    } else if wanted.contains('/') {
        Some(&wanted[..reference.unwrap_or(wanted.len())])
    } else {
        // Other text may be a part of a tag or a digest.
        let is_name = !wanted.ends_with(':') && wanted.parse::<Digest>().is_err();
        Some(&wanted[..reference.filter(|_| is_name)?])
    }
}

impl NameForecast {
    /// An image that a runtime has, and of which the mirrors know little.
    fn failing(text: String, obstacle: Obstacle) -> Self {
        Self {
            text,
            repository: None,
            digest: None,
            is_private: true,
            is_in_use: true,
            is_deleted: false,
            has_seeds: false,
            runtime_node: None,
            outcome: Err(obstacle),
        }
    }

    /// The lower, the worse.
    fn rank(&self) -> (u8, usize) {
        match &self.outcome {
            Err(Obstacle::Preloaded) => (3, 0),
            Ok(cover) => (2, cover.holders),
            Err(it) => (u8::from(it.cause().verdict() == OutageVerdict::Unknown), 0),
        }
    }

    /// `app:v1` must not find `app:v10`, or a pipeline would get the verdict of another image.
    fn is_named(&self, wanted: &str) -> bool {
        let ends_in = |whole: &str, end: &str| {
            let rest = whole.strip_suffix(end);
            rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('/'))
        };
        let last = wanted.rsplit('/').next().unwrap_or(wanted);
        match (&self.repository, wanted.split_once('@')) {
            (Some(repository), _) if wanted.contains('*') => {
                is_listed(wanted.parse().ok().as_slice(), repository)
            }
            (Some(repository), Some((name, digest))) => {
                let tagged = name.rsplit_once(':').filter(|it| !it.1.contains('/'));
                self.digest.is_some_and(|it| it.to_string() == digest)
                    && ends_in(&repository.to_string(), tagged.map_or(name, |it| it.0))
            }
            // It may also be a registry with its port.
            _ if last.contains(':') && !last.ends_with(':') => {
                ends_in(&self.text, wanted) || self.text.starts_with(&format!("{wanted}/"))
            }
            _ => self.text.contains(wanted),
        }
    }

    fn into_item(self) -> ImageForecast {
        let obstacle = self.outcome.as_ref().err().copied();
        let (why, remedy) = obstacle.map(|it| it.explain(&self)).unzip();
        let (cause, cover) = (obstacle.map(Obstacle::cause), self.outcome);
        let ImageCover { holders, platforms } = cover.unwrap_or_default();
        ImageForecast {
            image: self.text,
            digest: self.digest.map(|it| it.to_string()).unwrap_or_default(),
            private: self.is_private,
            in_use: self.is_in_use,
            verdict: cause.map_or(OutageVerdict::Yes, |it| it.verdict()),
            cause,
            why,
            remedy,
            holders,
            platforms: platforms.into_iter().collect(),
        }
    }
}
