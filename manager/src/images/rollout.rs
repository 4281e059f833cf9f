//! Whether an image has reached all nodes: from the catalog, the records of pulls and the roster.
//! [`super::evidence`] decides for each node.

use std::collections::{BTreeSet, HashMap};

use darner_api::images::{ImageRollout, RolloutAnswer, RolloutNode, RolloutState, RolloutTag};
use darner_api::members::NodePresence;
use darner_api::pulls::views::{PullView, count_text, duration_text};
use darner_api::pulls::waits::{WaitFigures, WaitSample};
use darner_proto::digest::Digest;
use darner_proto::hub::{self, Revision};
use darner_proto::id::Role;
use darner_proto::invalid::Invalid;
use darner_proto::name::Reference;
use darner_proto::oci::ImageName;
use darner_proto_reports::pulls::{PullOutcome, PullProblem, PullRecord};

use super::catalog::Catalog;
use super::evidence::{PullEvidence, StoredCopy};
use super::{ImageFilter, Visibility};
use crate::jobs::tag_checks::TagMeaning;
use crate::membership::unheard::summarise;
use crate::membership::{MemberKey, MemberRecord};
use crate::sort;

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
    /// The tag may then have moved back, which a node that never saw it move does not report.
    has_tag_moved: bool,
    /// Whether any node reports images of its containerd, which have no names.
    has_runtime_images: bool,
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
            (None, Reference::Digest(digest), _)
            | (None, _, Some(TagMeaning::Digest(digest) | TagMeaning::LatestPull(digest))) => {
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
            has_runtime_images: catalog.has_runtime_images(),
            has_tag_moved: match &name.reference {
                Reference::Tag(tag) => catalog.has_moved(visibility, &name.repository, tag),
                Reference::Digest(_) => false,
            },
            name,
            model,
            manifests,
            meaning,
        })
    }

    /// The digest in the name, or the one that the tag is known to resolve to.
    fn digest(&self) -> Option<Digest> {
        match (&self.name.reference, &self.meaning) {
            (Reference::Digest(digest), _)
            | (_, Some(TagMeaning::Digest(digest) | TagMeaning::LatestPull(digest))) => {
                Some(*digest)
            }
            _ => None,
        }
    }

    /// `digests` are those that the name is known to stand for.
    fn is_pulled_by(&self, pull: &PullRecord, digests: &BTreeSet<Digest>) -> bool {
        let is_named = match &self.name.reference {
            Reference::Tag(tag) => self.model.is_some() || pull.tag.as_ref() == Some(tag),
            Reference::Digest(_) => false,
        };
        // The tag may have moved since a pull that has ended with another digest.
        let name_suffices = digests.is_empty()
            || matches!(pull.outcome, PullOutcome::Running | PullOutcome::Bypassed);
        (is_named && name_suffices && pull.repository == self.name.repository)
            || pull
                .digest
                .iter()
                .chain(&pull.index)
                .any(|it| digests.contains(it))
    }

    /// `pulls` are records of any images, the latest first.
    pub(crate) fn rollout(
        &self,
        catalog: &Catalog,
        visibility: Visibility,
        nodes: &[(MemberRecord, NodePresence)],
        elsewhere: &BTreeSet<MemberKey>,
        pulls: &[PullView],
    ) -> ImageRollout {
        // For each node that holds a blob: how many of the manifests it holds whole.
        let mut held = HashMap::new();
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
        let digests: BTreeSet<_> = self
            .manifests
            .iter()
            .copied()
            .chain(self.digest())
            .collect();
        let mut pulled: HashMap<&str, PullEvidence> = HashMap::new();
        for pull in pulls
            .iter()
            .rev()
            // Only an event, which tenants can forge, stands behind such a record.
            .filter(|it| it.record.problem != Some(PullProblem::NotReady))
            .filter(|it| self.is_pulled_by(&it.record, &digests))
        {
            pulled.entry(&pull.node).or_default().add(&pull.record);
        }
        let may_be_hidden = visibility == Visibility::Public && self.manifests.is_empty();
        // The runtimes' lists do not tell public images from private ones.
        let asks_runtimes = !may_be_hidden && !digests.is_empty();
        let items = nodes.iter().map(|(MemberRecord { host, .. }, presence)| {
            let (key, seed) = (MemberKey::of(host), host.role == Role::Seed);
            let stored = match held.get(&(host.id.clone(), seed)) {
                Some(whole) if *whole >= needed => StoredCopy::Whole,
                Some(_) => StoredCopy::Partial,
                None => StoredCopy::Absent,
            };
            let runtime = catalog.runtime_images(&key).filter(|_| asks_runtimes);
            let folder = runtime.and_then(|images| images.copy_of(&digests));
            let pulls = pulled.get(host.id.as_str()).copied().unwrap_or_default();
            let state = match (presence, pulls.state(stored, folder)) {
                (NodePresence::Down, _) => RolloutState::Down,
                (NodePresence::Away, _) => RolloutState::Away,
                (
                    _,
                    state @ (RolloutState::Complete
                    | RolloutState::Pulling
                    | RolloutState::Bypassed),
                ) => state,
                _ if elsewhere.contains(&key) => RolloutState::Elsewhere,
                (_, state) if catalog.has_report_of(&key) => state,
                _ => RolloutState::Unknown,
            };
            RolloutNode {
                node: host.id.to_string(),
                seed,
                state,
                pod_wait: None,
            }
        });
        let image = self.model.as_ref().map(ToString::to_string);
        let mut rollout = rollout_of(
            image.unwrap_or_else(|| self.name.to_string()),
            items.collect(),
            may_be_hidden,
        );
        self.add_meaning(&mut rollout);
        rollout.answer = RolloutAnswer::of(rollout.done, rollout.certain, rollout.tag);
        rollout
    }

    /// `waits` are those for any image of the repository, the latest first.
    pub(crate) fn add_waits(&self, rollout: &mut ImageRollout, waits: &[WaitSample]) {
        let digests = self.manifests.iter().copied().chain(self.digest());
        let digests = BTreeSet::from_iter(digests.map(|it| it.to_string()));
        let waits = waits.iter().rev().filter(|it| digests.contains(&it.digest));
        let latest = HashMap::<_, _>::from_iter(waits.map(|it| (&it.node, &it.wait)));
        for item in &mut rollout.items {
            item.pod_wait = latest.get(&item.node).copied().cloned();
        }
        let figures = WaitFigures::of(rollout.items.iter().filter_map(|it| it.pod_wait.as_ref()));
        if let Some((median, longest)) = figures.median_ms.zip(figures.longest_ms) {
            let (median, longest) = (duration_text(median), duration_text(longest));
            // A pull by tag that has bypassed its mirror has no digest, so some nodes may have no
            // time.
            let nodes = count_text(figures.pulls, "node");
            rollout.summary += &format!(
                "; on {nodes}, the first pods waited a median of {median}, and at most {longest}"
            );
        }
    }

    fn add_meaning(&self, rollout: &mut ImageRollout) {
        match (&self.meaning, &self.name.reference) {
            (None, Reference::Digest(digest)) => rollout.digest = Some(digest.to_string()),
            (None, Reference::Tag(_)) => {}
            (Some(TagMeaning::Digest(digest)), _) => {
                (rollout.tag, rollout.digest) =
                    (Some(RolloutTag::Confirmed), Some(digest.to_string()));
                rollout.summary += &format!("; the tag resolves to {digest}");
            }
            (Some(TagMeaning::LatestPull(digest)), _) => {
                (rollout.tag, rollout.digest) =
                    (Some(RolloutTag::Unconfirmed), Some(digest.to_string()));
                rollout.summary += &format!(
                    "; the tag is private, so this is for the digest of its latest pull, {digest}"
                );
            }
            (Some(TagMeaning::NoSuchTag), _) => {
                (rollout.tag, rollout.certain) = (Some(RolloutTag::NotFound), true);
                rollout.summary = format!("the registry has no {}; check the name", rollout.image);
            }
            (Some(TagMeaning::Unknown(why)), _) => {
                rollout.tag = Some(RolloutTag::Unconfirmed);
                rollout.certain &= !std::mem::take(&mut rollout.done) && !self.has_tag_moved;
                // Without a digest, the runtimes' own images cannot be searched.
                rollout.certain &= !(self.manifests.is_empty() && self.has_runtime_images);
                let advice = if self.is_repository_held {
                    "name its digest instead"
                } else if self.has_runtime_images {
                    "check the name, or name its digest instead"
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

/// Nodes report commits, and not the branches that lead to them. The default branch stands for the
/// only commit that they hold.
fn only_commit(
    model: &Revision,
    held: impl Iterator<Item = Revision>,
) -> Result<Revision, Invalid> {
    let held = held.filter(|it| it.is_commit() && it.at(&model.revision) == *model);
    let commits = sort::distinct(held.map(|it| it.revision));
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

fn rollout_of(image: String, mut items: Vec<RolloutNode>, may_be_hidden: bool) -> ImageRollout {
    sort::by_key(&mut items, |it| it.state);
    let count = |state| items.iter().filter(|it| it.state == state).count();
    let (nodes, complete, pulling) = (
        items.len(),
        count(RolloutState::Complete),
        count(RolloutState::Pulling),
    );
    // Seeds divide an image among them, and get a private one only with credentials of their own.
    let has_mirrors = items.iter().any(|it| !it.seed);
    let (seeds, counted): (Vec<_>, Vec<_>) = items.iter().partition(|it| it.seed && has_mirrors);
    let needing = Vec::from_iter(
        counted
            .iter()
            .filter(|it| it.state != RolloutState::Complete),
    );
    let mut summary = format!(
        "{image} is on {} of {} nodes",
        counted.len() - needing.len(),
        counted.len()
    );
    if let Some(others) = summarise(needing.iter().map(|it| (it.state, it.node.as_str()))) {
        summary += &format!("; {others}");
    }
    if let count @ 1.. = seeds
        .iter()
        .filter(|it| it.state == RolloutState::Pulling)
        .count()
    {
        summary += &format!("; {} pulling", count_text(count as u64, "seed"));
    }
    let done = complete > 0 && pulling == 0 && needing.is_empty();
    let may_have_it = |state: RolloutState| match state {
        RolloutState::Elsewhere
        | RolloutState::Unknown
        | RolloutState::Bypassed
        | RolloutState::Unconfirmed => true,
        RolloutState::Missing => may_be_hidden,
        _ => false,
    };
    let certain =
        pulling > 0 || needing.is_empty() || !needing.iter().all(|it| may_have_it(it.state));
    if !done && may_be_hidden {
        summary += "; viewers see no private images";
    } else if needing.iter().any(|it| it.state == RolloutState::Elsewhere) {
        summary += "; a manager sees only its own nodes' images";
    }
    ImageRollout {
        image,
        digest: None,
        tag: None,
        answer: RolloutAnswer::of(done, certain, None),
        done,
        certain,
        summary,
        nodes,
        complete,
        pulling,
        items,
    }
}
