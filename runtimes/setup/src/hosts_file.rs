//! `darner setup hosts-file`: carries out the plan for containerd's hosts.toml files from a
//! mirror's pod. It keeps no journal, and knows its own files and lines by their marks. Each file
//! is replaced atomically.
//!
//! Without the chart, run it as root in a sidecar with
//! `--keep --remove-at-end --adopt --root=/host --certs-dir=/host/certs.d --node-certs-dir=/etc/containerd/certs.d --authorities=/run/darner-node/authorities.json`.
//! Mount the node's `certs.d` there, its `/etc` read-only at `/host/etc`, and at `/run/darner-node`
//! an `emptyDir` that the mirror also reads. The mirror needs `[runtimes] host_root`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use darner_proto::name::RegistryName;
use darner_service_settings::config::KNOWN;

use crate::ca_file::{self, CA_FILE};
use crate::certs_dir::CertsDirArgs;
use crate::edit::hosts::{self, HostFields};
use crate::edit::line_endings;
use crate::error::NodeError;
use crate::host::{FileState, HostRoot};
use crate::host_list::{DEFAULT_DIRECTORY, HOSTS_FILE, HostList, Obstacle};
use crate::journal::{JournalDirectory, SetupJournal};
use crate::mirror_entries::FIRST;
use crate::node::{mirror_url, write};
use crate::node_files::SidecarMounts;
use crate::options::{Adoption, MirrorUpstream, SetupOptions};
use crate::plan::{Edit, HostView, OURS, TargetFile};
use crate::runtimes::containerd;
use crate::runtimes::containerd::authorities::AuthorityList;
use crate::runtimes::containerd::host_directories::HostsRoot;
use crate::runtimes::containerd::host_files::{HostFilePlan, HostFilePlanner};
use crate::session::JOURNAL;
use crate::step::{FileStep, partial};
use crate::{authority, node_copy};

#[cfg(test)]
mod tests;

const HEADING: &str = "# Written by `darner setup hosts-file`, which overwrites changes.\n# To undo it, remove this file.\n";
/// A new directory has this name, which no registry can have, until its file is complete.
const NEW_DIRECTORY: &str = "_directory";

/// Write containerd's hosts.toml for every registry into a directory, and nothing else
///
/// Writes _default/hosts.toml in the directory that containerd's config_path names. containerd
/// reads the file at every pull and needs no restart. It does not apply to registries with a
/// directory of their own: the command lists those that do not use the mirror, unless --adopt adds
/// the mirror to their files. Certificates and hosts.toml files that the new file would hide stay
/// in effect.
///
/// Held tags in an outage need a registry's own directory. The command makes one for the built-in
/// registries and for --registry. With --keep, it also makes one for any other registry while that
/// fails.
#[derive(Debug, Args)]
pub struct HostsFile {
    #[command(flatten)]
    directory: CertsDirArgs,
    /// Write to the found directory through this mount of it; see `darner setup node-files --links`
    #[arg(long, value_name = "DIR", requires = "find_certs_dir")]
    write_through: Option<PathBuf>,
    /// Keep a copy of containerd's settings here, without credentials, for a mirror's
    /// runtimes.host_root
    #[arg(long, value_name = "DIR")]
    copy_to: Option<PathBuf>,
    /// List the registries' CA certificates in this file; a mirror reads
    /// /run/darner-node/authorities.json
    #[arg(long, value_name = "FILE")]
    authorities: Option<PathBuf>,
    /// URL of the mirror
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:7420", value_parser = mirror_url)]
    mirror: String,
    /// A registry that always has its own directory, like the built-in ones; may be repeated
    #[arg(long, value_name = "HOST")]
    registry: Vec<RegistryName>,
    /// Use TLS with the CA certificate in this file, once it exists; a mirror writes
    /// /run/darner-ca/authority.pem
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Exit with status 0 if the file was not written by darner; it is left as it is in any case
    #[arg(long)]
    leave_foreign: bool,
    /// Also add the mirror to hosts.toml files that darner did not write, if it reads from the same
    /// hosts; --remove removes it again
    #[arg(long)]
    adopt: bool,
    /// Like --adopt, but only for files that name just their registry and its CA
    #[arg(long, conflicts_with_all = ["adopt", "remove"])]
    adopt_plain: bool,
    /// Keep running, and write files again that were removed
    #[arg(long)]
    pub(crate) keep: bool,
    /// With --keep: remove at the end what this command wrote
    #[arg(long, requires = "keep")]
    pub(crate) remove_at_end: bool,
    /// Remove what this command wrote
    #[arg(long, conflicts_with_all = ["adopt", "keep"])]
    pub(crate) remove: bool,
}

impl HostsFile {
    /// Brings the files up to date, and returns the output.
    pub(crate) async fn run(
        &self,
        failing: &[RegistryName],
        ask_mirror: impl AsyncFnOnce(&SetupOptions) -> Vec<MirrorUpstream>,
    ) -> Result<String, NodeError> {
        let done = self.write_files(failing, ask_mirror).await;
        let copied = self.copy_to.as_ref().map_or(Ok(()), |copy| {
            let failure = match &done {
                Err(NodeError::File { path, source }) if path.starts_with(self.own_root().path) => {
                    Some(source.kind().to_string())
                }
                Err(NodeError::NotMounted { why, .. }) => Some(why.clone()),
                _ => None,
            };
            node_copy::read(&self.directory, failure).write(copy)
        });
        done.and_then(|output| copied.map(|()| output))
    }

    async fn write_files(
        &self,
        failing: &[RegistryName],
        ask_mirror: impl AsyncFnOnce(&SetupOptions) -> Vec<MirrorUpstream>,
    ) -> Result<String, NodeError> {
        let own = self.own_root();
        let later = self.directory.later_roots();
        // First, so that the mirror trusts a registry before containerd asks for it.
        self.list_authorities(&self.directory.readable_root(), &later)?;
        if self.mounts().is_some_and(|it| !it.has_own) {
            return Err(NodeError::NotMounted {
                path: self.directory.name_on_node(),
                why: node_copy::write_failure(&self.directory.node()).unwrap_or_else(|| {
                    "the directory is mounted only when the pod restarts".to_owned()
                }),
            });
        }
        let options = self.options();
        // The mirror has no CA to give, so only the removal of these files lets pulls work again.
        if options.is_err() && lacks_needed_authority(&own, &later) {
            self.revert()?;
        }
        let options = options?;
        if let Some(TargetFile { path, edit }) = options.ca_in(&own.path) {
            self.update(&own.host, &path, Some(&edit))?;
        }
        let covered = self.covered(&own, failing);
        let plan = self.plan(options, &own, &later, &covered, ask_mirror).await;
        let path = own.directory_of(DEFAULT_DIRECTORY).file();
        let before = own.host.text(&path);
        // Without --adopt, the lines and files of a `darner setup` on the node stay.
        let is_stale = |text: &str| {
            text.starts_with(HEADING) || (!text.starts_with(OURS) && self.is_named_in(text))
        };
        self.clear(&own, &plan.files, is_stale)?;
        let mut has_changed = false;
        for TargetFile { path, edit } in &plan.files {
            has_changed |= self.update(&own.host, path, Some(edit))?;
        }
        if has_changed {
            // A CA beside one of these files counts only once that file names it.
            self.list_authorities(&self.directory.readable_root(), &later)?;
        }
        remove_unused_authority(&own, &later);
        let has_mirror = |path: &Path| {
            own.host
                .text(path)
                .is_some_and(|text| self.is_named_in(&text))
        };
        let mut left: Vec<_> = own
            .directories()
            .into_iter()
            .filter(|it| !it.is_default())
            .collect();
        left.retain(|it| !has_mirror(&it.file()));
        let why = |registry: &str| {
            let found = plan
                .left
                .iter()
                .find(|(directory, _)| directory.registry == registry);
            found.map_or_else(
                || "its hosts.toml is a link, or is for another mirror".to_owned(),
                |(_, obstacle)| obstacle.to_string(),
            )
        };
        let done = match (has_mirror(&path), before == own.host.text(&path)) {
            (true, true) => "is up to date".to_owned(),
            (true, false) => "written".to_owned(),
            (false, _) if self.leave_foreign || self.adoption() != Adoption::None => {
                format!("does not name the mirror: {}", why(DEFAULT_DIRECTORY))
            }
            (false, _) => {
                let tables = HostList::default().mirror_tables(
                    DEFAULT_DIRECTORY,
                    &self.mirror,
                    &HostFields::default(),
                );
                return Err(NodeError::Foreign {
                    path,
                    why: why(DEFAULT_DIRECTORY),
                    table: tables.before,
                });
            }
        };
        let left = left.iter().map(|it| {
            format!(
                "\nnot pulled through the mirror: {}: {}",
                it.registry,
                why(&it.registry)
            )
        });
        let temporary = plan
            .covered
            .iter()
            .filter(|it| self.always_covered().all(|name| name != it.as_str()));
        let temporary = temporary.map(|it| format!("\nhas its own directory while it fails: {it}"));
        Ok(format!(
            "{}: {done}{}",
            path.display(),
            String::from_iter(left.chain(temporary))
        ))
    }

    fn always_covered(&self) -> impl Iterator<Item = &str> {
        let named = self.registry.iter().map(RegistryName::as_str);
        named.chain(KNOWN.map(|(name, _)| name))
    }

    /// The registries that are to get held tags in an outage.
    fn covered<'a>(&'a self, own: &HostsRoot, failing: &'a [RegistryName]) -> Vec<&'a str> {
        // This command leaves a link as it is.
        if own.directory_of(DEFAULT_DIRECTORY).file().is_symlink() {
            return Vec::new();
        }
        // The directory of a `darner setup --registry` on the node must outlast the outage.
        let is_of_host = |name: &str| {
            let text = own.host.text(own.directory_of(name).file());
            text.is_some_and(|it| it.starts_with(OURS) && !it.starts_with(HEADING))
        };
        let failing = failing.iter().map(RegistryName::as_str);
        let failing = failing.filter(|it| !is_of_host(it));
        let mut names = Vec::from_iter(self.always_covered().chain(failing));
        names.sort_unstable();
        names.dedup();
        names
    }

    /// The registries whose directories an earlier process may have made for an outage that still
    /// goes on.
    pub(crate) fn earlier_failing(&self) -> Vec<String> {
        let own = self.own_root();
        let is_for_outages = |text: String| text.starts_with(HEADING) && text.contains(FIRST);
        let directories = own.directories().into_iter();
        let made = directories.filter(|it| own.host.text(it.file()).is_some_and(is_for_outages));
        made.map(|it| it.registry).collect()
    }

    /// Removes this command's files, and the mirror from other hosts.toml files. Returns the
    /// output.
    pub(crate) fn revert(&self) -> Result<String, NodeError> {
        let own = self.own_root();
        let path = own.directory_of(DEFAULT_DIRECTORY).file();
        self.update(&own.host, &path, None)?;
        self.clear(&own, &[], |text| {
            text.starts_with(HEADING) || !text.starts_with(OURS)
        })?;
        remove_unused_authority(&own, &self.directory.later_roots());
        Ok(format!("{}: no longer names the mirror", path.display()))
    }

    pub(crate) fn options(&self) -> Result<SetupOptions, NodeError> {
        let mut options = SetupOptions {
            adopt: self.adoption(),
            ..SetupOptions::new(&self.mirror)
        };
        if let Some(path) = &self.ca {
            let authority = authority::read(Some(path), &self.directory.node());
            options.ca = Some(authority.map_err(|_| NodeError::WithoutAuthority(path.clone()))?);
            options.mirror = options.mirror.replacen("http://", "https://", 1);
        }
        Ok(options)
    }

    fn adoption(&self) -> Adoption {
        match (self.adopt, self.adopt_plain) {
            (true, _) => Adoption::All,
            (_, true) => Adoption::Plain,
            _ => Adoption::None,
        }
    }

    fn own_root(&self) -> HostsRoot {
        let mut root = self.directory.own_root();
        if let Some(mount) = &self.write_through {
            root.path = std::path::absolute(mount).unwrap_or_else(|_| mount.clone());
        }
        root
    }

    /// `None` without `--write-through`.
    pub(crate) fn mounts(&self) -> Option<SidecarMounts> {
        Some(SidecarMounts::check(
            &self.directory,
            self.write_through.as_ref()?,
        ))
    }

    async fn plan(
        &self,
        mut options: SetupOptions,
        own: &HostsRoot,
        later: &[HostsRoot],
        covered: &[&str],
        ask_mirror: impl AsyncFnOnce(&SetupOptions) -> Vec<MirrorUpstream>,
    ) -> HostFilePlan {
        let logins = containerd::logins(&self.directory.node(), &self.directory.config());
        let plan_with = |options: &SetupOptions| {
            let view = HostView {
                host: &own.host,
                records: &JournalDirectory::open_read_only(&own.host, Path::new(JOURNAL)),
                journal: &SetupJournal::default(),
            };
            HostFilePlanner {
                view,
                options,
                hosts_dir: &own.path,
                later,
                heading: HEADING,
                fields: options.host_fields(""),
                covered,
                logins: &logins,
                sends_credentials: true,
            }
            .plan()
        };
        let plan = plan_with(&options);
        let mut obstacles = plan.left.iter().map(|(_, obstacle)| obstacle);
        if !obstacles.any(|it| matches!(it, Obstacle::OtherHosts(_)))
            && !logins.iter().any(|it| options.login_may_change_tags(it))
        {
            return plan;
        }
        options.upstreams = ask_mirror(&options).await;
        plan_with(&options)
    }

    fn list_authorities(&self, own: &HostsRoot, later: &[HostsRoot]) -> Result<(), NodeError> {
        let Some(path) = &self.authorities else {
            return Ok(());
        };
        let roots = [std::slice::from_ref(own), later].concat();
        let list = AuthorityList::read(&self.directory.node(), &roots);
        let json = serde_json::to_string(&list).unwrap_or_default();
        if fs::read_to_string(path).is_ok_and(|written| written == json) {
            return Ok(());
        }
        write(path, &json)
            .map(drop)
            .map_err(|source| NodeError::File {
                path: path.clone(),
                source,
            })
    }

    fn is_named_in(&self, text: &str) -> bool {
        hosts::names(text, &self.mirror) == Ok(true)
    }

    /// Removes darner's part of each stale file that is not `wanted`. `_default` comes first:
    /// alone, it would hide other files.
    fn clear(
        &self,
        own: &HostsRoot,
        wanted: &[TargetFile],
        is_stale: impl Fn(&str) -> bool,
    ) -> Result<(), NodeError> {
        // An interrupted run may have left it.
        let _ = fs::remove_dir_all(partial(&own.path.join(NEW_DIRECTORY)));
        let mut names = own.host.list(&own.path);
        names.sort_by_key(|name| name != DEFAULT_DIRECTORY);
        for path in names
            .iter()
            .map(|name| own.path.join(name).join(HOSTS_FILE))
        {
            let is_wanted = wanted.iter().any(|target| target.path == path);
            if !is_wanted && own.host.text(&path).is_some_and(|text| is_stale(&text)) {
                self.update(&own.host, &path, None)?;
            }
        }
        Ok(())
    }

    /// Makes `edit` darner's only part of a file. A link may point outside this directory, so it
    /// stays as it is, and so does a file that cannot be edited. Returns whether the file has
    /// changed.
    fn update(&self, host: &HostRoot, path: &Path, edit: Option<&Edit>) -> Result<bool, NodeError> {
        let Some(now) = host.read(path).ok().filter(|_| !path.is_symlink()) else {
            return Ok(false);
        };
        let theirs = now
            .as_ref()
            .filter(|file| !file.bytes.starts_with(OURS.as_bytes()));
        let wanted = match (theirs, edit) {
            (_, Some(Edit::Authority(text))) => Some(FileState::new(text)),
            (Some(file), _) => Some(self.edited(file, edit).unwrap_or_else(|| file.clone())),
            (None, Some(Edit::Own(text))) => Some(FileState::new(text)),
            (None, _) => None,
        };
        if now.as_ref().map(|file| &file.bytes) == wanted.as_ref().map(|file| &file.bytes) {
            return Ok(false);
        }
        let done = match wanted {
            Some(file) => put(path, file),
            None => remove(path),
        };
        done.map(|()| true).map_err(|source| NodeError::File {
            path: path.to_owned(),
            source,
        })
    }

    fn edited(&self, file: &FileState, edit: Option<&Edit>) -> Option<FileState> {
        let text = std::str::from_utf8(&file.bytes).ok()?;
        let mut edited = hosts::strip(&line_endings::plain(text)).ok()?;
        if let Some(edit) = edit {
            edited = edit.apply(Some(&edited), &self.mirror).ok()?;
        }
        Some(file.with_text(&line_endings::saved_as(text, &edited)))
    }
}

/// An empty directory would hide `_default`, and would count as an operator's from then on. So a
/// new directory appears together with its hosts.toml.
fn put(path: &Path, file: FileState) -> io::Result<()> {
    let replace = |path| {
        FileStep::replace(path, file)
            .iter()
            .try_for_each(FileStep::perform)
    };
    let directory = path.parent().unwrap_or(path);
    if !path.ends_with(HOSTS_FILE) || directory.exists() {
        fs::create_dir_all(directory)?;
        return replace(path.to_owned());
    }
    let new = partial(&directory.with_file_name(NEW_DIRECTORY));
    fs::create_dir_all(&new)?;
    replace(new.join(HOSTS_FILE))?;
    fs::rename(new, directory)
}

/// Removes the directory too, unless it has other files. No sync comes between the two, since it
/// can take seconds.
fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path)?;
    FileStep::RemoveDirectory(path.parent().unwrap_or(path).to_owned()).perform()
}

fn lacks_needed_authority(own: &HostsRoot, later: &[HostsRoot]) -> bool {
    let path = own.path.join(CA_FILE);
    let bytes = fs::read(&path).unwrap_or_default();
    ca_file::is_damaged(&path, &bytes) && ca_file::is_needed_in(own, later)
}

/// A file that cannot be removed does no harm.
fn remove_unused_authority(own: &HostsRoot, later: &[HostsRoot]) {
    let path = own.path.join(CA_FILE);
    let is_unused = || path.exists() && !ca_file::is_needed_in(own, later);
    if is_unused() {
        std::thread::sleep(ca_file::REMOVAL_DELAY);
        if is_unused() {
            let _ = fs::remove_file(&path);
        }
    }
}
