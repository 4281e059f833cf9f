//! The configuration that containerd reads: `config.toml` and the files that it imports. Releases
//! merge them differently, and the settings of plugins have moved between versions of the file
//! format.
//!
//! A file without `version` has no effect. Of imported files, 1.x uses the last section of a
//! plugin, and 2.x merges keys. Up to 2.1, `config_path` has no default. From 2.2 the default is
//! two directories, which the transfer service misreads as one path.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use darner_proto::name::RegistryName;
use toml::{Table, Value};

use crate::edit::{EditError, toml as edit};
use crate::host::{HostRoot, ProgramVersion};
use crate::host_list::host_of;
use crate::plan::PlanError;

pub(crate) const CONFIG: &str = "/etc/containerd/config.toml";
/// The CRI plugin in files without a version.
const BARE: &str = "cri";
/// The CRI plugin in files of version 2.
const CRI: &str = "io.containerd.grpc.v1.cri";
/// The part of the CRI plugin that pulls images, in files of version 3 and later.
const IMAGES: &str = "io.containerd.cri.v1.images";
const TRANSFER: &str = "io.containerd.transfer.v1.local";
/// Has the socket's path in files of version 4.
const GRPC: &str = "io.containerd.server.v1.grpc";
pub(crate) const DOWNLOAD_SLOTS: &str = "max_concurrent_downloads";
pub(crate) const DEFAULT_DOWNLOAD_SLOTS: usize = 3;
const OF_BARE: &edit::Path = &["plugins", BARE, "registry"];
const OF_CRI: &edit::Path = &["plugins", CRI, "registry"];
const OF_IMAGES: &edit::Path = &["plugins", IMAGES, "registry"];
/// Makes containerd remove a layer from its content store once it is unpacked.
/// The settings of the erofs snapshotter and differ that change a layer's file, or its place.
pub(crate) const EROFS_KEYS: [&str; 6] = [
    "default_size",
    "dmverity_mode",
    "enable_dmverity",
    "enable_tar_index",
    "layer_content_caches",
    "mkfs_options",
];
pub(crate) const DISCARD: &str = "discard_unpacked_layers";
const LOCAL_PULL: &str = "use_local_image_pull";
const DISCARD_OF_BARE: &edit::Path = &["plugins", BARE, "containerd"];
const DISCARD_OF_CRI: &edit::Path = &["plugins", CRI, "containerd"];
const DISCARD_OF_IMAGES: &edit::Path = &["plugins", IMAGES];

/// A setting that darner changes, with its new value.
#[derive(Debug, Clone, Copy)]
pub(super) enum ContainerdKey<'a> {
    /// The directory of hosts.toml files.
    ConfigPath(&'a str),
    DiscardUnpackedLayers(bool),
    /// Makes 2.1 and later pull with the CRI's own code, as earlier releases do.
    LocalImagePull,
}

impl ContainerdKey<'_> {
    fn name(self) -> &'static str {
        match self {
            Self::ConfigPath(_) => edit::CONFIG_PATH,
            Self::DiscardUnpackedLayers(_) => DISCARD,
            Self::LocalImagePull => LOCAL_PULL,
        }
    }

    fn value(self) -> Value {
        match self {
            Self::ConfigPath(directory) => directory.into(),
            Self::DiscardUnpackedLayers(discard) => discard.into(),
            Self::LocalImagePull => true.into(),
        }
    }

    /// Its table within the section of the plugin that pulls images.
    fn table(self, rules: MergeRules) -> &'static [&'static str] {
        match (self, rules) {
            (Self::ConfigPath(_), _) => &["registry"],
            (Self::DiscardUnpackedLayers(_), MergeRules::Replace) => &["containerd"],
            (Self::DiscardUnpackedLayers(_) | Self::LocalImagePull, _) => &[],
        }
    }

    /// The tables that can contain it in a file of this version, the best choice first. If the
    /// version is missing, containerd 1.x reads one table and 2.x the other. In version 2, 2.x
    /// converts `discard_unpacked_layers` only beside a table `runtimes`.
    fn tables(self, version: Option<i64>) -> &'static [&'static [&'static edit::Path]] {
        match (self, version) {
            (Self::ConfigPath(_), None | Some(1)) => {
                &[&[OF_BARE, OF_IMAGES], &[OF_BARE], &[OF_IMAGES]]
            }
            (Self::ConfigPath(_), Some(2)) => &[&[OF_CRI]],
            (Self::ConfigPath(_), Some(_)) => &[&[OF_IMAGES]],
            (Self::LocalImagePull, _) => &[&[DISCARD_OF_IMAGES]],
            (_, None | Some(1)) => &[&[DISCARD_OF_BARE, DISCARD_OF_IMAGES]],
            (_, Some(2)) => &[&[DISCARD_OF_CRI, DISCARD_OF_IMAGES]],
            (_, Some(_)) => &[&[DISCARD_OF_IMAGES]],
        }
    }
}

/// How a release of containerd merges its configuration files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MergeRules {
    /// 1.x: a plugin's section replaces the one in earlier files.
    Replace,
    /// 2.0 to 2.2: all files are merged key by key. The result is converted if the last file has
    /// version 2.
    MergeFirst,
    /// 2.3 and later: each file is converted, then they are merged.
    ConvertFirst,
}

#[derive(Debug, Clone)]
struct ConfigFile {
    path: PathBuf,
    text: String,
    table: Table,
}

/// All configuration files in the order in which containerd reads them.
#[derive(Debug, Clone)]
pub(crate) struct ContainerdSettings {
    files: Vec<ConfigFile>,
    /// One for each release that may read the files.
    rules: Vec<MergeRules>,
}

impl MergeRules {
    /// All rules if the version is unknown.
    fn of(version: Option<&ProgramVersion>) -> Vec<Self> {
        match version {
            None => vec![Self::Replace, Self::MergeFirst, Self::ConvertFirst],
            Some(version) if version.major < 2 => vec![Self::Replace],
            Some(version) if version.is_at_least(2, 3) => vec![Self::ConvertFirst],
            Some(_) => vec![Self::MergeFirst],
        }
    }

    /// The section with `registry` after the files are merged.
    fn section(self, files: &[ConfigFile]) -> Table {
        match self {
            Self::Replace => {
                let mut versions = files.iter().filter_map(ConfigFile::version);
                let name = match versions.next_back() {
                    None | Some(1) => BARE,
                    Some(_) => CRI,
                };
                let mut sections = files.iter().rev();
                match sections.find_map(|file| file.plugins().remove(name)) {
                    Some(Value::Table(section)) => section,
                    _ => Table::new(),
                }
            }
            Self::MergeFirst => {
                let mut plugins = Table::new();
                for file in files {
                    merge(&mut plugins, file.renamed());
                }
                if files.last().and_then(ConfigFile::version) == Some(2) {
                    convert(&mut plugins);
                }
                section(&plugins, IMAGES)
            }
            Self::ConvertFirst => {
                let mut plugins = Table::new();
                for file in files {
                    let mut converted = file.renamed();
                    if file.version().is_none_or(|version| version < 3) {
                        convert(&mut converted);
                    }
                    merge(&mut plugins, converted);
                }
                section(&plugins, IMAGES)
            }
        }
    }
}

impl ConfigFile {
    fn new(path: PathBuf, text: String) -> Result<Self, PlanError> {
        match text.parse() {
            Ok(table) => Ok(Self { path, text, table }),
            Err(error) => Err(PlanError::Edit {
                path,
                why: EditError::broken("TOML", error),
            }),
        }
    }

    fn with_key(&self, tables: &[&edit::Path], key: ContainerdKey<'_>) -> Result<Self, PlanError> {
        let text = edit::set(&self.text, tables, key.name(), &key.value());
        let text = text.map_err(|why| PlanError::Edit {
            path: self.path.clone(),
            why,
        })?;
        Self::new(self.path.clone(), text)
    }

    /// `None` for files without a version, which have the format of version 1.
    fn version(&self) -> Option<i64> {
        let version = self.table.get("version").and_then(Value::as_integer);
        version.filter(|version| *version != 0)
    }

    fn plugins(&self) -> Table {
        section(&self.table, "plugins")
    }

    /// The plugins by their names in version 2.
    fn renamed(&self) -> Table {
        let mut plugins = self.plugins();
        if self.version().is_none_or(|version| version == 1)
            && let Some(cri) = plugins.remove(BARE)
        {
            plugins.insert(CRI.to_owned(), cri);
        }
        plugins
    }

    fn list(&self, key: &str) -> impl Iterator<Item = &str> {
        let items = self.table.get(key).and_then(Value::as_array);
        items.into_iter().flatten().filter_map(Value::as_str)
    }
}

fn section(table: &Table, name: &str) -> Table {
    let section = table.get(name).and_then(Value::as_table);
    section.cloned().unwrap_or_default()
}

fn is_empty(value: &Value) -> bool {
    value.as_str() == Some("") || value.as_table().is_some_and(Table::is_empty)
}

/// Migrates a section of version 2 as containerd does: `registry` is replaced as a whole.
fn convert(plugins: &mut Table) {
    let (mut cri, mut images) = (section(plugins, CRI), section(plugins, IMAGES));
    images.extend(cri.remove_entry("registry"));
    let mut containerd = section(&cri, "containerd");
    if containerd.contains_key("runtimes") {
        images.extend(containerd.remove_entry(DISCARD));
    }
    plugins.insert(IMAGES.to_owned(), images.into());
}

/// Merges key by key; the later value wins, even if it is empty.
fn merge(into: &mut Table, from: Table) {
    for (key, value) in from {
        if let (Some(Value::Table(existing)), Value::Table(more)) = (into.get_mut(&key), &value) {
            merge(existing, more.clone());
        } else {
            into.insert(key, value);
        }
    }
}

impl ContainerdSettings {
    /// `read` returns the text of a file, or `None` if it does not exist.
    pub(crate) fn read(
        host: &HostRoot,
        version: Option<&ProgramVersion>,
        read: impl Fn(&Path) -> Result<Option<String>, PlanError>,
    ) -> Result<Self, PlanError> {
        Self::read_from(Path::new(CONFIG), host, version, read)
    }

    /// Like [`Self::read`], with the main file at `config`.
    pub(crate) fn read_from(
        config: &Path,
        host: &HostRoot,
        version: Option<&ProgramVersion>,
        read: impl Fn(&Path) -> Result<Option<String>, PlanError>,
    ) -> Result<Self, PlanError> {
        let mut files: Vec<ConfigFile> = Vec::new();
        let mut pending = VecDeque::from([config.to_owned()]);
        while let Some(path) = pending.pop_front() {
            if files.iter().any(|file| file.path == path) {
                continue;
            }
            let text = match read(&path)? {
                Some(text) => text,
                None if files.is_empty() => new_file(version),
                None => continue,
            };
            let file = ConfigFile::new(path, text)?;
            for pattern in file.list("imports") {
                pending.extend(matching(host, &file.path, pattern)?);
            }
            files.push(file);
        }
        let mut rules = MergeRules::of(version);
        let is_late = |file: &ConfigFile| file.version().is_some_and(|version| version > 2);
        if version.is_none() && files.iter().any(is_late) {
            // containerd 1.x does not support these files.
            rules.retain(|rules| *rules != MergeRules::Replace);
        }
        Ok(Self { files, rules })
    }

    pub(crate) fn tables(&self) -> impl Iterator<Item = &Table> {
        self.files.iter().map(|file| &file.table)
    }

    /// Whether the CRI plugin, which pulls images for Kubernetes and `crictl`, is disabled.
    pub(crate) fn is_cri_disabled(&self) -> bool {
        let mut disabled = self
            .files
            .iter()
            .flat_map(|file| file.list("disabled_plugins"));
        disabled.any(|plugin| [BARE, CRI, IMAGES].contains(&plugin))
    }

    /// The plugin's `registry` settings. Fails if releases that may read these files disagree on
    /// them.
    fn registry(&self) -> Result<Table, PlanError> {
        let mut registries = self.rules.iter().map(|rules| {
            let mut registry = section(&rules.section(&self.files), "registry");
            registry.retain(|_, value| !is_empty(value));
            registry
        });
        let first = registries.next().unwrap_or_default();
        if registries.all(|other| other == first) {
            return Ok(first);
        }
        Err(refused(
            "containerd 1.x and 2.x read it differently, together with the files that it imports; run this on \
             the host itself, where the version of containerd is known",
        ))
    }

    /// The directories of hosts.toml files in their order; none if they are not configured.
    pub(super) fn directories(&self) -> Result<Vec<PathBuf>, PlanError> {
        let registry = self.registry()?;
        let path = registry.get("config_path").and_then(Value::as_str);
        let parts = path.into_iter().flat_map(|path| path.split(':'));
        let parts = parts.filter(|part| !part.is_empty());
        Ok(parts.map(PathBuf::from).collect())
    }

    /// The longest list of directories that any release reads in these files.
    pub(crate) fn most_directories(&self) -> Vec<PathBuf> {
        let lists = self.rules.iter().filter_map(|&rules| {
            Self {
                files: self.files.clone(),
                rules: vec![rules],
            }
            .directories()
            .ok()
        });
        lists.max_by_key(Vec::len).unwrap_or_default()
    }

    /// Whether containerd reads every directory of a list. Its transfer service does not. From 2.1
    /// it pulls with that service, unless a setting needs the older code.
    pub(super) fn reads_lists(&self, version: Option<&ProgramVersion>) -> bool {
        version.is_some_and(|version| !version.is_at_least(2, 1))
            || self.rules.iter().all(|rules| self.pulls_itself(*rules))
    }

    /// Whether a setting makes the CRI pull with its own code instead of the transfer service.
    fn pulls_itself(&self, rules: MergeRules) -> bool {
        let images = rules.section(&self.files);
        let registry = section(&images, "registry");
        let defaults = [
            (LOCAL_PULL, Value::from(false)),
            (DISCARD, false.into()),
            ("disable_snapshot_annotations", true.into()),
            ("image_pull_with_sync_fs", false.into()),
            (DOWNLOAD_SLOTS, 3.into()),
        ];
        rules == MergeRules::Replace
            || defaults
                .iter()
                .any(|(key, default)| images.get(*key).is_some_and(|it| it != default))
            || ["configs", "auths"]
                .iter()
                .any(|key| !section(&registry, key).is_empty())
    }

    /// The setting, if any, that keeps the CRI plugin from loading once there is a directory of
    /// hosts.toml files.
    pub(super) fn excluding(&self) -> Result<Option<&'static str>, PlanError> {
        let registry = self.registry()?;
        let configs = section(&registry, "configs");
        let mut configs = configs.values();
        Ok(if !section(&registry, "mirrors").is_empty() {
            Some("registry.mirrors")
        } else if self.rules.contains(&MergeRules::Replace)
            && configs.any(|config| config.get("tls").is_some())
        {
            Some("registry.configs.*.tls")
        } else {
            None
        })
    }

    /// The hosts for which any file has a login. A pod's copy of the files has these tables without
    /// their values.
    pub(super) fn logins(&self) -> Vec<RegistryName> {
        let mut hosts = Vec::new();
        for plugins in self.files.iter().map(ConfigFile::plugins) {
            for name in [BARE, CRI, IMAGES] {
                let registry = section(&section(&plugins, name), "registry");
                let mut configs = section(&registry, "configs");
                configs.retain(|_, config| config.get("auth").is_some());
                let auths = section(&registry, "auths");
                let urls = configs.keys().chain(auths.keys());
                hosts.extend(urls.filter_map(|url| host_of(url).parse::<RegistryName>().ok()));
            }
        }
        hosts.sort_by(|one, other| one.as_str().cmp(other.as_str()));
        hosts.dedup();
        hosts
    }

    /// The directory with containerd's data, if it is configured.
    pub(crate) fn root(&self) -> Option<&str> {
        let roots = self
            .tables()
            .filter_map(|table| table.get("root")?.as_str());
        roots.filter(|root| !root.is_empty()).last()
    }

    /// The path of containerd's socket, if it is configured.
    pub(crate) fn socket(&self) -> Option<&str> {
        let paths = self.tables().flat_map(|table| {
            let plugin = table.get("plugins").and_then(|it| it.get(GRPC));
            [table.get("grpc"), plugin]
                .into_iter()
                .filter_map(|it| it?.get("address")?.as_str())
        });
        paths.filter(|path| !path.is_empty()).last()
    }

    /// `max_concurrent_downloads` for the CRI's pulls in containerd 2.1 and later; `usize::MAX` if
    /// there is no limit.
    pub(crate) fn download_slots(&self) -> usize {
        let slots_in = |section: &Table| {
            let slots = section.get(DOWNLOAD_SLOTS)?.as_integer()?;
            Some(
                usize::try_from(slots)
                    .ok()
                    .filter(|it| *it > 0)
                    .unwrap_or(usize::MAX),
            )
        };
        let of_plugins = |names: &[&str]| {
            let sections = self
                .files
                .iter()
                .flat_map(|file| names.iter().map(|name| section(&file.plugins(), name)));
            sections.filter_map(|it| slots_in(&it)).min()
        };
        let of_cri = of_plugins(&[BARE, CRI, IMAGES]).unwrap_or(DEFAULT_DOWNLOAD_SLOTS);
        let of_transfer = of_plugins(&[TRANSFER]).unwrap_or(DEFAULT_DOWNLOAD_SLOTS);
        // Releases differ in which keys of older formats they convert, so such a key may select the
        // CRI's own code.
        let has_old_keys = self.files.iter().any(|file| {
            [BARE, CRI]
                .iter()
                .any(|it| file.plugins().contains_key(*it))
        });
        let rules = self.rules.iter().filter(|it| **it != MergeRules::Replace);
        let slots = rules.map(|rules| match (self.pulls_itself(*rules), has_old_keys) {
            (true, _) => of_cri,
            (false, true) => of_cri.min(of_transfer),
            (false, false) => of_transfer,
        });
        slots.min().unwrap_or(of_cri)
    }

    /// The configuration with `key` set in one of its files, and all other settings as before.
    pub(super) fn with(&self, key: ContainerdKey<'_>) -> Result<Self, PlanError> {
        let sections = |files: &[ConfigFile]| -> Vec<_> {
            let rules = self.rules.iter();
            rules.map(|rules| rules.section(files)).collect()
        };
        let before = sections(&self.files);
        let mut wanted = before.clone();
        for (section, rules) in wanted.iter_mut().zip(&self.rules) {
            if !matches!(
                (key, rules),
                (ContainerdKey::LocalImagePull, MergeRules::Replace)
            ) {
                edit::with_key(section, key.table(*rules), key.name(), &key.value());
            }
        }
        if wanted == before {
            return Ok(self.clone());
        }
        let candidates = self.files.iter().enumerate().flat_map(|(number, file)| {
            let tables = key.tables(file.version()).iter();
            tables.map(move |tables| (number, *tables))
        });
        let mut fault = None;
        for (number, tables) in candidates {
            let mut changed = self.clone();
            match self.files[number].with_key(tables, key) {
                Ok(file) => changed.files[number] = file,
                Err(error) => {
                    fault.get_or_insert(error);
                    continue;
                }
            }
            if sections(&changed.files) == wanted {
                return Ok(changed);
            }
        }
        Err(fault.unwrap_or_else(|| {
            refused(format!(
                "`{}` cannot be added to it or to the files that it imports without changing other \
                 settings; set it by hand, and run this again",
                key.name()
            ))
        }))
    }

    /// The files that differ from those of `before`, with their new text.
    pub(super) fn changed_files(self, before: &Self) -> Vec<(PathBuf, String)> {
        let files = self.files.into_iter().zip(&before.files);
        let changed = files.filter(|(new, old)| new.text != old.text);
        changed.map(|(new, _)| (new.path, new.text)).collect()
    }
}

/// A config file with only its tables, switches and numbers, and the texts that a mirror's pod
/// reads. Any other text may be a credential. `None` if it is not TOML.
pub(crate) fn redacted_config(text: &str) -> Option<String> {
    fn redact(name: &str, table: &mut Table) {
        table.retain(|key, value| match value {
            Value::Table(inner) => {
                redact(key, inner);
                true
            }
            Value::Boolean(_) | Value::Integer(_) => true,
            _ if matches!((name, key), ("", "root") | ("grpc" | GRPC, "address")) => true,
            _ if EROFS_KEYS.contains(&key) => true,
            _ => [edit::CONFIG_PATH, "imports", "snapshotter", "type"].contains(&key),
        });
    }
    let mut table = text.parse().ok()?;
    redact("", &mut table);
    Some(table.to_string())
}

fn new_file(version: Option<&ProgramVersion>) -> String {
    let form = match version {
        Some(version) if version.major >= 2 => 3,
        _ => 2,
    };
    format!("version = {form}\n")
}

/// An error of the configuration as a whole.
pub(super) fn refused(why: impl Into<String>) -> PlanError {
    PlanError::Edit {
        path: CONFIG.into(),
        why: EditError::Shape(why.into()),
    }
}

/// The files that an import in `parent` refers to. The file name may contain `*`.
fn matching(host: &HostRoot, parent: &Path, import: &str) -> Result<Vec<PathBuf>, PlanError> {
    let path = parent.parent().unwrap_or(parent).join(import);
    let is_pattern = |text: &str| text.contains(['*', '?', '[', '\\']);
    let (Some(directory), Some(name)) = (
        path.parent(),
        path.file_name().and_then(|name| name.to_str()),
    ) else {
        return Ok(Vec::new());
    };
    if !is_pattern(import) {
        return Ok(vec![path]);
    }
    let parts: Vec<_> = name.split('*').collect();
    if parts.iter().any(|part| is_pattern(part)) || directory.to_str().is_none_or(is_pattern) {
        return Err(PlanError::Edit {
            path: parent.to_owned(),
            why: EditError::Shape(format!(
                "it imports files by a pattern that darner does not support, {import:?}; list them, or use `*` in \
                 the file's name only"
            )),
        });
    }
    let names = host.list(directory).into_iter();
    let names = names.filter(|name| matches_glob(name, &parts));
    Ok(names.map(|name| directory.join(name)).collect())
}

/// Whether `name` consists of these parts with any text between them.
fn matches_glob(name: &str, parts: &[&str]) -> bool {
    let [first, middle @ .., last] = parts else {
        return parts == [name];
    };
    let inner = name
        .strip_prefix(first)
        .and_then(|rest| rest.strip_suffix(last));
    let Some(mut rest) = inner else {
        return false;
    };
    middle.iter().all(|part| match rest.split_once(part) {
        Some((_, after)) => {
            rest = after;
            true
        }
        None => false,
    })
}

#[cfg(test)]
mod tests;
