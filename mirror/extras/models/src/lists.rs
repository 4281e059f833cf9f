//! Finds the files of a revision in its manifests, for a client that may read them.

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderValue;
use darner_mirror_content::{Descriptor, ResolveError};
use darner_mirror_limits::cache::LazyCache;
use darner_mirror_upstream::hub::listing::{HubEntry, HubListing, HubPart, TAG};
use darner_proto::digest::Digest;
use darner_proto::hub::Revision;
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::ResolveTarget;
use futures_util::FutureExt as _;

use crate::{ModelCall, NotShared, caller};

/// Files of a commit never change, but access to them is checked again after this time.
const MANIFEST_CACHE_TTL: Duration = Duration::from_secs(300);
/// Limits on the memory of cached manifests, and of the parts of long lists.
const MAX_CACHED_BYTES: u64 = 32 << 20;
const MAX_CACHED_PART_BYTES: u64 = 128 << 20;

#[derive(Debug)]
pub(crate) struct ListCaches {
    /// Manifests of commits; with a token if only its owner may read them.
    commits: LazyCache<(Repository, Option<HeaderValue>), KnownRevision>,
    /// Also by whether they are private.
    parts: LazyCache<(Repository, Digest, bool), Arc<HubListing>>,
}

#[derive(Debug, Clone)]
pub(crate) struct KnownRevision {
    pub(crate) repository: Repository,
    pub(crate) commit: Revision,
    /// The manifest of a branch lists no files.
    is_commit: bool,
    pub(crate) manifest: Descriptor,
    pub(crate) listing: Arc<HubListing>,
}

/// Some entries of a list.
#[derive(Debug)]
pub(crate) enum EntryFilter {
    /// Those whose paths begin with `prefix`, which is empty or ends in a slash.
    Below { prefix: String, recursive: bool },
    /// Sorted paths.
    Named(Vec<String>),
}

impl Default for ListCaches {
    fn default() -> Self {
        Self {
            commits: LazyCache::sized(
                MAX_CACHED_BYTES,
                |_, known: &KnownRevision| known.manifest.manifest_bytes().len(),
                Some(MANIFEST_CACHE_TTL),
            ),
            parts: LazyCache::recently_used(
                MAX_CACHED_PART_BYTES,
                |part: &Arc<HubListing>| part.tree.iter().map(HubEntry::weight).sum(),
                MANIFEST_CACHE_TTL,
            ),
        }
    }
}

impl KnownRevision {
    /// The commit under its repository's present name. The hub answers any other name with a
    /// redirect.
    pub(crate) fn present_commit(&self) -> Revision {
        let name = self.listing.info.get("id").and_then(|id| id.as_str());
        let present = name.map(|name| Revision {
            repository: name.to_owned(),
            ..self.commit.clone()
        });
        let present = present.filter(|present| present.name().is_some());
        present.unwrap_or_else(|| self.commit.clone())
    }
}

impl EntryFilter {
    pub(crate) fn below(folder: &str, recursive: bool) -> Self {
        let prefix = match folder {
            "" => String::new(),
            folder => format!("{folder}/"),
        };
        Self::Below { prefix, recursive }
    }

    pub(crate) fn named(mut paths: Vec<String>) -> Self {
        paths.sort_unstable();
        Self::Named(paths)
    }

    pub(crate) fn matches(&self, path: &String) -> bool {
        match self {
            Self::Below { prefix, recursive } => {
                let rest = path.strip_prefix(prefix);
                rest.is_some_and(|rest| *recursive || !rest.contains('/'))
            }
            Self::Named(paths) => paths.binary_search(path).is_ok(),
        }
    }

    /// Whether it may match a path from `first` up to, but without, `end`.
    fn overlaps(&self, first: &str, end: Option<&str>) -> bool {
        let has =
            |path: &String| first <= path.as_str() && end.is_none_or(|end| path.as_str() < end);
        match self {
            Self::Below { prefix, .. } => first.starts_with(prefix) || has(prefix),
            Self::Named(paths) => paths.iter().any(has),
        }
    }
}

impl ModelCall<'_> {
    /// The manifest of the commit that a branch points to, or else `known` itself.
    pub(crate) async fn commit_of(&self, known: KnownRevision) -> Result<KnownRevision, NotShared> {
        if known.is_commit {
            return Ok(known);
        }
        self.known(&known.commit).await
    }

    pub(crate) async fn known(&self, revision: &Revision) -> Result<KnownRevision, NotShared> {
        let repository = self.repository(revision)?;
        let (content, commits) = (&self.models.content, &self.models.lists.commits);
        let tag: Reference = TAG.parse().map_err(|_| NotShared::Unknown)?;
        let is_withdrawn = content.is_withdrawn(&repository, None)
            || content.is_withdrawn(&repository, Some(tag.clone()));
        for token in [None, self.authorization().cloned()] {
            let known = commits.get(&(repository.clone(), token)).await;
            if let Some(known) = known.filter(|known| known.manifest.is_private() || !is_withdrawn)
            {
                content.check(&known.manifest)?;
                return Ok(known);
            }
        }
        let target = ResolveTarget::Manifest(tag);
        let manifest = self.manifest(&repository, &target).await?;
        let listing = HubListing::parse(&manifest.manifest_bytes()).ok_or(NotShared::Unknown)?;
        let known = KnownRevision {
            repository: repository.clone(),
            commit: revision.at(listing.commit().ok_or(NotShared::Unknown)?),
            is_commit: revision.is_commit(),
            manifest,
            listing: Arc::new(listing),
        };
        if revision.is_commit() {
            let token = self.authorization().filter(|_| known.manifest.is_private());
            commits
                .insert((repository, token.cloned()), known.clone())
                .await;
        }
        Ok(known)
    }

    /// The parts of a commit's list that may have such entries.
    pub(crate) async fn parts(
        &self,
        known: &KnownRevision,
        filter: &EntryFilter,
    ) -> Result<Vec<Arc<HubListing>>, NotShared> {
        let Some(parts) = &known.listing.parts else {
            return Ok(vec![known.listing.clone()]);
        };
        let mut found = Vec::new();
        for (index, part) in parts.iter().enumerate() {
            if filter.overlaps(&part.first, parts.get(index + 1).map(|next| &*next.first)) {
                found.push(self.part(known, part).await.ok_or(NotShared::Unknown)?);
            }
        }
        Ok(found)
    }

    async fn part(&self, known: &KnownRevision, part: &HubPart) -> Option<Arc<HubListing>> {
        let digest = part.digest.parse().ok()?;
        let read = Box::pin(async {
            let target = ResolveTarget::Manifest(Reference::Digest(digest));
            let manifest = self
                .manifest(&known.repository, &target)
                .await
                .map_err(drop)?;
            let listing = HubListing::parse(&manifest.manifest_bytes());
            listing.map(Arc::new).ok_or(())
        });
        let key = (
            known.repository.clone(),
            digest,
            known.manifest.is_private(),
        );
        self.models.lists.parts.try_get_with(key, read).await.ok()
    }

    async fn manifest(
        &self,
        repository: &Repository,
        target: &ResolveTarget,
    ) -> Result<Descriptor, NotShared> {
        let content = &self.models.content;
        let resolve = |token| {
            content
                .resolve(repository, target, caller(token, self.deadline))
                .boxed()
        };
        let mut resolved = resolve(self.authorization()).await;
        // A public repository counts as private while the hub limits anonymous requests.
        if matches!(resolved, Err(ResolveError::AccessUnknown(_)))
            && content.is_known_private(repository)
        {
            resolved = resolve(None).await;
        }
        match resolved {
            Ok(manifest) => Ok(manifest),
            Err(ResolveError::Blocked) => Err(NotShared::Blocked),
            Err(error) => {
                tracing::debug!(source = %repository, ?error, "cannot list the files of a revision");
                Err(NotShared::Unknown)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_found_wherever_the_parts_end() {
        let paths = ["a", "b", "b.txt", "b/c", "b/d", "b/d/e", "bc"].map(str::to_owned);
        for (filter, expected) in [
            (EntryFilter::below("", false), "a b b.txt bc"),
            (EntryFilter::below("", true), "a b b.txt b/c b/d b/d/e bc"),
            (EntryFilter::below("b", false), "b/c b/d"),
            (EntryFilter::below("b", true), "b/c b/d b/d/e"),
            (EntryFilter::below("none", true), ""),
            (
                EntryFilter::named(["c", "bc", "b/c"].map(str::to_owned).into()),
                "b/c bc",
            ),
        ] {
            for size in 1..=paths.len() {
                let parts = paths
                    .chunks(size)
                    .zip(1..)
                    .filter(|(part, number): &(_, usize)| {
                        filter.overlaps(&part[0], paths.get(number * size).map(String::as_str))
                    });
                let found = parts
                    .flat_map(|(part, _)| part)
                    .filter(|path| filter.matches(path));
                assert_eq!(found.cloned().collect::<Vec<_>>().join(" "), expected);
            }
        }
        assert!(!EntryFilter::below("b", true).overlaps("bc", None));
    }
}
