//! Plans containerd's host files, for `darner setup` and for a mirror's pod. Only reads.
//!
//! The mirror comes first, and all else stays: the hosts that are asked, their order, and what is trusted. A new file hides
//! what applied to its registries before, so it repeats that. Where the mirror would go around a host, it is left out.

use std::path::Path;

use darner_service::telemetry::with_causes;

use super::HOSTS_FILE;
use super::host_directories::{HostsRoot, RegistryDirectory, in_effect};
use super::host_list::{DEFAULT_DIRECTORY, HostList, Obstacle};
use crate::edit::hosts::{self, HostFields};
use crate::file_kind::FileKind;
use crate::options::SetupOptions;
use crate::plan::{Edit, HostView, TargetFile};
use crate::step::partial;

#[derive(Debug)]
pub(crate) struct HostFilePlanner<'a> {
    pub(crate) view: HostView<'a>,
    pub(crate) options: &'a SetupOptions,
    /// The directory of `config_path` that is written.
    pub(crate) hosts_dir: &'a Path,
    /// The directories that containerd reads after it.
    pub(crate) later: &'a [HostsRoot],
    /// The first lines of a new file.
    pub(crate) heading: &'a str,
    pub(crate) fields: HostFields,
}

#[derive(Debug, Default)]
pub(crate) struct HostFilePlan {
    /// In the order in which they must be written.
    pub(crate) files: Vec<TargetFile>,
    /// The registries that bypass the mirror.
    pub(crate) left: Vec<(RegistryDirectory, Obstacle)>,
}

impl HostFilePlanner<'_> {
    pub(crate) fn plan(&self) -> HostFilePlan {
        let root = HostsRoot::new(self.view.host, self.hosts_dir);
        let later = self.later.iter().map(HostsRoot::directories);
        let theirs = in_effect(
            [foreign(self.view, self.hosts_dir)]
                .into_iter()
                .chain(later),
        );
        let named = self.options.registries.iter().map(|name| name.as_str());
        let registries: Vec<_> = if self.options.only {
            named.collect()
        } else {
            let own = theirs.iter().filter(|it| !it.is_default());
            own.map(|it| it.registry.as_str())
                .chain([DEFAULT_DIRECTORY])
                .collect()
        };
        let mut plan = HostFilePlan::default();
        // Why a new `_default` would hide files that are not repeated.
        let mut hidden = self.unseen_root();
        for registry in registries {
            let place = root.directory_of(registry);
            let source = [registry, DEFAULT_DIRECTORY]
                .iter()
                .find_map(|name| theirs.iter().find(|it| it.registry == *name));
            let planned = match (source, hidden.clone().filter(|_| place.is_default())) {
                (Some(source), _) if source.path == place.path => self.in_place(&place),
                (_, Some(hidden)) => Err(hidden),
                (None, None) => Ok(self.with_mirror(&HostList::default())),
                (Some(source), None) => self
                    .copy(source, &place, &mut plan)
                    .inspect_err(|why| hidden = Some(why.clone())),
            };
            match planned {
                Ok(edit) => plan.files.push(TargetFile {
                    path: place.file(),
                    edit,
                }),
                Err(obstacle) => plan.left.push((place, obstacle)),
            }
        }
        plan
    }

    /// Whether the user has asked for this directory's registry by name, or for all registries.
    pub(crate) fn is_wanted(&self, directory: &RegistryDirectory) -> bool {
        directory.is_default()
            || self
                .options
                .registries
                .iter()
                .any(|name| name.as_str() == directory.registry)
    }

    /// A pod sees only a part of its node.
    fn unseen_root(&self) -> Option<Obstacle> {
        let is_unseen = |root: &&HostsRoot| {
            let top = root
                .path
                .ancestors()
                .filter(|it| it.parent().is_some())
                .last();
            !root.host.is_running() && top.is_some_and(|top| !root.host.exists(top))
        };
        Some(would_hide(
            &self.later.iter().find(is_unseen)?.path,
            "cannot be read from here",
        ))
    }

    /// The edit for a directory that darner did not create. It changes nothing in a file that names the mirror already.
    fn in_place(&self, place: &RegistryDirectory) -> Result<Edit, Obstacle> {
        let SetupOptions {
            mirror,
            adopt,
            upstreams,
            ..
        } = self.options;
        let beside = place.certificates();
        let entry = self.view.journal.files.get(&place.file());
        let Some(text) = self.view.base_text(&place.file()).map_err(unusable)? else {
            let is_empty = beside == HostList::default();
            return if self.is_wanted(place) || (!is_empty && (*adopt || entry.is_some())) {
                Ok(self.with_mirror(&beside))
            } else if is_empty {
                Err(Obstacle::Empty)
            } else {
                Err(Obstacle::Foreign)
            };
        };
        // A pod keeps no journal, so its lines are still in the text.
        let theirs = hosts::strip(&text).map_err(unusable)?;
        if hosts::names(&theirs, mirror) == Ok(true) {
            return Ok(Edit::Hosts(self.fields.clone()));
        }
        let was_adopted = entry.is_some_and(|entry| entry.kind == FileKind::Hosts)
            || hosts::names(&text, mirror) == Ok(true);
        if !adopt && !was_adopted {
            return Err(Obstacle::Foreign);
        }
        HostList::parse(&theirs).map_err(unusable)?.admits_mirror(
            &place.registry,
            &beside,
            upstreams,
        )?;
        hosts::adopt(&theirs, mirror, &self.fields).map_err(unusable)?;
        Ok(Edit::Hosts(self.fields.clone()))
    }

    /// A file for `place` that repeats `source`. If the mirror cannot come first in it, `plan` gets the reason.
    fn copy(
        &self,
        source: &RegistryDirectory,
        place: &RegistryDirectory,
        plan: &mut HostFilePlan,
    ) -> Result<Edit, Obstacle> {
        let hides = |why| would_hide(&source.path, why);
        let view = HostView {
            host: &source.host,
            ..self.view
        };
        let text = view
            .base_text(&source.file())
            .map_err(|_| hides("cannot be read from here"))?;
        let beside = source.certificates();
        let Some(text) = text.filter(|text| !text.is_empty()) else {
            return Ok(self.with_mirror(&beside.moved_from(&source.path)));
        };
        let list = HostList::parse(&text)
            .map_err(|_| hides("has an invalid hosts.toml"))?
            .moved_from(&source.path);
        if list.has_headers() {
            return Err(hides("has headers that may be secret"));
        }
        if hosts::names(&text, &self.options.mirror) != Ok(true) {
            match list.admits_mirror(&place.registry, &beside, &self.options.upstreams) {
                Ok(()) => return Ok(self.with_mirror(&list)),
                Err(_) if !list.has_tables() && beside != HostList::default() => {
                    return Err(hides(
                        "has certificates beside a hosts.toml without a [host] table",
                    ));
                }
                Err(obstacle) => plan.left.push((place.clone(), obstacle)),
            }
        }
        Ok(Edit::Own(format!("{}{}", self.heading, list.text(""))))
    }

    fn with_mirror(&self, list: &HostList) -> Edit {
        let table = hosts::table(&self.options.mirror, &self.fields);
        Edit::Own(format!("{}{}", self.heading, list.text(&table)))
    }
}

fn unusable(error: impl std::error::Error + 'static) -> Obstacle {
    Obstacle::Unusable(with_causes(&error))
}

fn would_hide(directory: &Path, why: &str) -> Obstacle {
    Obstacle::Unusable(format!(
        "a new host file would hide {}, which {why}; give each registry its own directory in the one directory of `config_path`",
        directory.display()
    ))
}

/// The directories of registries that exist for more than a file of darner.
pub(super) fn foreign(view: HostView<'_>, hosts_dir: &Path) -> Vec<RegistryDirectory> {
    let is_ours = |directory: &RegistryDirectory| {
        let file = directory.file();
        let names = view.host.list(&directory.path);
        let has_no_more = names
            .iter()
            .all(|name| name == HOSTS_FILE || partial(&file).ends_with(name));
        let is_made = match view.journal.files.get(&file) {
            Some(entry) => entry.directories.contains(&directory.path),
            // Written by a mirror's pod, which keeps no journal.
            None => !names.is_empty(),
        };
        has_no_more && is_made && matches!(view.base(&file), Ok(None))
    };
    let mut directories = HostsRoot::new(view.host, hosts_dir).directories();
    directories.retain(|directory| !is_ours(directory));
    directories
}
