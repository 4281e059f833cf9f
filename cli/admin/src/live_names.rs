//! Completes arguments with names from the manager. Without a login or an answer in time, there are
//! no names and no error: the user is in the middle of a line.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::time::Duration;

use clap_complete::{ArgValueCompleter, CompletionCandidate};
use darner_api::images::ImageSummary;
use darner_api::jobs::JobSummary;
use darner_api::members::MemberInfo;
use darner_api::page::List;
use darner_api::tasks::TaskSummary;
use futures_util::future::join_all;
use reqwest::Method;
use serde::de::DeserializeOwned;

use super::cells::{content_names, label_pairs, printable, short_digest, tagged_names};
use super::client::{JsonResponse, ManagerApiClient, env_directory};
use super::collection::ApiCollection;
use super::paths::{IMAGES, JOBS, NODES, SCHEDULERS, TASKS};
use super::with_json::WithJson;

/// The shell accepts no keys while it waits.
const TIMEOUT: Duration = Duration::from_secs(1);

/// A completion and its description.
type DescribedName = (String, String);

/// The ids of a collection, each with its description.
pub(super) fn ids<T: DeserializeOwned>(
    collection: &'static ApiCollection<T>,
    describe: fn(&WithJson<T>) -> String,
) -> ArgValueCompleter {
    completer(vec![collection.path], None, move |item| {
        vec![((collection.table.id)(item), describe(item))]
    })
}

/// Mirrors, seeds and schedulers.
pub fn members() -> ArgValueCompleter {
    completer(vec![NODES, SCHEDULERS], Some("id"), member)
}

/// Mirrors and seeds.
pub(super) fn nodes() -> ArgValueCompleter {
    completer(vec![NODES], Some("id"), member)
}

fn member(item: &WithJson<MemberInfo>) -> Vec<DescribedName> {
    vec![(item.id.clone(), item.role.clone())]
}

pub(super) fn labels() -> ArgValueCompleter {
    completer(vec![NODES], None, |node: &WithJson<MemberInfo>| {
        undescribed(label_pairs(&node.labels))
    })
}

pub fn images() -> ArgValueCompleter {
    completer(
        vec![IMAGES],
        Some("name"),
        |image: &WithJson<ImageSummary>| undescribed(tagged_names(image)),
    )
}

pub(super) fn jobs() -> ArgValueCompleter {
    completer(vec![JOBS], None, |job: &WithJson<JobSummary>| {
        let names = content_names(&job.images, &job.files);
        let description = format!("{}: {}", job.text("/phase"), names.join(" "));
        vec![(job.id.clone(), description)]
    })
}

pub(super) fn tasks() -> ArgValueCompleter {
    completer(vec![TASKS], None, |task: &WithJson<TaskSummary>| {
        let id = short_digest(&task.id).to_owned();
        vec![(id, task.sources.first().cloned().unwrap_or_default())]
    })
}

fn undescribed(names: Vec<String>) -> Vec<DescribedName> {
    let names = names.into_iter();
    names.map(|name| (name, String::new())).collect()
}

/// Reads the first page of each list at `paths`. `filter` is the query parameter that narrows a
/// list to what was typed, so that large clusters need no more pages.
fn completer<T: DeserializeOwned>(
    paths: Vec<&'static str>,
    filter: Option<&'static str>,
    names: impl Fn(&WithJson<T>) -> Vec<DescribedName> + Send + Sync + 'static,
) -> ArgValueCompleter {
    let of_page = move |page: JsonResponse| {
        let items = page.parse::<List<T>>().map(WithJson::into_items);
        items.unwrap_or_default().iter().flat_map(&names).collect()
    };
    completer_of_pages(paths, filter, Box::new(of_page))
}

/// The part of [`completer`] that is the same for all types.
fn completer_of_pages(
    paths: Vec<&'static str>,
    filter: Option<&'static str>,
    names: Box<dyn Fn(JsonResponse) -> Vec<DescribedName> + Send + Sync>,
) -> ArgValueCompleter {
    ArgValueCompleter::new(move |typed: &OsStr| {
        let typed = typed.to_string_lossy();
        let query = filter.filter(|_| !typed.is_empty());
        let query = query.map(|parameter| (parameter, &*typed));
        let pages = tokio::time::timeout(TIMEOUT, first_pages(&paths, query.as_slice()));
        // clap's completers cannot be async.
        let runtime = tokio::runtime::Handle::current();
        let pages = tokio::task::block_in_place(|| runtime.block_on(pages)).unwrap_or_default();
        let matches = pages.into_iter().flat_map(&names);
        let matches = matches.filter(|(name, _)| !name.is_empty() && name.starts_with(&*typed));
        let unique: BTreeMap<_, _> = matches.rev().collect();
        let candidate = |(name, description): DescribedName| {
            CompletionCandidate::new(name).help(Some(printable(&description).into()))
        };
        unique.into_iter().map(candidate).collect::<Vec<_>>()
    })
}

async fn first_pages(paths: &[&str], query: &[(&str, &str)]) -> Vec<JsonResponse> {
    let file = login_file_in(std::env::args_os());
    let Ok(client) = ManagerApiClient::logged_in(file.as_deref()) else {
        return Vec::new();
    };
    let page = |path: &&str| client.fetch(client.request(Method::GET, path).query(query));
    let pages = join_all(paths.iter().map(page)).await;
    pages.into_iter().flatten().collect()
}

/// The `--login-file` of the line that is being completed. The shell has not expanded its `~`.
fn login_file_in(words: impl Iterator<Item = OsString>) -> Option<PathBuf> {
    let mut words = words.map(|word| word.to_string_lossy().into_owned());
    let flag = words.find(|word| word.starts_with("--login-file"))?;
    let path = match flag.split_once('=') {
        Some((_, path)) => path.to_owned(),
        None => words.next()?,
    };
    match path.strip_prefix("~/") {
        Some(path) => Some(env_directory("HOME")?.join(path)),
        None => Some(path.into()),
    }
}
