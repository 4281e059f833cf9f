//! What the mock hub has: repositories, their commits and their files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use bytes::Bytes;
use darner_proto::digest::Digest;
use serde_json::{Value, json};

use super::{BRANCH, COMMIT};

/// Files of at least this size are in the storage.
const LARGE: u64 = 1 << 20;

#[derive(Debug, Clone)]
pub struct MockFile {
    pub(super) path: String,
    pub(super) content: Bytes,
    pub(super) size: u64,
    /// SHA-256 for a large file, else git's.
    pub(super) hash: String,
}

/// The entries of a commit as the hub lists them: folders, which are `None`, before files.
pub(super) type MockCommit = Arc<Vec<(String, Option<MockFile>)>>;

#[derive(Debug, Clone)]
pub(super) struct MockRepository {
    /// Such as `models`.
    pub(super) kind: String,
    pub(super) name: String,
    pub(super) is_gated: bool,
    pub(super) is_private: bool,
    pub(super) branches: BTreeMap<String, String>,
    pub(super) commits: BTreeMap<String, MockCommit>,
}

impl MockFile {
    pub fn new(path: &str, content: impl Into<Bytes>) -> Self {
        let content: Bytes = content.into();
        let size = content.len() as u64;
        let hash = if size >= LARGE {
            Digest::sha256(&content).hex()
        } else {
            git_hash(&content)
        };
        Self {
            path: path.to_owned(),
            content,
            size,
            hash,
        }
    }

    /// A large file that is listed with this size. The storage has only its start.
    pub fn listed_with(self, size: u64) -> Self {
        Self { size, ..self }
    }

    pub(super) fn is_large(&self) -> bool {
        self.size >= LARGE
    }

    /// The name in the storage, which tells nothing about the SHA-256.
    pub(super) fn xet_hash(&self) -> String {
        Digest::sha256(self.hash.as_bytes()).hex()
    }

    pub(super) fn entry(&self, hides_hashes: bool) -> Value {
        let mut entry =
            json!({"type": "file", "path": self.path, "size": self.size, "oid": self.hash});
        if self.is_large() {
            let shown = |hash: String| if hides_hashes { "*".repeat(64) } else { hash };
            entry["oid"] = json!(git_hash(self.hash.as_bytes()));
            entry["lfs"] =
                json!({"oid": shown(self.hash.clone()), "size": self.size, "pointerSize": 134});
            entry["xetHash"] = json!(shown(self.xet_hash()));
        }
        entry
    }
}

impl MockRepository {
    pub(super) fn new(kind: &str, name: &str, files: Vec<MockFile>) -> Self {
        let (branches, files) = ([("main", COMMIT), BRANCH], commit_of(files));
        Self {
            kind: kind.to_owned(),
            name: name.to_owned(),
            is_gated: name.contains("Gated"),
            is_private: name.contains("Private"),
            branches: branches
                .map(|(name, commit)| (name.to_owned(), commit.to_owned()))
                .into(),
            commits: branches
                .map(|(_, commit)| (commit.to_owned(), files.clone()))
                .into(),
        }
    }

    /// Moves a branch to a new commit, and returns that.
    pub(super) fn commit(&mut self, branch: &str, files: Vec<MockFile>) -> String {
        let commit = git_hash(&self.commits.len().to_be_bytes());
        self.commits.insert(commit.clone(), commit_of(files));
        self.branches.insert(branch.to_owned(), commit.clone());
        commit
    }
}

pub(super) fn files_of(commit: &MockCommit) -> impl Iterator<Item = &MockFile> {
    commit.iter().filter_map(|(_, file)| file.as_ref())
}

/// Of two files with one path, the later counts.
fn commit_of(files: Vec<MockFile>) -> MockCommit {
    let files: BTreeMap<_, _> = files
        .into_iter()
        .map(|file| (file.path.clone(), Some(file)))
        .collect();
    let folders = files
        .keys()
        .flat_map(|path| path.match_indices('/').map(|(at, _)| path[..at].to_owned()));
    let folders: BTreeSet<_> = folders.collect();
    Arc::new(
        folders
            .into_iter()
            .map(|path| (path, None))
            .chain(files)
            .collect(),
    )
}

fn git_hash(content: &[u8]) -> String {
    let object = [format!("blob {}\0", content.len()).as_bytes(), content].concat();
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, &object);
    let hex = hash.as_ref().iter().map(|byte| format!("{byte:02x}"));
    hex.collect::<Vec<_>>().concat()
}
