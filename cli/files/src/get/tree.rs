//! Downloads a directory of a web server or a storage recursively: lists it, then fetches a few
//! files at a time. A failed file is reported and does not stop the rest. Nothing that is listed is
//! left out silently.
//!
//! A local file is skipped if it has the listed digest, or without one if its date matches the
//! server's.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use darner_cli_client::created::CreatedPaths;
use darner_cli_client::output::{say, show};
use darner_cli_client::transfer::progress::Progress;
use darner_cli_client::transfer::{ExpectedContent, TransferEvent, blocking};
use darner_proto::digest::Digest;
use futures_util::{StreamExt as _, stream};
use reqwest::Url;

use super::client::{GetClient, GetResponse};
use super::file::{self, AcceptedPages, GetRequest};
use super::listing::{ListingEntry, entries};
use super::objects::SCHEMES;
use super::partial::{digest_of, sync_directory};
use super::{GetArgs, GetError, GetTarget};
use crate::limits::MAX_PAGE;

/// Concurrent requests to a web server, as many as a browser would send to one host.
const MAX_WEB_REQUESTS: usize = 6;
/// The same for a cloud's storage and the Hugging Face Hub, which are built for more. Small files
/// mostly wait for round trips.
const MAX_CLOUD_REQUESTS: usize = 16;
/// The depth without `--depth`.
const MAX_DEPTH: usize = 16;
/// Files whose names end so are pages.
const PAGES: [&str; 3] = ["html", "htm", "xhtml"];

/// A file or directory below the start URL, with its path relative to the output.
#[derive(Debug, Clone)]
struct TreeEntry {
    url: Url,
    path: PathBuf,
    depth: usize,
    /// Listed as a file, but served as HTML: either a directory, as some servers list them, or an
    /// HTML file.
    maybe_page: bool,
    expected: ExpectedContent,
}

/// A file from an API's list.
#[derive(Debug)]
pub(super) struct ListedTreeFile {
    pub(super) url: Url,
    /// Relative to the output directory.
    pub(super) path: PathBuf,
    pub(super) expected: ExpectedContent,
}

/// The state of a recursive download.
struct Tree<'a> {
    args: &'a GetArgs,
    client: &'a GetClient,
    max_requests: usize,
    /// Each local path, with whether it is a directory. Not the URLs: two directories may redirect
    /// to one.
    seen: BTreeSet<(PathBuf, bool)>,
    downloaded: usize,
    failed: usize,
    last: Option<GetError>,
}

pub(super) async fn get(args: &GetArgs, start: &Url) -> Result<(), GetError> {
    let client = GetClient::new(args, None)?;
    let mut tree = Tree::new(args, &client);
    let mut first = TreeEntry {
        url: start.clone(),
        path: PathBuf::new(),
        depth: 0,
        maybe_page: false,
        expected: ExpectedContent::default(),
    };
    first.set_directory(true);
    tree.is_new(&first);
    let listed = list(&client, &first).await?;
    let listed = tree.admit(&first, listed)?;
    let mut files = tree.below(listed).await?;
    if files.is_empty() && tree.failed == 0 {
        return Err(GetError::NoFiles);
    }
    while !files.is_empty() {
        let pages = tree.download_all(files).await?;
        files = tree.below(pages).await?;
    }
    tree.end()
}

pub(super) async fn download_all(
    args: &GetArgs,
    client: &GetClient,
    files: Vec<ListedTreeFile>,
) -> Result<(), GetError> {
    let mut tree = Tree::new(args, client);
    let files = files.into_iter().map(|file| TreeEntry {
        url: file.url,
        path: file.path,
        depth: 0,
        maybe_page: true,
        expected: file.expected,
    });
    let files = files.filter(|file| tree.is_new(file)).collect();
    tree.download_all(files).await?;
    tree.end()
}

impl TreeEntry {
    fn is_directory(&self) -> bool {
        self.url.path().ends_with('/')
    }

    fn set_directory(&mut self, is_directory: bool) {
        let path = self.url.path();
        let path = path.strip_suffix('/').unwrap_or(path);
        let path = format!("{path}{}", if is_directory { "/" } else { "" });
        self.url.set_path(&path);
    }

    fn is_object(&self) -> bool {
        SCHEMES.contains(&self.url.scheme())
    }

    fn target(&self) -> GetTarget {
        let url = Box::new(self.url.clone());
        if self.is_object() {
            GetTarget::Object(url)
        } else {
            GetTarget::Url(url)
        }
    }

    fn accepted_pages(&self) -> AcceptedPages {
        let end = self.path.extension().unwrap_or_default();
        if self.is_object() || self.maybe_page {
            AcceptedPages::All
        } else if PAGES.iter().any(|page| end.eq_ignore_ascii_case(page)) {
            AcceptedPages::NoListings
        } else {
            AcceptedPages::None
        }
    }
}

impl<'a> Tree<'a> {
    fn new(args: &'a GetArgs, client: &'a GetClient) -> Self {
        Self {
            args,
            client,
            max_requests: match &args.what {
                GetTarget::Url(url) if url.scheme() != "hf" => MAX_WEB_REQUESTS,
                _ => MAX_CLOUD_REQUESTS,
            },
            seen: BTreeSet::new(),
            downloaded: 0,
            failed: 0,
            last: None,
        }
    }

    /// Reports the outcome.
    fn end(self) -> Result<(), GetError> {
        let (downloaded, failed) = (self.downloaded, self.failed);
        match self.last {
            None => {
                let unit = if downloaded == 1 { "file" } else { "files" };
                say(format_args!("{downloaded} {unit} downloaded; none failed"));
                Ok(())
            }
            Some(last) => Err(GetError::SomeFailed {
                downloaded,
                failed,
                last: Box::new(last),
            }),
        }
    }

    fn record_failure(&mut self, path: &Path, error: GetError) {
        say(format_args!("{}: {}", path.display(), error.full_message()));
        self.failed += 1;
        self.last = Some(error);
    }

    fn is_new(&mut self, entry: &TreeEntry) -> bool {
        self.seen.insert((entry.path.clone(), entry.is_directory()))
    }

    /// All files in these and in the directories below, which are listed level by level.
    async fn below(&mut self, mut level: Vec<TreeEntry>) -> Result<Vec<TreeEntry>, GetError> {
        let (client, mut files) = (self.client, Vec::new());
        while !level.is_empty() {
            files.extend(level.extract_if(.., |found| !found.is_directory()));
            level.retain(|found| found.maybe_page || self.may_enter(found));
            let listings = std::mem::take(&mut level).into_iter().map(async |found| {
                let listed = list(client, &found).await;
                (found, listed)
            });
            let mut listings = stream::iter(listings).buffered(self.max_requests);
            while let Some((mut found, listed)) = listings.next().await {
                let is_no_directory = match &listed {
                    Ok(listed) => listed.is_empty(),
                    Err(error) => error.says_no_directory(),
                };
                match listed {
                    _ if found.maybe_page && is_no_directory => {
                        found.set_directory(false);
                        files.push(found);
                    }
                    Ok(_) if found.maybe_page && !self.may_enter(&found) => {}
                    Ok(listed) => level.extend(self.admit(&found, listed)?),
                    Err(error) => self.record_failure(&found.path, error),
                }
            }
        }
        Ok(files)
    }

    /// Reports a directory that is too deep. That is a failure, unless the user has chosen the
    /// depth.
    fn may_enter(&mut self, directory: &TreeEntry) -> bool {
        let limit = self.args.depth.unwrap_or(MAX_DEPTH);
        let path = &directory.path;
        match self.args.depth {
            _ if directory.depth <= limit => return true,
            Some(_) => say(format_args!("{}: left out by --depth", path.display())),
            None => self.record_failure(path, GetError::TooDeep { limit }),
        }
        false
    }

    /// The entries of a directory's listing that were not seen before.
    fn admit(
        &mut self,
        directory: &TreeEntry,
        listed: Vec<ListingEntry>,
    ) -> Result<Vec<TreeEntry>, GetError> {
        let mut found = Vec::new();
        for entry in listed {
            let (url, path) = match entry {
                ListingEntry::Directory(url, path) | ListingEntry::File(url, path) => (url, path),
                ListingEntry::InvalidName(name) => {
                    self.record_failure(&directory.path.join(name), GetError::Name);
                    continue;
                }
            };
            let entry = TreeEntry {
                url,
                path: directory.path.join(path),
                depth: directory.depth + 1,
                maybe_page: false,
                expected: ExpectedContent::default(),
            };
            if self.is_new(&entry) {
                found.push(entry);
            }
            if self.seen.len() > self.args.max_files {
                let limit = self.args.max_files;
                return Err(GetError::TooMany { limit });
            }
        }
        Ok(found)
    }

    /// Downloads files, and returns those that turn out to be pages, and so may be directories.
    async fn download_all(&mut self, files: Vec<TreeEntry>) -> Result<Vec<TreeEntry>, GetError> {
        let (client, output) = (self.client, &self.args.output);
        // Directories without a file in the end are not kept.
        let created = Arc::new(CreatedPaths::default());
        // Directories come first, so that a file with the name of one fails, and not all files
        // below it.
        let (mut ready, mut directories) = (Vec::new(), BTreeSet::new());
        for found in files {
            let mut directory = output.join(&found.path);
            directory.pop();
            if !directories.contains(&directory)
                && let Err(error) = make_directory(directory.clone(), &created).await
            {
                self.record_failure(&found.path, error);
                continue;
            }
            directories.insert(directory);
            ready.push(found);
        }
        let progress = Progress::new();
        let size = ready.iter().map(|found| found.expected.size);
        let size = size.reduce(|sum, size| sum?.checked_add(size?)).flatten();
        progress.plan("files", ready.len(), size);
        let outcomes = ready.into_iter().map(async |found| {
            let outcome = download_file(client, &found, output, &progress).await;
            (found, outcome)
        });
        let mut outcomes = stream::iter(outcomes).buffer_unordered(self.max_requests);
        let mut pages = Vec::new();
        while let Some((mut found, outcome)) = outcomes.next().await {
            match outcome {
                Ok(digest) => {
                    let path = found.path.display();
                    let line = progress.above_bars(|| show(format_args!("{digest}  {path}\n")));
                    line.map_err(GetError::file(Path::new("standard output"), "written to"))?;
                    self.downloaded += 1;
                }
                Err(GetError::Page { is_of_directory }) => {
                    found.maybe_page = !is_of_directory;
                    found.set_directory(true);
                    // A listing may link to a directory both with and without a slash.
                    if self.is_new(&found) {
                        pages.push(found);
                    } else if found.maybe_page {
                        let error = GetError::NameOfDirectory;
                        progress.above_bars(|| self.record_failure(&found.path, error));
                    }
                }
                Err(error) => progress.above_bars(|| self.record_failure(&found.path, error)),
            }
        }
        for directory in directories {
            sync_directory(directory).await;
        }
        if let Some(line) = progress.finish_total() {
            progress.say(format_args!("{line}"));
        }
        Ok(pages)
    }
}

async fn list(client: &GetClient, directory: &TreeEntry) -> Result<Vec<ListingEntry>, GetError> {
    if directory.is_object() {
        return client.objects_in(&directory.url).await;
    }
    let read = async |response: GetResponse| {
        let page = response.url.clone().filter(|_| response.is_page());
        let page = page.ok_or(GetError::NoListing)?;
        let leads_up = page.join(".").is_ok_and(|listed| {
            listed != directory.url && directory.url.as_str().starts_with(listed.as_str())
        });
        if leads_up && directory.depth > 0 {
            return Err(GetError::RedirectsUpwards);
        }
        let html = response.list(MAX_PAGE).await?;
        Ok(entries(&page, &String::from_utf8_lossy(&html)))
    };
    client.fetch(&directory.target(), read).await
}

async fn make_directory(directory: PathBuf, created: &Arc<CreatedPaths>) -> Result<(), GetError> {
    let created = created.clone();
    blocking(move || {
        let created = created.directory(&directory);
        created.map_err(GetError::file(&directory, "made"))
    })
    .await
}

/// Downloads a file unless it is there, and returns its SHA-256.
async fn download_file(
    client: &GetClient,
    found: &TreeEntry,
    below: &Path,
    progress: &Progress,
) -> Result<Digest, GetError> {
    let (output, name) = (&below.join(&found.path), &found.path.to_string_lossy());
    let (target, pages, expected) = (&found.target(), found.accepted_pages(), found.expected);
    if output.is_dir() {
        // Some servers list directories like files.
        let check = async |response: GetResponse| pages.check(&response);
        client.fetch(target, check).await?;
        return Err(GetError::NameOfDirectory);
    }
    let digest = match existing_digest(output, expected).await {
        Some(digest) => {
            let size = expected.size.unwrap_or_default();
            progress.on_event(name, TransferEvent::Reused(size));
            digest
        }
        None => {
            let wanted = GetRequest {
                target,
                output,
                name,
                expected,
                is_in_tree: true,
                pages,
            };
            file::download(client, wanted, progress).await?
        }
    };
    progress.finish(name);
    match digest {
        // It was verified by its git hash.
        Digest::File(_) => digest_of(output, ExpectedContent::default()).await,
        digest => Ok(digest),
    }
}

/// The expected digest, if the file at `output` has it.
async fn existing_digest(output: &Path, expected: ExpectedContent) -> Option<Digest> {
    let digest = expected.digest?;
    let found = output.metadata().ok().filter(|found| found.is_file())?;
    let has_size = expected.size.is_none_or(|size| size == found.len());
    (has_size && digest_of(output, expected).await.ok()? == digest).then_some(digest)
}
