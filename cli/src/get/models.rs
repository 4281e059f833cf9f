//! Downloads all files of a model or dataset of the Hugging Face Hub, through the mirror or from the hub itself.
//!
//! Files are named by their hub URLs; [`GetClient`] maps these to the mirror's `/hf` path. The token is read from where
//! the hub's own tools keep it.

use std::ffi::OsString;
use std::path::PathBuf;

use darner_proto::digest::Digest;
use darner_proto::hub::Revision;
use darner_service::config::HUB;
use reqwest::Url;
use reqwest::header::{AUTHORIZATION, HeaderValue};
use serde_json::Value;

use super::listing::is_name;
use super::source::{GetClient, GetConditions, GetSource};
use super::tree::{self, ListedTreeFile};
use super::{GetArgs, GetError, GetTarget};

/// Enough for a list of a hundred thousand files.
const MAX_LIST: usize = 64 << 20;
const MAX_PAGES: usize = 1000;

/// Downloads every file of a revision.
pub(super) async fn get(args: &mut GetArgs, revision: &Revision) -> Result<(), GetError> {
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
    for _ in 0..MAX_PAGES {
        let (entries, next) = json(&client, page.clone()).await?;
        for entry in entries.as_array().ok_or_else(missing)? {
            if entry["type"] == "file" {
                files.push(file(&commit, entry)?);
            }
        }
        let Some(next) = next else { break };
        page.set_query(next.query());
    }
    match files.is_empty() {
        true => Err(missing()),
        false => tree::download_all(args, &client, files).await,
    }
}

fn file(commit: &Revision, entry: &Value) -> Result<ListedTreeFile, GetError> {
    let path = entry["path"].as_str().unwrap_or_default();
    let is_plain = path.split('/').all(|name| is_name(name.as_bytes()));
    if !is_plain {
        return Err(GetError::Name);
    }
    let digest = match (&entry["lfs"], entry["oid"].as_str(), entry["size"].as_u64()) {
        (Value::Null, Some(hash), Some(size)) => Digest::git_blob(hash, size).ok(),
        (large, ..) => large["oid"]
            .as_str()
            .and_then(|hash| Digest::from_hex("sha256", hash).ok()),
    };
    Ok(ListedTreeFile {
        url: url(&commit.file(path))?,
        path: path.into(),
        digest,
    })
}

fn url(rest: &str) -> Result<Url, GetError> {
    let (_, hub) = HUB;
    format!("{hub}/{rest}").parse().map_err(|_| GetError::Name)
}

/// A response of the hub's API, and the URL of the next page.
async fn json(client: &GetClient, url: Url) -> Result<(Value, Option<Url>), GetError> {
    let target = GetTarget::Url(Box::new(url));
    let mut route = GetSource::Mirror;
    loop {
        match read(client, route, &target).await {
            Err(error) => match client.fallback(route, &target, &error) {
                Some(next) => route = next,
                None => return Err(error),
            },
            read => return read,
        }
    }
}

async fn read(
    client: &GetClient,
    route: GetSource,
    target: &GetTarget,
) -> Result<(Value, Option<Url>), GetError> {
    let mut body = client.open(route, target, GetConditions::default()).await?;
    let next = body.next_page();
    let mut text = Vec::new();
    while let Some(chunk) = body.chunk().await? {
        text.extend_from_slice(&chunk);
        if text.len() > MAX_LIST {
            return Err(GetError::NoListing);
        }
    }
    let value = serde_json::from_slice(&text).map_err(|_| GetError::NoListing)?;
    Ok((value, next))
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
