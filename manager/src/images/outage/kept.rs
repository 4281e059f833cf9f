//! A node's report in the form in which the manager keeps it. Only its times are its own; the rest
//! is shared with other nodes. Pure.

use std::collections::HashSet;
use std::mem::take;
use std::sync::Arc;

use darner_proto::name::{Reference, Repository};
use darner_proto_reports::outage::changes::OutageReportChanges;
use darner_proto_reports::outage::report::{
    ImageStanding, OutageReport, RepositoryStanding, TagStanding,
};

use crate::images::shared_entries::SharedEntries;
use crate::sort;

#[derive(Debug, Clone, Default)]
pub struct KeptReport {
    /// The report without its repositories.
    pub head: OutageReport,
    /// In the report's order.
    pub(super) repositories: Vec<KeptStanding>,
}

/// A [`RepositoryStanding`].
#[derive(Debug, Clone)]
pub(super) struct KeptStanding {
    /// Without times and entries.
    pub(super) shared: Arc<RepositoryStanding>,
    pub(super) public_ms: u64,
    pub(super) until_ms: u64,
    pub(super) refused_ms: u64,
    pub(super) tags: Box<[KeptTag]>,
    pub(super) images: Box<[Arc<ImageStanding>]>,
    pub(super) withdrawn: Box<[(Reference, u64)]>,
}

/// A [`TagStanding`].
#[derive(Debug, Clone)]
pub(super) struct KeptTag {
    /// Without times.
    pub(super) shared: Arc<TagStanding>,
    pub(super) confirmed_ms: u64,
    pub(super) renewed_ms: u64,
    pub(super) until_ms: u64,
}

impl KeptReport {
    pub fn new(mut report: OutageReport, shared: &mut SharedEntries) -> Self {
        let repositories = take(&mut report.repositories).into_iter();
        let mut repositories = Vec::from_iter(repositories.map(|it| KeptStanding::new(it, shared)));
        repositories.shrink_to_fit();
        Self {
            head: report,
            repositories,
        }
    }

    pub(super) fn unpack(&self) -> OutageReport {
        OutageReport {
            repositories: self.repositories.iter().map(KeptStanding::unpack).collect(),
            ..self.head.clone()
        }
    }

    /// Unpacks only the repositories that change.
    pub(super) fn apply(&mut self, changes: OutageReportChanges, shared: &mut SharedEntries) {
        let named = changes
            .added
            .repositories
            .iter()
            .chain(&changes.removed.repositories);
        let named: HashSet<_> = named.map(|it| &it.repository).collect();
        let changing = self
            .repositories
            .extract_if(.., |it| named.contains(it.repository()));
        let mut part = OutageReport {
            repositories: changing.map(|it| it.unpack()).collect(),
            ..take(&mut self.head)
        };
        part.apply(changes);
        let Self { head, repositories } = Self::new(part, shared);
        self.head = head;
        self.repositories.reserve_exact(repositories.len());
        self.repositories.extend(repositories);
        sort::by(&mut self.repositories, |one, other| {
            (one.repository(), one.shared.kind).cmp(&(other.repository(), other.shared.kind))
        });
    }
}

impl From<OutageReport> for KeptReport {
    fn from(report: OutageReport) -> Self {
        Self::new(report, &mut SharedEntries::default())
    }
}

impl KeptStanding {
    fn new(mut standing: RepositoryStanding, shared: &mut SharedEntries) -> Self {
        let share_tag = |mut tag: TagStanding| KeptTag {
            confirmed_ms: take(&mut tag.confirmed_ms),
            renewed_ms: take(&mut tag.renewed_ms),
            until_ms: take(&mut tag.until_ms),
            shared: shared.tags.share(tag.digest, tag),
        };
        // Drained, since `collect` would reuse the larger allocation of an owned list.
        let tags = take(&mut standing.tags).drain(..).map(share_tag).collect();
        let share_image = |image: ImageStanding| shared.images.share(image.digest, image);
        let images = take(&mut standing.images)
            .drain(..)
            .map(share_image)
            .collect();
        Self {
            tags,
            images,
            withdrawn: take(&mut standing.withdrawn).into(),
            public_ms: take(&mut standing.public_ms),
            until_ms: take(&mut standing.until_ms),
            refused_ms: take(&mut standing.refused_ms),
            shared: shared
                .repositories
                .share(standing.repository.clone(), standing),
        }
    }

    pub(super) fn repository(&self) -> &Repository {
        &self.shared.repository
    }

    fn unpack(&self) -> RepositoryStanding {
        let unpack_tag = |tag: &KeptTag| TagStanding {
            confirmed_ms: tag.confirmed_ms,
            renewed_ms: tag.renewed_ms,
            until_ms: tag.until_ms,
            ..TagStanding::clone(&tag.shared)
        };
        RepositoryStanding {
            public_ms: self.public_ms,
            until_ms: self.until_ms,
            refused_ms: self.refused_ms,
            tags: self.tags.iter().map(unpack_tag).collect(),
            images: self
                .images
                .iter()
                .map(|it| ImageStanding::clone(it))
                .collect(),
            withdrawn: self.withdrawn.to_vec(),
            ..RepositoryStanding::clone(&self.shared)
        }
    }
}

#[cfg(test)]
mod tests {
    use darner_proto_reports::outage::report::{MAX_REPORT_BYTES, StandingKind};
    use proptest::prelude::*;

    use super::super::tests::holding;
    use super::*;

    fn report(held: Vec<(u8, bool, u64)>) -> OutageReport {
        let standing = |(name, is_private, time): (u8, bool, u64)| {
            let kind = if is_private {
                StandingKind::Private
            } else {
                StandingKind::Public
            };
            let mut standing = holding(&format!("r.test/app{name}:v1"), kind, time % 2);
            (
                standing.until_ms,
                standing.refused_ms,
                standing.tags[0].renewed_ms,
            ) = (time + 2, time + 3, time + 4);
            standing
        };
        let mut report = OutageReport {
            has_gossip: held.len().is_multiple_of(2),
            repositories: held.into_iter().map(standing).collect(),
            ..OutageReport::default()
        };
        report.fit(MAX_REPORT_BYTES);
        report
    }

    proptest! {
        #[test]
        fn a_kept_report_follows_its_node(reports in prop::collection::vec(prop::collection::vec((0..5_u8, any::<bool>(), 0..4_u64), 0..8), 1..6)) {
            let (mut kept, mut shared) = (KeptReport::default(), SharedEntries::default());
            for now in reports.into_iter().map(report) {
                kept.apply(kept.unpack().changes_to(&now, usize::MAX), &mut shared);
                shared.drop_unused();
                prop_assert_eq!(kept.unpack(), now);
            }
        }
    }
}
