//! Downloads a model or dataset of the Hugging Face Hub, or a folder or file of one.
//!
//! Files are named by their hub URLs; [`GetClient`] maps these to the mirror's `/hf` path, and to
//! `HF_ENDPOINT` if no mirror answers. The token is read from where the hub's own tools keep it.
//!
//! A mirror's refusal is final. An `HF_ENDPOINT` whose path is `/hf` is the default for `--via`.

use std::collections::HashSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use darner_cli_client::output::say;
use darner_cli_client::transfer::ExpectedContent;
use darner_cli_client::transfer::progress::Progress;
use darner_proto::digest::Digest;
use darner_proto::hub::{HubUri, Revision};
use darner_service_settings::config::HUB;
use reqwest::header::{AUTHORIZATION, HeaderValue};
use reqwest::{StatusCode, Url};
use serde_json::Value;

use super::client::{GetClient, GetResponse};
use super::file::{AcceptedPages, GetRequest, download};
use super::listing::is_name;
use super::partial::is_stdout;
use super::tree::{self, ListedTreeFile};
use super::{GetArgs, GetError, GetTarget, LOCAL_MIRROR, print_digest};
use crate::limits::MAX_LIST;

const MAX_PAGES: usize = 1000;

pub(super) async fn get(args: &mut GetArgs, uri: HubUri) -> Result<(), GetError> {
    if uri.path.is_empty() {
        check_flags_for_folder(args)?;
    }
    let client = client(args)?;
    let (HubUri { revision, path }, info) = described(&client, uri).await?;
    let missing = || GetError::NoFilesOf(Box::new(revision.clone()));
    // All files of one commit, whatever happens to the branch meanwhile.
    let commit = revision.at(info["sha"].as_str().ok_or_else(missing)?);
    if !path.is_empty() {
        let (parent, _) = path.rsplit_once('/').unwrap_or_default();
        let named = |entry: Value| (entry["path"] == *path).then_some(entry);
        match list(&client, &commit.tree(parent), named).await?.pop() {
            Some(entry) if entry["type"] == "file" => {
                return get_file(args, &client, file(&commit, &entry)?).await;
            }
            Some(_) => check_flags_for_folder(args)?,
            None => return Err(GetError::NoSuchPath(Box::new(revision), path)),
        }
    }
    let of_entry = |entry: Value| (entry["type"] == "file").then(|| file(&commit, &entry));
    let files = list(
        &client,
        &format!("{}?recursive=true", commit.tree(&path)),
        of_entry,
    )
    .await?;
    let mut files = files.into_iter().collect::<Result<Vec<_>, _>>()?;
    check_complete(&info, &path, &files)?;
    for file in &mut files {
        file.path = file
            .path
            .strip_prefix(&path)
            .map_err(|_| GetError::Name)?
            .to_owned();
    }
    if files.is_empty() {
        Err(missing())
    } else {
        tree::download_all(args, &client, files).await
    }
}

fn check_flags_for_folder(args: &GetArgs) -> Result<(), GetError> {
    match args.digest {
        _ if is_stdout(&args.output) => Err(GetError::TreeToStdout),
        Some(_) => Err(GetError::DigestOfModel),
        None => Ok(()),
    }
}

/// A client with the user's token and endpoint. An endpoint that is a mirror replaces the default
/// one.
fn client(args: &mut GetArgs) -> Result<GetClient, GetError> {
    let is_given = args.headers.iter().any(|(name, _)| name == AUTHORIZATION);
    if let Some(token) = token().filter(|_| !is_given) {
        args.headers.push((AUTHORIZATION, token));
    }
    let endpoint = set("HF_ENDPOINT").map(|text| {
        let url = text.to_str().and_then(|text| Url::parse(text).ok());
        url.filter(|url| ["http", "https"].contains(&url.scheme()))
            .ok_or(GetError::HubEndpoint)
    });
    let endpoint = endpoint.transpose()?;
    if let Some(mirror) = endpoint
        .as_ref()
        .filter(|url| url.path().trim_end_matches('/') == "/hf")
        && args.via.as_str().trim_end_matches('/') == LOCAL_MIRROR
    {
        *args.via = mirror.join("/").map_err(|_| GetError::HubEndpoint)?;
    }
    Ok(GetClient::new(args, None)?.with_hub(endpoint))
}

/// The hub's description of the revision. `@feature/x` is the path `x` of `feature`, or else the
/// branch `feature/x`.
async fn described(client: &GetClient, mut uri: HubUri) -> Result<(HubUri, Value), GetError> {
    let mut found = json(client, url(&uri.revision.api("revision"))?).await;
    let is_missing = matches!(
        found,
        Err(GetError::Status {
            status: StatusCode::NOT_FOUND,
            ..
        })
    );
    if is_missing && !uri.path.is_empty() {
        uri.revision.revision += &format!("/{}", std::mem::take(&mut uri.path));
        found = json(client, url(&uri.revision.api("revision"))?)
            .await
            .or(found);
    }
    Ok((uri, found?.0))
}

/// What `pick` takes from the entries on all pages of a list.
async fn list<T>(
    client: &GetClient,
    first: &str,
    pick: impl Fn(Value) -> Option<T>,
) -> Result<Vec<T>, GetError> {
    let (mut page, mut picked) = (url(first)?, Vec::new());
    for _ in 0..MAX_PAGES {
        let (Value::Array(entries), next) = json(client, page.clone()).await? else {
            return Err(GetError::NoFiles);
        };
        picked.extend(entries.into_iter().filter_map(&pick));
        match next {
            Some(next) => page.set_query(next.query()),
            None => return Ok(picked),
        }
    }
    Err(GetError::TooManyPages(MAX_PAGES))
}

/// Downloads one file to the output, or into it if that is a directory.
async fn get_file(
    args: &GetArgs,
    client: &GetClient,
    mut file: ListedTreeFile,
) -> Result<(), GetError> {
    let name = file.path.file_name().unwrap_or_default().to_string_lossy();
    let output = if args.output.is_dir() {
        args.output.join(&*name)
    } else {
        args.output.clone()
    };
    file.expected.digest = args.digest.or(file.expected.digest);
    let wanted = GetRequest {
        target: &GetTarget::Url(Box::new(file.url)),
        output: &output,
        name: &name,
        expected: file.expected,
        is_in_tree: false,
        pages: AcceptedPages::All,
    };
    let progress = Progress::new();
    let digest = download(client, wanted, &progress).await?;
    progress.say(format_args!("{}", progress.finish(&name)));
    print_digest(args, digest)
}

/// The hub names a revision's files twice: in its tree, and as the `siblings` of its description.
fn check_complete(info: &Value, folder: &str, files: &[ListedTreeFile]) -> Result<(), GetError> {
    let listed: HashSet<&Path> = files.iter().map(|file| &*file.path).collect();
    let siblings = info["siblings"].as_array().into_iter().flatten();
    let mut names = siblings.filter_map(|sibling| sibling["rfilename"].as_str());
    match names
        .find(|name| Path::new(name).starts_with(folder) && !listed.contains(Path::new(name)))
    {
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

/// An environment variable, unless it is empty.
fn set(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// The user's token, as the hub's own tools find it.
fn token() -> Option<HeaderValue> {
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
