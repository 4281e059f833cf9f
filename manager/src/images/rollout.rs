//! Whether an image has reached all nodes: from the catalog, the records of pulls and the roster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use darner_proto::digest::Digest;
use darner_proto::hub::{self, Revision};
use darner_proto::id::Role;
use darner_proto::invalid::Invalid;
use darner_proto::name::Reference;
use darner_proto::oci::ImageName;
use darner_proto::pulls::PullRecord;
use serde::Serialize;

use super::catalog::Catalog;
use super::{ImageFilter, Visibility};
use crate::jobs::tag_checks::TagMeaning;
use crate::membership::roster::NodePresence;
use crate::membership::unheard::{UnheardCause, summarise};
use crate::membership::{MemberKey, MemberRecord};

/// The state of an image on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) enum RolloutState {
    /// A pull or preheat is running.
    Pulling,
    /// The node holds some of its blobs, and is not pulling it.
    Partial,
    /// The node lacks it.
    Missing,
    /// The node's runtime has pulled this name from the registry, so no mirror knows what it got.
    Bypassed,
    /// The node is down.
    Down,
    /// The node is away.
    Away,
    /// The node reports its images to another manager.
    Elsewhere,
    /// The node has not reported its images yet.
    Unknown,
    /// The node holds all of it.
    Complete,
}

/// What the registry says of a tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) enum RolloutTag {
    /// It means `digest` now.
    Confirmed,
    /// The registry has no such tag.
    NotFound,
    /// No node could ask. The answer is for what nodes last heard, and is never `done`.
    Unconfirmed,
}

/// A node in a rollout.
#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RolloutNode {
    /// Its id.
    pub(crate) node: String,
    /// Whether it is a seed.
    pub(crate) seed: bool,
    /// The image's state on it.
    pub(crate) state: RolloutState,
}

/// Which nodes have an image, are pulling it, and lack it.
#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ImageRollout {
    /// The full name; for a model, with the commit that nodes hold.
    pub(crate) image: String,
    /// The digest that the answer is for; null for a model, or if the tag is not confirmed.
    pub(crate) digest: Option<String>,
    /// Null unless the image is named by a tag.
    pub(crate) tag: Option<RolloutTag>,
    /// Every mirror has it, and no node is pulling it. Seeds need it only if there is no mirror.
    pub(crate) done: bool,
    /// False if the rollout may be done, but this manager or this user cannot see that.
    pub(crate) certain: bool,
    /// The counts and some names of nodes, in one line.
    pub(crate) summary: String,
    /// All selected nodes, also those that are away or down.
    pub(crate) nodes: usize,
    /// Nodes that hold all of it.
    pub(crate) complete: usize,
    /// Nodes that are pulling it.
    pub(crate) pulling: usize,
    /// The nodes, those that have it last.
    pub(crate) items: Vec<RolloutNode>,
}

/// What a name stands for.
#[derive(Debug)]
pub(crate) struct RolloutTarget {
    name: ImageName,
    model: Option<Revision>,
    /// One for each platform of an image, or for each part of a model.
    manifests: BTreeSet<Digest>,
    /// `None` if the registry was not asked.
    meaning: Option<TagMeaning>,
    /// Whether any node holds an image of the repository.
    is_repository_held: bool,
}

/// The nodes that have pulled an image, by the records of pulls.
#[derive(Debug, Default)]
pub(crate) struct RolloutPulls<'a> {
    pub(crate) running: BTreeSet<&'a str>,
    pub(crate) bypassed: BTreeSet<&'a str>,
}

impl fmt::Display for RolloutState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pulling => f.write_str("pulling"),
            Self::Partial => f.write_str("partial"),
            Self::Missing => f.write_str("missing"),
            Self::Bypassed => f.write_str("bypassed"),
            Self::Down => UnheardCause::Down.fmt(f),
            Self::Away => UnheardCause::Away.fmt(f),
            Self::Elsewhere => UnheardCause::Elsewhere.fmt(f),
            Self::Unknown => f.write_str("unknown"),
            Self::Complete => f.write_str("complete"),
        }
    }
}

impl RolloutTarget {
    pub(crate) fn find(
        catalog: &Catalog,
        visibility: Visibility,
        name: ImageName,
        meaning: Option<TagMeaning>,
    ) -> Result<Self, Invalid> {
        let list = |filter| catalog.list(visibility, &filter, None, usize::MAX);
        let named = |name| {
            list(ImageFilter {
                name: Some(name),
                ..ImageFilter::default()
            })
        };
        let mut model = Revision::of_repository(&name.repository);
        let mut rows;
        match (&mut model, &name.reference, &meaning) {
            (Some(model), ..) => {
                rows = named(format!("{}/", hub::REGISTRY));
                let held = rows
                    .iter()
                    .filter_map(|row| Revision::of_repository(row.repository()));
                *model = only_commit(model, held)?;
                rows.retain(|row| {
                    model.is_commit()
                        && Revision::of_repository(row.repository()).as_ref() == Some(&*model)
                });
            }
            (None, Reference::Digest(digest), _) | (None, _, Some(TagMeaning::Digest(digest))) => {
                rows = list(ImageFilter {
                    digests: vec![*digest],
                    ..ImageFilter::default()
                });
            }
            (None, _, Some(TagMeaning::NoSuchTag)) => rows = Vec::new(),
            (None, Reference::Tag(tag), _) => {
                rows = named(name.to_string());
                rows.retain(|row| {
                    *row.repository() == name.repository && row.tags.contains(&tag.to_string())
                });
            }
        }
        let manifests = rows.iter().map(|row| row.digest()).collect();
        Ok(Self {
            is_repository_held: catalog.holds_any_of(visibility, &name.repository),
            name,
            model,
            manifests,
            meaning,
        })
    }

    pub(crate) fn is_pulled_by(&self, pull: &PullRecord) -> bool {
        let is_named = match &self.name.reference {
            Reference::Tag(tag) => self.model.is_some() || pull.tag.as_ref() == Some(tag),
            Reference::Digest(digest) => [pull.digest, pull.index].contains(&Some(*digest)),
        };
        (is_named && pull.repository == self.name.repository)
            || pull
                .digest
                .is_some_and(|digest| self.manifests.contains(&digest))
    }

    pub(crate) fn rollout(
        &self,
        catalog: &Catalog,
        visibility: Visibility,
        nodes: &[(MemberRecord, NodePresence)],
        elsewhere: &BTreeSet<MemberKey>,
        pulls: &RolloutPulls<'_>,
    ) -> ImageRollout {
        // For each node that holds a blob: how many of the manifests it holds whole.
        let mut held = BTreeMap::new();
        let holders = self
            .manifests
            .iter()
            .flat_map(|digest| catalog.holders(visibility, digest));
        for holder in holders.filter(|holder| holder.blob_mask.contains(&true)) {
            let is_complete = holder.is_complete();
            *held.entry((holder.node, holder.seed)).or_insert(0) += usize::from(is_complete);
        }
        let needed = if self.model.is_some() {
            self.manifests.len()
        } else {
            1
        };
        let items = nodes.iter().map(|(MemberRecord { host, .. }, presence)| {
            let seed = host.role == Role::Seed;
            let state = match (presence, held.get(&(host.id.clone(), seed))) {
                (NodePresence::Down, _) => RolloutState::Down,
                (NodePresence::Away, _) => RolloutState::Away,
                (_, Some(whole)) if *whole >= needed => RolloutState::Complete,
                _ if pulls.running.contains(host.id.as_str()) => RolloutState::Pulling,
                _ if pulls.bypassed.contains(host.id.as_str()) => RolloutState::Bypassed,
                _ if elsewhere.contains(&MemberKey::of(host)) => RolloutState::Elsewhere,
                (_, Some(_)) => RolloutState::Partial,
                _ if catalog.has_report_of(&MemberKey::of(host)) => RolloutState::Missing,
                _ => RolloutState::Unknown,
            };
            RolloutNode {
                node: host.id.to_string(),
                seed,
                state,
            }
        });
        let image = self.model.as_ref().map(ToString::to_string);
        let mut rollout = ImageRollout::new(
            image.unwrap_or_else(|| self.name.to_string()),
            items.collect(),
            visibility == Visibility::Public && self.manifests.is_empty(),
        );
        self.add_meaning(&mut rollout);
        rollout
    }

    fn add_meaning(&self, rollout: &mut ImageRollout) {
        match (&self.meaning, &self.name.reference) {
            (None, Reference::Digest(digest)) => rollout.digest = Some(digest.to_string()),
            (None, Reference::Tag(_)) => {}
            (Some(TagMeaning::Digest(digest)), _) => {
                (rollout.tag, rollout.digest) =
                    (Some(RolloutTag::Confirmed), Some(digest.to_string()));
                rollout.summary += &format!("; the tag means {digest}");
            }
            (Some(TagMeaning::NoSuchTag), _) => {
                (rollout.tag, rollout.certain) = (Some(RolloutTag::NotFound), true);
                rollout.summary = format!("the registry has no {}; check the name", rollout.image);
            }
            (Some(TagMeaning::Unknown(why)), _) => {
                rollout.tag = Some(RolloutTag::Unconfirmed);
                rollout.certain &= !std::mem::take(&mut rollout.done);
                let advice = if self.is_repository_held {
                    "name its digest instead"
                } else {
                    "no node holds any image of this repository, so check the name"
                };
                rollout.summary += &format!("; the tag cannot be checked ({why}): {advice}");
            }
        }
    }
}

/// Reads the name of an image, whose digest may be shortened.
pub(crate) fn parse_name(
    catalog: &Catalog,
    visibility: Visibility,
    text: &str,
) -> Result<ImageName, Invalid> {
    let invalid = match text.parse() {
        Ok(name) => return Ok(name),
        Err(invalid) => invalid,
    };
    let Some((Ok(ImageName { repository, .. }), digits)) = text
        .split_once('@')
        .map(|(name, digits)| (name.parse(), digits))
    else {
        return Err(invalid);
    };
    let held: BTreeSet<_> = catalog.digests_in(visibility, &repository).collect();
    let has_digits = |digest: &Digest| {
        digest.to_string().starts_with(digits) || digest.hex().starts_with(digits)
    };
    match Vec::from_iter(held.into_iter().filter(has_digits))[..] {
        [digest] if !digits.is_empty() => Ok(ImageName::new(repository, Reference::Digest(digest))),
        [] => Err(Invalid::new(
            "digest",
            "is shortened, and no node holds an image that it matches; give all its digits",
        )),
        _ => Err(Invalid::new(
            "digest",
            "matches several images; give more digits",
        )),
    }
}

/// Nodes report commits, and not the branches that lead to them. The default branch stands for the only commit that they hold.
fn only_commit(
    model: &Revision,
    held: impl Iterator<Item = Revision>,
) -> Result<Revision, Invalid> {
    let held = held.filter(|it| it.is_commit() && it.at(&model.revision) == *model);
    let commits = Vec::from_iter(held.map(|it| it.revision).collect::<BTreeSet<_>>());
    match &commits[..] {
        _ if model.is_commit() || commits.is_empty() => Ok(model.clone()),
        [commit] if model.revision == hub::DEFAULT => Ok(model.at(commit)),
        _ => Err(Invalid::new(
            "model",
            format!(
                "needs a commit after its @; nodes hold {}",
                commits.join(", ")
            ),
        )),
    }
}

impl ImageRollout {
    fn new(image: String, mut items: Vec<RolloutNode>, may_be_hidden: bool) -> Self {
        items.sort_by_key(|it| it.state);
        let count = |state| items.iter().filter(|it| it.state == state).count();
        let (nodes, complete, pulling) = (
            items.len(),
            count(RolloutState::Complete),
            count(RolloutState::Pulling),
        );
        let lacking = &items[..nodes - complete];
        let mut summary = format!("{image} is on {complete} of {nodes} nodes");
        if let Some(others) = summarise(lacking.iter().map(|it| (it.state, it.node.as_str()))) {
            summary += &format!("; {others}");
        }
        // Seeds divide an image among them, and get a private one only with credentials of their own.
        let has_mirrors = items.iter().any(|it| !it.seed);
        let needing: Vec<_> = lacking
            .iter()
            .filter(|it| !(it.seed && has_mirrors))
            .collect();
        let done = complete > 0 && pulling == 0 && needing.is_empty();
        let may_have_it = |state: RolloutState| match state {
            RolloutState::Elsewhere | RolloutState::Unknown | RolloutState::Bypassed => true,
            RolloutState::Missing => may_be_hidden,
            _ => false,
        };
        let certain =
            pulling > 0 || needing.is_empty() || !needing.iter().all(|it| may_have_it(it.state));
        if done && !lacking.is_empty() {
            summary += "; all mirrors have it";
        } else if may_be_hidden {
            summary += "; viewers see no private images";
        } else if count(RolloutState::Elsewhere) > 0 {
            summary += "; a manager sees only its own nodes' images";
        }
        Self {
            image,
            digest: None,
            tag: None,
            done,
            certain,
            summary,
            nodes,
            complete,
            pulling,
            items,
        }
    }
}
