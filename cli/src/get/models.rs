//! Downloads all files of a model or dataset of the Hugging Face Hub, through the mirror or from the hub itself.
//!
//! Files are named by their hub URLs; [`GetClient`] maps these to the mirror's `/hf` path. The token is read from where
//! the hub's own tools keep it.

use std::collections::HashSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use darner_proto::digest::Digest;
use darner_proto::hub::Revision;
use darner_service::config::HUB;
use reqwest::Url;
use reqwest::header::{AUTHORIZATION, HeaderValue};
use serde_json::Value;

use super::client::{GetClient, GetResponse};
use super::listing::is_name;
use super::tree::{self, ListedTreeFile};
use super::{GetArgs, GetError, GetTarget};
use crate::run::say;
use crate::transfer::ExpectedContent;

/// Enough for a list of a hundred thousand files.
const MAX_LIST: usize = 64 << 20;
const MAX_PAGES: usize = 1000;

/// Downloads every file of a revision.
pub(super) async fn get(args: &mut GetArgs, revision: &Revision) -> Result<(), GetError> {
    if args.digest.is_some() {
        return Err(GetError::DigestOfModel);
    }
    let is_given = args.headers.iter().any(|(name, _)| name == AUTHORIZATION);
    if let Some(token) = token().filter(|_| !is_given) {
        args.headers.push((AUTHORIZATION, token));
    }
    let client = GetClient::new(args, None)?;
    let missing = || GetError::NoFilesOf(Box::new(revision.clone()));
    let (info, _) = json(&client, url(&revision.api("revision"))?).await?;
    // All files of one commit, whatever happens to the branch meanwhile.
    let commit = revision.at(info["sha"].as_str().ok_or_else(missing)?);
    let mut page = url(&format!("{}?recursive=true", commit.api("tree")))?;
    let mut files = Vec::new();
    for number in 1.. {
        let (entries, next) = json(&client, page.clone()).await?;
        for entry in entries.as_array().ok_or_else(missing)? {
            if entry["type"] == "file" {
                files.push(file(&commit, entry)?);
            }
        }
        let Some(next) = next else { break };
        if number == MAX_PAGES {
            return Err(GetError::TooManyPages(MAX_PAGES));
        }
        page.set_query(next.query());
    }
    check_complete(&info, &files)?;
    match files.is_empty() {
        true => Err(missing()),
        false => tree::download_all(args, &client, files).await,
    }
}

/// The hub names a revision's files twice: in its tree, and as the `siblings` of its description.
fn check_complete(info: &Value, files: &[ListedTreeFile]) -> Result<(), GetError> {
    let listed: HashSet<&Path> = files.iter().map(|file| &*file.path).collect();
    let siblings = info["siblings"].as_array().into_iter().flatten();
    let mut names = siblings.filter_map(|sibling| sibling["rfilename"].as_str());
    match names.find(|name| !listed.contains(Path::new(name))) {
        Some(name) => Err(GetError::IncompleteList(name.to_owned())),
        None => Ok(()),
    }
}

fn file(commit: &Revision, entry: &Value) -> Result<ListedTreeFile, GetError> {
    let path = entry["path"].as_str().unwrap_or_default();
    let is_plain = path.split('/').all(|name| is_name(name.as_bytes()));
    if !is_plain {
        return Err(GetError::Name);
    }
    let size = entry["size"].as_u64();
    let digest = match (&entry["lfs"], entry["oid"].as_str(), size) {
        (Value::Null, Some(hash), Some(size)) => Digest::git_blob(hash, size).ok(),
        (large, ..) => large["oid"]
            .as_str()
            .and_then(|hash| Digest::from_hex("sha256", hash).ok()),
    };
    if digest.is_none() {
        say(format_args!(
            "{path}: the hub lists no hash for it, so it may not be verified"
        ));
    }
    Ok(ListedTreeFile {
        url: url(&commit.file(path))?,
        path: path.into(),
        expected: ExpectedContent { digest, size },
    })
}

fn url(rest: &str) -> Result<Url, GetError> {
    let (_, hub) = HUB;
    format!("{hub}/{rest}").parse().map_err(|_| GetError::Name)
}

/// A response of the hub's API, and the URL of the next page.
async fn json(client: &GetClient, url: Url) -> Result<(Value, Option<Url>), GetError> {
    let read = async |response: GetResponse| {
        let next = response.next_page();
        let value = serde_json::from_slice(&response.list(MAX_LIST).await?);
        Ok((value.map_err(|_| GetError::NoListing)?, next))
    };
    client.fetch(&GetTarget::Url(Box::new(url)), read).await
}

/// The user's token, as the hub's own tools find it.
fn token() -> Option<HeaderValue> {
    let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let named = || set("HF_TOKEN").or_else(|| set("HUGGING_FACE_HUB_TOKEN"));
    let home = || {
        let cache = set("XDG_CACHE_HOME").map(PathBuf::from);
        let cache = cache.or_else(|| Some(PathBuf::from(set("HOME")?).join(".cache")));
        let home = set("HF_HOME").map(PathBuf::from);
        home.or_else(|| Some(cache?.join("huggingface")))
    };
    let stored = || {
        let path = set("HF_TOKEN_PATH").map(PathBuf::from);
        let path = path.or_else(|| Some(home()?.join("token")))?;
        std::fs::read_to_string(path).ok().map(OsString::from)
    };
    let token = named().or_else(stored)?.into_string().ok()?;
    let mut header = HeaderValue::try_from(format!("Bearer {}", token.trim())).ok()?;
    header.set_sensitive(true);
    (!token.trim().is_empty()).then_some(header)
}
