//! The repositories, tags and blobs that operators have blocked.
//!
//! A runtime that is refused a tag resolves it at the registry, and then asks the mirror for that
//! digest. So a blocked tag is resolved before it is refused, and the manifest is refused by its
//! digest too. That ends when a client asks for the same manifest by a tag that is not blocked,
//! since that client's runtime asks for the digest next.
//!
//! A digest blocks only what the mirror knows by that digest. It covers neither a file that is
//! requested by URL alone, nor a model's small file, which the Hub lists by its git hash, nor a
//! connection that the proxy only tunnels.

use std::collections::HashMap;
use std::sync::Arc;

use darner_proto::blocked::{Blocked, RepositorySpellings};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::rules::Rules;
use parking_lot::{Mutex, RwLock};

/// Manifests whose blocked tag is remembered. A runtime needs its entry for some seconds.
const MAX_REFUSED_TAGS: usize = 4096;
/// Revisions of renamed models that are remembered. Each look-up of a revision records it again.
const MAX_RENAMED: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the rules of this cluster block this content")]
pub struct ContentBlocked;

/// What this node refuses to serve. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Blocklist {
    rules: Arc<RwLock<Arc<Rules>>>,
    /// The blocked tag by which a manifest was last asked for.
    refused_tags: Arc<Mutex<HashMap<(Repository, Digest), Tag>>>,
    /// The present name of each revision that was asked for by an old name of its model.
    renamed: Arc<Mutex<HashMap<Repository, Repository>>>,
}

impl Blocklist {
    pub fn is_empty(&self) -> bool {
        self.rules.read().blocked.is_empty()
    }

    /// Whether a whole repository is blocked.
    pub fn repository(&self, repository: &Repository) -> bool {
        self.covers(repository, None)
    }

    /// Whether a tag is blocked, by itself or with its repository.
    pub fn tag(&self, repository: &Repository, tag: &Tag) -> bool {
        self.covers(repository, Some(tag))
    }

    /// Whether a blob or manifest is blocked, in whatever repository.
    pub fn digest(&self, digest: &Digest) -> bool {
        self.rules
            .read()
            .blocked
            .contains(&Blocked::Digest(*digest))
    }

    pub fn check_digest(&self, digest: &Digest) -> Result<(), ContentBlocked> {
        if self.digest(digest) {
            return Err(ContentBlocked);
        }
        Ok(())
    }

    /// Whether content is blocked by its digest, or in each of the repositories that have it.
    pub fn in_all<'a>(
        &self,
        digest: &Digest,
        mut repositories: impl ExactSizeIterator<Item = &'a Repository>,
    ) -> bool {
        self.digest(digest)
            || (repositories.len() > 0 && repositories.all(|one| self.repository(one)))
    }

    /// Whether a manifest is blocked, now that `reference` is known to mean `digest`.
    pub fn manifest(
        &self,
        repository: &Repository,
        reference: &Reference,
        digest: &Digest,
    ) -> bool {
        if self.rules.read().blocked.is_empty() {
            return false;
        }
        let key = (repository.clone(), *digest);
        let by_tag = match reference {
            Reference::Tag(tag) => {
                let is_blocked = self.tag(repository, tag);
                self.remember(key, is_blocked.then_some(tag));
                is_blocked
            }
            Reference::Digest(_) => {
                let tag = self.refused_tags.lock().get(&key).cloned();
                tag.is_some_and(|tag| self.tag(repository, &tag))
            }
        };
        by_tag || self.digest(digest)
    }

    fn remember(&self, key: (Repository, Digest), refused: Option<&Tag>) {
        let mut tags = self.refused_tags.lock();
        tags.remove(&key);
        if let Some(tag) = refused {
            if tags.len() >= MAX_REFUSED_TAGS {
                tags.clear();
            }
            tags.insert(key, tag.clone());
        }
    }

    fn covers(&self, repository: &Repository, tag: Option<&Tag>) -> bool {
        let rules = self.rules.read().clone();
        if rules.blocked.is_empty() {
            return false;
        }
        let present = self.renamed.lock().get(repository).cloned();
        present.iter().chain([repository]).any(|name| {
            let spellings = RepositorySpellings::of(name);
            rules.blocked.iter().any(|it| it.covers(&spellings, tag))
        })
    }

    /// From now on a block of `present` applies to `old` too.
    pub fn record_rename(&self, old: &Repository, present: Repository) {
        let mut renamed = self.renamed.lock();
        if renamed.len() >= MAX_RENAMED {
            renamed.clear();
        }
        renamed.insert(old.clone(), present);
    }

    pub fn set(&self, rules: Arc<Rules>) {
        *self.rules.write() = rules;
    }
}

#[cfg(test)]
mod tests {
    use darner_proto::oci::ImageName;

    use super::*;

    #[test]
    fn the_digest_of_a_blocked_tag_is_refused_until_another_tag_names_it() {
        let blocklist = Blocklist::default();
        let block = |text: &str| {
            blocklist.set(Arc::new(Rules {
                blocked: vec![text.parse().unwrap()],
                ..Rules::default()
            }));
        };
        let digest = Digest::sha256(b"manifest");
        let is_refused = |name: &str| {
            let image: ImageName = name.parse().unwrap();
            blocklist.manifest(&image.repository, &image.reference, &digest)
        };
        let by_digest = format!("nginx@{digest}");
        block("nginx:latest");
        assert!(is_refused("nginx:latest") && is_refused(&by_digest));
        assert!(!is_refused(&format!("redis@{digest}")));
        assert!(!is_refused("nginx:1.27") && !is_refused(&by_digest));
        assert!(is_refused("nginx:latest") && is_refused(&by_digest));
        block("redis");
        assert!(!is_refused(&by_digest));
        block(&by_digest);
        assert!(is_refused("nginx:1.27") && is_refused(&by_digest));
    }
}
