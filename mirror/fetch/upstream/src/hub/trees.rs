//! Reads the list of a commit's files from the hub, once: it never changes, and each page counts
//! against a small quota.
//!
//! A read that is cancelled or rate limited continues with its next page. A list proves no access,
//! so callers with tokens share one.

use std::sync::Arc;
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_mirror_limits::hub::{MAX_ENTRIES, MAX_LIST};
use darner_proto::hub::Revision;
use darner_proto::link::next_target;
use http::HeaderMap;
use http::header::LINK;
use tokio::sync::Mutex;
use tokio::time::Instant;
use url::Url;

use super::listing::{HubEntry, HubTree};
use super::{Hub, HubCaller, HubFailure, invalid};

/// The hub puts a thousand entries on a page; its proxies may put fewer.
const MAX_PAGES: usize = 2000;
const MAX_CACHED_BYTES: u64 = 192 << 20;
const MAX_IDLE: Duration = Duration::from_secs(24 * 3600);
/// The weight of a list without entries.
const EMPTY_WEIGHT: usize = 4 << 10;

#[derive(Debug)]
pub(super) struct HubTrees {
    /// By commit and by whether the caller has a token, with their weights. A list is locked while
    /// it is read.
    lists: LazyCache<(Revision, bool), (SharedTreeRead, usize)>,
    last_page_at: parking_lot::Mutex<Option<Instant>>,
}

type SharedTreeRead = Arc<Mutex<TreeRead>>;

#[derive(Debug, Default)]
struct TreeRead {
    entries: Vec<HubEntry>,
    pages: usize,
    bytes: usize,
    weight: usize,
    /// `None` before the first page.
    next: Option<Url>,
    is_too_long: bool,
    complete: Option<Arc<HubTree>>,
}

impl Default for HubTrees {
    fn default() -> Self {
        Self {
            lists: LazyCache::recently_used(
                MAX_CACHED_BYTES,
                |(_, weight): &(SharedTreeRead, usize)| EMPTY_WEIGHT + weight,
                MAX_IDLE,
            ),
            last_page_at: parking_lot::Mutex::default(),
        }
    }
}

impl TreeRead {
    fn add(&mut self, page: Vec<HubEntry>, next: Option<Url>) {
        self.pages += 1;
        self.bytes += page.iter().map(|entry| entry.json.len()).sum::<usize>();
        self.weight += page.iter().map(HubEntry::weight).sum::<usize>();
        self.entries.extend(page);
        self.next = next;
        if self.entries.len() > MAX_ENTRIES || self.bytes > MAX_LIST || self.pages > MAX_PAGES {
            *self = Self {
                is_too_long: true,
                ..Self::default()
            };
        } else if self.next.is_none() {
            self.complete = Some(Arc::new(HubTree::new(std::mem::take(&mut self.entries))));
        }
    }
}

impl Hub {
    /// Whether a page of a list has come. A long list outlasts the timeout of a look-up, although
    /// the hub is up.
    pub(crate) fn has_listed_since(&self, when: Instant) -> bool {
        self.trees.last_page_at.lock().is_some_and(|at| at >= when)
    }

    /// The files of a commit; none for a branch.
    pub(super) async fn tree(
        &self,
        caller: &HubCaller<'_>,
        revision: &Revision,
    ) -> Result<Arc<HubTree>, HubFailure> {
        if !revision.is_commit() {
            return Ok(Arc::new(HubTree::new(Vec::new())));
        }
        let (lists, key) = (
            &self.trees.lists,
            (revision.clone(), caller.authorization.is_some()),
        );
        let (shared, _) = lists.get_or_default(key.clone()).await;
        let mut read = shared.lock().await;
        while !read.is_too_long {
            if let Some(tree) = &read.complete {
                return Ok(tree.clone());
            }
            let first = || self.at(&format!("{}?recursive=true", revision.api("tree")));
            let (page, next) = match self
                .page(caller, read.next.clone().unwrap_or_else(first))
                .await
            {
                Ok(page) => page,
                Err(failure) if failure.is_transient() => return Err(failure),
                // The cursor may have expired.
                Err(failure) => {
                    *read = TreeRead::default();
                    return Err(failure);
                }
            };
            *self.trees.last_page_at.lock() = Some(Instant::now());
            read.add(page, next);
            lists
                .insert(key.clone(), (shared.clone(), read.weight))
                .await;
        }
        Err(HubFailure::TooLong)
    }

    /// The entries of a page, and the URL of the next.
    async fn page(
        &self,
        caller: &HubCaller<'_>,
        url: Url,
    ) -> Result<(Vec<HubEntry>, Option<Url>), HubFailure> {
        let (page, answer) = self.json::<Vec<HubEntry>>(caller, url).await?;
        if page.iter().any(HubEntry::hides_hash) {
            return Err(caller.denied());
        }
        let Some(link) = next_page(answer.headers()) else {
            return Ok((page, None));
        };
        // Only the query counts: the links of some proxies name the hub itself.
        let mut next = answer.url().clone();
        next.set_query(link.split_once('?').map(|(_, query)| query));
        if next == *answer.url() {
            Err(invalid())
        } else {
            Ok((page, Some(next)))
        }
    }
}

fn next_page(headers: &HeaderMap) -> Option<&str> {
    let mut links = headers.get_all(LINK).iter();
    links.find_map(|link| next_target(link.to_str().ok()?))
}
