//! Describes a revision to a caller that may read all of it, with few calls of the hub's API.
//!
//! Any client may list the files of a gated model, and read its card and licence. The hub also
//! redirects an old or differently capitalised name before it checks access. So none of these
//! proves access: [`Hub::describe`] says what does.
//!
//! A branch is checked at each request, with a `HEAD` for one of its files. That names the commit,
//! and files have a larger quota.

use std::sync::Arc;
use std::time::Duration;

use darner_mirror_limits::cache::LazyCache;
use darner_mirror_limits::hub::MAX_ENTRIES;
use darner_proto::hub::Revision;
use http::{HeaderValue, Method, StatusCode};
use reqwest::Response;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::listing::{HubInfo, HubListing, HubManifest};
use super::{COMMIT, Hub, HubCaller, HubFailure, MANIFEST_FRESH_FOR, is_denial, offers_file};

/// After this time a revision is described again, whatever is known of it.
pub(super) const MAX_AGE: Duration = Duration::from_secs(3600);
/// A branch's description may change without a commit, as when the model gets a gate.
const BRANCH_DESCRIBED_FOR: Duration = Duration::from_secs(60);
/// All clients may read it in a gated model. The hub also names the commit if the file is missing.
const MODEL_CARD: &str = "README.md";
/// For each of the two caches.
const MAX_CACHED_BYTES: u64 = 32 << 20;
/// The weight of a verdict without a manifest.
const EMPTY_WEIGHT: usize = 4 << 10;

/// A revision and a credential, since access differs between clients.
type CallerRevision = (Revision, Option<HeaderValue>);
/// With the time at which its look-up began. Locked during a look-up, which coalesces concurrent
/// requests.
type VerdictSlot = Arc<Mutex<Option<(Instant, RevisionVerdict)>>>;

#[derive(Debug)]
pub(super) struct HubRevisions {
    /// With their weights.
    verdicts: LazyCache<CallerRevision, (VerdictSlot, usize)>,
    /// The commits that branches have just pointed to. A branch's description is that of its commit
    /// too.
    heads: LazyCache<CallerRevision, Arc<HubInfo>>,
}

#[derive(Debug)]
enum RevisionVerdict {
    Readable {
        manifest: HubManifest,
        made: Instant,
    },
    /// Only for anonymous callers: one request with a token causes several anonymous look-ups.
    Refused,
    TooLong,
}

impl Default for HubRevisions {
    fn default() -> Self {
        Self {
            verdicts: LazyCache::recently_used(
                MAX_CACHED_BYTES,
                |(_, weight): &(VerdictSlot, usize)| EMPTY_WEIGHT + weight,
                MAX_AGE,
            ),
            heads: LazyCache::sized(
                MAX_CACHED_BYTES,
                |_, info: &Arc<HubInfo>| EMPTY_WEIGHT + info.json.len(),
                Some(MANIFEST_FRESH_FOR),
            ),
        }
    }
}

impl Hub {
    /// The manifest of a revision, if the hub has granted the caller access within `limit`.
    pub(super) async fn known(
        &self,
        caller: &HubCaller<'_>,
        revision: &Revision,
        limit: Duration,
    ) -> Result<HubManifest, HubFailure> {
        let (verdicts, key) = (
            &self.revisions.verdicts,
            (revision.clone(), caller.authorization.clone()),
        );
        let (slot, _) = verdicts.get_or_default(key.clone()).await;
        let asked_at = Instant::now();
        let mut last = slot.lock().await;
        let began_at = Instant::now();
        match &mut *last {
            Some((at, RevisionVerdict::Readable { manifest, made })) => {
                if asked_at < *at + limit {
                    return Ok(manifest.clone());
                }
                let stands = if revision.is_commit() {
                    made.elapsed() < MAX_AGE && self.passes_gate(caller, revision).await?
                } else {
                    made.elapsed() < BRANCH_DESCRIBED_FOR
                        && self.is_unmoved(caller, revision, manifest).await?
                };
                if stands {
                    *at = began_at;
                    return Ok(manifest.clone());
                }
            }
            Some((at, RevisionVerdict::Refused)) if at.elapsed() < MANIFEST_FRESH_FOR => {
                return Err(caller.denied());
            }
            Some((at, RevisionVerdict::TooLong)) if at.elapsed() < MAX_AGE => {
                return Err(HubFailure::TooLong);
            }
            _ => {}
        }
        let described = self.describe(caller, revision).await;
        let made = began_at;
        match &described {
            Ok(manifest) => {
                let (manifest, weight) = (manifest.clone(), manifest.bytes.len());
                *last = Some((made, RevisionVerdict::Readable { manifest, made }));
                verdicts.insert(key, (slot.clone(), weight)).await;
            }
            Err(HubFailure::TooLong) => {
                tracing::warn!(%revision, "not sharing a revision whose list is above the limit of {MAX_ENTRIES} entries or 64 MiB; its requests go to the hub");
                *last = Some((made, RevisionVerdict::TooLong));
            }
            Err(HubFailure::Answered(answer))
                if is_denial(answer) || answer.status() == StatusCode::NOT_FOUND =>
            {
                if let Some((_, RevisionVerdict::Readable { .. })) = last.take() {
                    self.forget(caller);
                }
                if is_denial(answer) && caller.authorization.is_none() {
                    *last = Some((made, RevisionVerdict::Refused));
                }
            }
            Err(_) => {}
        }
        described
    }

    /// Drops a caller's manifests after the hub has contradicted one: others may be of the same
    /// model.
    pub(super) fn forget(&self, caller: &HubCaller<'_>) {
        let authorization = caller.authorization.clone();
        let is_callers = move |(_, of): &CallerRevision| *of == authorization;
        self.revisions.verdicts.invalidate_keys(is_callers.clone());
        self.revisions.heads.invalidate_keys(is_callers);
    }

    /// Checks that the caller may read all files, since a registry serves a manifest only to
    /// clients that may read its content. The hub must offer the largest large file and, for a
    /// gated repository, pass its `auth-check`. Some proxies of the hub lack that route; then the
    /// large file decides.
    async fn describe(
        &self,
        caller: &HubCaller<'_>,
        revision: &Revision,
    ) -> Result<HubManifest, HubFailure> {
        let info = self.info(caller, revision).await?;
        if revision.is_commit() && info.file_count > MAX_ENTRIES {
            return Err(HubFailure::TooLong);
        }
        let mut unchecked = None;
        if revision.is_commit() && info.is_gated {
            let (kind, repository) = (revision.kind.plural(), &revision.repository);
            let url = self.at(&format!("api/{kind}/{repository}/auth-check"));
            let answer = self
                .follow(caller, caller.request(&Method::GET, url))
                .await?;
            match answer.status() {
                status if status.is_success() => {}
                StatusCode::NOT_FOUND => unchecked = Some(answer),
                status if status.is_redirection() => return Err(caller.denied()),
                _ => return Err(answer.into()),
            }
        }
        let tree = self.tree(caller, revision).await?;
        if let Some((path, _)) = tree.largest.as_ref().filter(|(_, file)| file.is_large) {
            let answer = self.head(caller, revision, path).await?;
            if !offers_file(&answer) {
                if !answer.status().is_redirection() {
                    return Err(answer.into());
                }
                // Another host has the file. Only a gate could be hidden behind the redirect.
                if info.is_gated {
                    return Err(caller.denied());
                }
            }
        } else if let Some(answer) = unchecked {
            return Err(answer.into());
        }
        Ok(tree.manifest(&info))
    }

    async fn info(
        &self,
        caller: &HubCaller<'_>,
        revision: &Revision,
    ) -> Result<Arc<HubInfo>, HubFailure> {
        let heads = &self.revisions.heads;
        let key = |revision| (revision, caller.authorization.clone());
        if let Some(info) = heads.get(&key(revision.clone())).await {
            return Ok(info);
        }
        let (info, _) = self
            .json::<HubInfo>(caller, self.at(&revision.api("revision")))
            .await?;
        let info = Arc::new(info);
        if let Some(commit) = info.commit.as_ref().filter(|_| !revision.is_commit()) {
            heads.insert(key(revision.at(commit)), info.clone()).await;
        }
        Ok(info)
    }

    /// Whether the hub still names the commit of `known` for the branch.
    async fn is_unmoved(
        &self,
        caller: &HubCaller<'_>,
        branch: &Revision,
        known: &HubManifest,
    ) -> Result<bool, HubFailure> {
        let answer = self.head(caller, branch, MODEL_CARD).await?;
        let named = answer
            .headers()
            .get(COMMIT)
            .and_then(|it| it.to_str().ok())
            .filter(|_| !is_denial(&answer));
        Ok(named.is_some()
            && HubListing::parse(&known.bytes).is_some_and(|it| it.commit() == named))
    }

    /// Whether the hub offers the caller a file that it refuses anonymous clients. That renews
    /// access without a call of the API.
    async fn passes_gate(
        &self,
        caller: &HubCaller<'_>,
        revision: &Revision,
    ) -> Result<bool, HubFailure> {
        if caller.authorization.is_none() {
            return Ok(false);
        }
        let tree = self.tree(caller, revision).await?;
        let Some((path, _)) = &tree.largest else {
            return Ok(false);
        };
        let anonymous = HubCaller {
            client: caller.client,
            authorization: None,
        };
        let has_gate = is_denial(&self.head(&anonymous, revision, path).await?);
        Ok(has_gate && offers_file(&self.head(caller, revision, path).await?))
    }

    async fn head(
        &self,
        caller: &HubCaller<'_>,
        revision: &Revision,
        path: &str,
    ) -> Result<Response, HubFailure> {
        let request = caller.request(&Method::HEAD, self.file(revision, path));
        self.follow(caller, request).await
    }
}
