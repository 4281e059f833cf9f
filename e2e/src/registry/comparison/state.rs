//! What a simulated registry holds, and what it answers to each client. Pure: a request changes
//! nothing, so a direct pull and a pull through Darner meet the same registry.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use darner_proto::digest::Digest;
use http::Method;

use super::harbor;
use super::image::SimulatedImage;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum AuthScheme {
    /// Every repository is public.
    None,
    /// A new token for one repository at each login.
    #[default]
    Tokens,
    Passwords,
    /// Tokens or passwords, with Harbor's responses. Needs the defaults of `challenges_all` and
    /// `denial`.
    Harbor,
}

/// How the verdict for `HEAD` differs from that for `GET`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum HeadVerdict {
    #[default]
    AsGet,
    /// Finds the blobs of all repositories in any repository that the client may read.
    FindsAnyBlob,
    /// Succeeds for every valid account.
    AcceptsAnyAccount,
    /// Finds no blob, as in a proxy project of Harbor that has not cached it.
    MissesBlobs,
    /// Succeeds for blocked images.
    IgnoresBlocks,
}

/// A quota that is used up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UsedQuota {
    /// For anonymous `GET`s of manifests, as Docker Hub's pull limit.
    AnonymousPulls,
    /// For all anonymous requests of the cluster's address.
    AnonymousRequests,
    Account(&'static str),
    /// For all clients, in the repositories below this first path element, as at ghcr.io.
    Owner(&'static str),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistryOutage {
    /// 502 for one repository, as in a proxy project whose source is down.
    Repository(&'static str),
    /// 503 for one account.
    Account(&'static str),
    /// 503 for the bytes of all blobs.
    Storage,

    /// The registry and its token service answer with this 5xx.
    Status(u16),
    /// Both close each connection without an answer.
    Disconnects,
    /// Only the token service answers 503.
    TokenService,
}

/// The client of a request, as the registry sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Requester {
    NoCredential,
    AnonymousToken,
    Account(&'static str),
    /// A revoked or unknown credential, or a token for another repository.
    Invalid,
}

impl Requester {
    pub fn is_anonymous(self) -> bool {
        matches!(self, Self::NoCredential | Self::AnonymousToken)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wanted {
    Tag(String),
    Manifest(Digest),
    Blob(Digest),
}

impl Wanted {
    pub fn tag(tag: &str) -> Self {
        Self::Tag(tag.to_owned())
    }

    pub fn digest(&self) -> Option<Digest> {
        match self {
            Self::Tag(_) => None,
            Self::Manifest(digest) | Self::Blob(digest) => Some(*digest),
        }
    }

    pub fn is_blob(&self) -> bool {
        matches!(self, Self::Blob(_))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContentRequest {
    pub method: Method,
    pub repository: String,
    pub wanted: Wanted,
}

impl ContentRequest {
    pub fn new(method: Method, repository: &str, wanted: Wanted) -> Self {
        Self {
            method,
            repository: repository.to_owned(),
            wanted,
        }
    }

    pub fn is_manifest_get(&self) -> bool {
        self.method == Method::GET && !self.wanted.is_blob()
    }
}

/// The path below `/v2/`, after the method.
impl fmt::Display for ContentRequest {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}/{}", self.method, self.repository, self.wanted)
    }
}

/// The path below the repository.
impl fmt::Display for Wanted {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tag(tag) => write!(out, "manifests/{tag}"),
            Self::Manifest(digest) => write!(out, "manifests/{digest}"),
            Self::Blob(digest) => write!(out, "blobs/{digest}"),
        }
    }
}

/// The first path element of a repository.
pub fn owner(repository: &str) -> &str {
    repository.split('/').next().unwrap_or(repository)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RegistryRefusal {
    pub status: u16,
    pub code: &'static str,
    pub reason: &'static str,
}

pub const BLOCK_REASON: &str = "a policy blocks the image";

fn refusal<T>(status: u16, code: &'static str, reason: &'static str) -> Result<T, RegistryRefusal> {
    Err(RegistryRefusal {
        status,
        code,
        reason,
    })
}

#[derive(Debug, Clone, Default)]
pub struct RepositoryMember {
    tags: BTreeMap<String, Digest>,
    images: Vec<Arc<SimulatedImage>>,
}

impl RepositoryMember {
    pub fn push(&mut self, tag: &str, image: &Arc<SimulatedImage>) {
        self.tags.insert(tag.to_owned(), image.digest);
        self.images.push(image.clone());
    }

    fn find(&self, wanted: &Wanted) -> Option<(Digest, Bytes)> {
        let digest = match wanted {
            Wanted::Tag(tag) => *self.tags.get(tag)?,
            Wanted::Manifest(digest) | Wanted::Blob(digest) => *digest,
        };
        let mut images = self.images.iter();
        let image = images.find(|image| {
            image.contents.contains_key(&digest) && wanted.is_blob() != (image.digest == digest)
        })?;
        Some((digest, image.contents[&digest].clone()))
    }
}

#[derive(Debug, Clone, Default)]
pub struct SimulatedRepository {
    /// Whether all clients may read `main`.
    pub is_public: bool,
    pub readers: BTreeSet<&'static str>,
    pub main: RepositoryMember,
    /// Makes it a virtual repository: only readers see this member, and it comes before `main`.
    pub private_member: RepositoryMember,
    deleted: Vec<Arc<SimulatedImage>>,
}

impl SimulatedRepository {
    /// Deletes the manifest, its tags, and the blobs that no other image has.
    pub fn delete(&mut self, image: &Arc<SimulatedImage>) {
        for member in [&mut self.main, &mut self.private_member] {
            member.tags.retain(|_, digest| *digest != image.digest);
            member.images.retain(|held| held.digest != image.digest);
        }
        self.deleted.push(image.clone());
    }

    pub fn delete_tag(&mut self, tag: &str) {
        self.main.tags.remove(tag);
        self.private_member.tags.remove(tag);
    }

    fn find(&self, wanted: &Wanted, is_reader: bool) -> Option<(Digest, Bytes)> {
        let private = self.private_member.find(wanted).filter(|_| is_reader);
        private.or_else(|| self.main.find(wanted))
    }
}

#[derive(Debug, Clone)]
pub struct RegistryState {
    pub scheme: AuthScheme,
    /// Public repositories need a credential too: with tokens an anonymous one, with passwords any
    /// account.
    pub challenges_all: bool,
    /// The status for a valid credential without access: 401, 403 or 404.
    pub denial: u16,
    pub head: HeadVerdict,
    pub repositories: BTreeMap<String, SimulatedRepository>,
    pub revoked: BTreeSet<&'static str>,
    /// Blocked manifests, with the status of their refusal.
    pub blocks: BTreeMap<Digest, u16>,
    pub quota: Option<UsedQuota>,
    pub outage: Option<RegistryOutage>,
}

/// A registry that authenticates like Docker Hub.
impl Default for RegistryState {
    fn default() -> Self {
        Self {
            scheme: AuthScheme::Tokens,
            challenges_all: true,
            denial: 401,
            head: HeadVerdict::AsGet,
            repositories: BTreeMap::new(),
            revoked: BTreeSet::new(),
            blocks: BTreeMap::new(),
            quota: None,
            outage: None,
        }
    }
}

impl RegistryState {
    /// The repository of this name. A new one is private and has no readers.
    pub fn repository(&mut self, name: &str) -> &mut SimulatedRepository {
        self.repositories.entry(name.to_owned()).or_default()
    }

    pub fn push_public(&mut self, repository: &str, tag: &str, image: &Arc<SimulatedImage>) {
        let repository = self.repository(repository);
        repository.is_public = true;
        repository.main.push(tag, image);
    }

    /// Pushes to a private repository, and lets `readers` read it.
    pub fn push_private(
        &mut self,
        repository: &str,
        tag: &str,
        image: &Arc<SimulatedImage>,
        readers: &[&'static str],
    ) {
        let repository = self.repository(repository);
        repository.readers.extend(readers);
        repository.main.push(tag, image);
    }

    /// Whether a request without a credential gets a challenge. Otherwise a runtime never sends its
    /// own.
    pub fn challenges(&self, repository: &str) -> bool {
        let is_public = self.repositories.get(repository).map(|one| one.is_public);
        self.scheme != AuthScheme::None && (self.challenges_all || is_public != Some(true))
    }

    /// How the registry sees a runtime with this account, once that has followed the challenge.
    pub fn requester(&self, account: Option<&'static str>, repository: &str) -> Requester {
        match account {
            _ if !self.challenges(repository) => Requester::NoCredential,
            Some(account) if self.revoked.contains(account) => self.unverified_requester(),
            Some(account) => Requester::Account(account),
            None if self.scheme == AuthScheme::Passwords => Requester::NoCredential,
            None => Requester::AnonymousToken,
        }
    }

    /// How the registry sees a revoked or unknown credential.
    pub(super) fn unverified_requester(&self) -> Requester {
        match self.scheme {
            AuthScheme::Harbor => harbor::UNVERIFIED,
            _ => Requester::Invalid,
        }
    }

    /// Whether anonymous clients get this digest by a `GET` of `wanted`, apart from quotas and
    /// outages.
    pub fn is_public(&self, repository: &str, wanted: &Wanted, digest: Digest) -> bool {
        let request = ContentRequest::new(Method::GET, repository, wanted.clone());
        let verdict = self.verdict(self.requester(None, repository), &request);
        verdict.is_ok_and(|(found, _)| found == digest)
    }

    /// The digests that anonymous clients can read in a repository.
    pub fn public_digests(&self, repository: &str) -> Vec<Digest> {
        let found = self.repositories.get(repository).into_iter();
        let images = found.flat_map(|found| &found.main.images);
        let all = images.flat_map(|image| {
            let blobs = image.blobs().map(|blob| (Wanted::Blob(blob), blob));
            blobs.chain([(Wanted::Manifest(image.digest), image.digest)])
        });
        let public = all.filter(|(wanted, digest)| self.is_public(repository, wanted, *digest));
        public.map(|(_, digest)| digest).collect()
    }

    /// Whether the request gets 429. A challenge comes before that.
    pub fn is_throttled(&self, requester: Requester, request: &ContentRequest) -> bool {
        if requester == Requester::NoCredential && self.challenges(&request.repository) {
            return false;
        }
        self.quota.as_ref().is_some_and(|quota| match quota {
            UsedQuota::AnonymousPulls => requester.is_anonymous() && request.is_manifest_get(),
            UsedQuota::AnonymousRequests => requester.is_anonymous(),
            UsedQuota::Account(account) => requester == Requester::Account(account),
            UsedQuota::Owner(name) => owner(&request.repository) == *name,
        })
    }

    /// The answer apart from quotas and outages.
    pub fn verdict(
        &self,
        requester: Requester,
        request: &ContentRequest,
    ) -> Result<(Digest, Bytes), RegistryRefusal> {
        let head = |verdict| request.method == Method::HEAD && self.head == verdict;
        let wanted = &request.wanted;
        let missing = SimulatedRepository::default();
        let repository = self.repositories.get(&request.repository);
        let repository = repository.unwrap_or(&missing);
        let is_reader = match requester {
            Requester::NoCredential if self.challenges(&request.repository) => {
                return refusal(401, "UNAUTHORIZED", "authentication required");
            }
            Requester::Invalid if self.scheme == AuthScheme::Passwords && self.denial == 403 => {
                return refusal(403, "DENIED", "the credential is not valid");
            }
            Requester::Invalid => {
                return refusal(401, "UNAUTHORIZED", "the credential is not valid");
            }
            Requester::Account(account) => repository.readers.contains(account),
            Requester::NoCredential | Requester::AnonymousToken => false,
        };
        let is_excused = head(HeadVerdict::AcceptsAnyAccount) && !requester.is_anonymous();
        if !(repository.is_public || is_reader || is_excused) {
            let code = match self.denial {
                401 => "UNAUTHORIZED",
                403 => "DENIED",
                _ => "NAME_UNKNOWN",
            };
            return refusal(self.denial, code, "the client may not read the repository");
        }
        let anywhere = || {
            let mut all = self.repositories.values();
            all.find_map(|other| other.find(wanted, true))
        };
        let found = match wanted {
            Wanted::Blob(_) if head(HeadVerdict::MissesBlobs) => None,
            Wanted::Blob(_) if head(HeadVerdict::FindsAnyBlob) => anywhere(),
            _ => repository.find(wanted, is_reader),
        };
        let Some((digest, bytes)) = found else {
            let was_deleted = |digest| {
                let mut deleted = repository.deleted.iter();
                deleted.any(|image| image.contents.contains_key(digest))
            };
            return match wanted {
                Wanted::Manifest(digest) if was_deleted(digest) => {
                    refusal(404, "MANIFEST_UNKNOWN", "the image was deleted")
                }
                Wanted::Blob(digest) if was_deleted(digest) => {
                    refusal(404, "BLOB_UNKNOWN", "the image was deleted")
                }
                Wanted::Blob(_) => refusal(404, "BLOB_UNKNOWN", "the repository has no such blob"),
                _ => refusal(
                    404,
                    "MANIFEST_UNKNOWN",
                    "the repository has no such manifest",
                ),
            };
        };
        match self.blocks.get(&digest) {
            Some(_) if head(HeadVerdict::IgnoresBlocks) => Ok((digest, bytes)),
            Some(412) => refusal(412, "PROJECTPOLICYVIOLATION", BLOCK_REASON),
            Some(status) => refusal(*status, "DENIED", BLOCK_REASON),
            None => Ok((digest, bytes)),
        }
    }
}
