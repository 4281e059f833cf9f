//! Reads files, program versions and processes of the host, and changes nothing.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use darner_service::clock::system_time;

use crate::edit::line_endings::without_mark;

/// Larger files are refused: no runtime has a configuration of this size.
const MAX_FILE: u64 = 1 << 20;
/// The kernel's limit for one path.
const MAX_LINKS: usize = 40;
/// The index of the start time among the fields of /proc/PID/stat after the name.
const START_TIME: usize = 19;
const OTHERS_WRITE: u32 = 0o002;
/// The sticky bit: users can replace only their own files in the directory.
const STICKY: u32 = 0o1000;
/// Relative to the root.
const PROGRAMS: [&str; 6] = [
    "/usr/local/bin",
    "/usr/local/sbin",
    "/usr/bin",
    "/usr/sbin",
    "/bin",
    "/opt/bin",
];

/// The running host, or a directory with a host's files, such as an image that is being built.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostRoot {
    root: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileState {
    pub(crate) bytes: Vec<u8>,
    pub(crate) mode: u32,
    pub(crate) user: u32,
    pub(crate) group: u32,
}

/// Why a file cannot be read, or not safely.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    /// A directory, socket or the like.
    #[error("{0} is not a regular file; replace it by one")]
    Special(PathBuf),
    /// A symbolic link that is not safe to follow.
    #[error("{path} is a symbolic link that {why}; replace it by the file that it should point to")]
    SymbolicLink { path: PathBuf, why: String },
    #[error(
        "{0} was left as it is: it is larger than {MAX_FILE} bytes, the limit for configuration files"
    )]
    Large(PathBuf),
    /// For example UTF-16, as some Windows programs write.
    #[error("{0} is not UTF-8 text; save it as UTF-8")]
    NotText(PathBuf),
    #[error("{path} cannot be read")]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// A symbolic link in the path of a file.
#[derive(Debug)]
struct SymbolicLink {
    path: PathBuf,
    leads_to: PathBuf,
}

impl SymbolicLink {
    fn error(&self, why: &str) -> HostError {
        HostError::SymbolicLink {
            path: self.path.clone(),
            why: format!("points to {}, {why}", self.leads_to.display()),
        }
    }
}

impl FileState {
    /// A new file that all users can read, owned by the current user.
    pub(crate) fn new(text: &str) -> Self {
        Self {
            bytes: text.as_bytes().to_vec(),
            mode: 0o644,
            user: rustix::process::geteuid().as_raw(),
            group: rustix::process::getegid().as_raw(),
        }
    }

    pub(crate) fn with_text(&self, text: &str) -> Self {
        Self {
            bytes: text.as_bytes().to_vec(),
            ..self.clone()
        }
    }
}

impl HostRoot {
    pub fn new(root: PathBuf) -> Self {
        Self { root }
    }

    /// Whether the root is `/`.
    pub fn is_running(&self) -> bool {
        self.root == Path::new("/")
    }

    /// The path for this process of a file on the host. Below another root, links are resolved
    /// relative to that root and never lead out of it.
    pub(crate) fn resolve(&self, path: &Path) -> PathBuf {
        if self.is_running() {
            return path.to_owned();
        }
        // A loop of links leads nowhere; neither does this path, which no file can have.
        self.follow(&self.root, path, &mut Vec::new())
            .unwrap_or_else(|_| self.root.join("\0"))
    }

    /// Like [`HostRoot::resolve`], but for writing: resolves links, so that the file is replaced
    /// and not the link, and refuses links that other users could redirect.
    pub(crate) fn resolve_for_write(&self, path: &Path) -> Result<PathBuf, HostError> {
        let mut links = Vec::new();
        let resolved = self.follow(&self.root, path, &mut links)?;
        for link in links {
            let parents = link.leads_to.ancestors().skip(1);
            let mut parents = parents.take_while(|directory| *directory != self.root);
            let open = parents.find(|directory| is_open_to_others(directory));
            if fs::symlink_metadata(&link.leads_to).is_err() {
                return Err(link.error("which does not exist"));
            } else if let Some(open) = open {
                let open = open.display();
                return Err(link.error(&format!("and users other than root can write to {open}")));
            }
        }
        Ok(resolved)
    }

    /// The host's own name for a file once all links are resolved, and each of these links with its
    /// target.
    pub(crate) fn trace(&self, path: &Path) -> Option<(PathBuf, Vec<(PathBuf, PathBuf)>)> {
        let mut links = Vec::new();
        let resolved = self.follow(&self.root, path, &mut links).ok()?;
        let on_host =
            |path: &Path| Path::new("/").join(path.strip_prefix(&self.root).unwrap_or(path));
        let links = links
            .iter()
            .map(|it| (on_host(&it.path), on_host(&it.leads_to)));
        Some((on_host(&resolved), links.collect()))
    }

    /// Resolves `path` from the directory `from`, and adds the links on the way to `links`.
    fn follow(
        &self,
        from: &Path,
        path: &Path,
        links: &mut Vec<SymbolicLink>,
    ) -> Result<PathBuf, HostError> {
        let mut resolved = from.to_owned();
        for part in path.components() {
            match part {
                Component::RootDir => resolved.clone_from(&self.root),
                Component::ParentDir if resolved != self.root => drop(resolved.pop()),
                Component::Normal(name) => resolved = self.enter(&resolved, name, links)?,
                Component::ParentDir | Component::CurDir | Component::Prefix(_) => {}
            }
        }
        Ok(resolved)
    }

    /// Resolves one component of a path.
    fn enter(
        &self,
        directory: &Path,
        name: &OsStr,
        links: &mut Vec<SymbolicLink>,
    ) -> Result<PathBuf, HostError> {
        let path = directory.join(name);
        let Ok(target) = fs::read_link(&path) else {
            return Ok(path);
        };
        let link = SymbolicLink {
            path,
            leads_to: target.clone(),
        };
        if links.len() == MAX_LINKS {
            return Err(link.error("in a loop"));
        }
        let number = links.len();
        links.push(link);
        let resolved = self.follow(directory, &target, links)?;
        links[number].leads_to.clone_from(&resolved);
        Ok(resolved)
    }

    /// Reads a file that may be written later; `None` if it does not exist.
    pub(crate) fn read(&self, path: &Path) -> Result<Option<FileState>, HostError> {
        let resolved = self.resolve_for_write(path)?;
        let failed = |source| HostError::Read {
            path: path.to_owned(),
            source,
        };
        let found = match fs::symlink_metadata(&resolved) {
            Ok(found) => found,
            Err(error) if is_absent(&error) => return Ok(None),
            Err(error) => return Err(failed(error)),
        };
        if !found.is_file() {
            return Err(HostError::Special(path.to_owned()));
        }
        if found.len() > MAX_FILE {
            return Err(HostError::Large(path.to_owned()));
        }
        Ok(Some(FileState {
            bytes: fs::read(&resolved).map_err(failed)?,
            mode: found.mode() & 0o7777,
            user: found.uid(),
            group: found.gid(),
        }))
    }

    /// The text of [`HostRoot::read`].
    pub(crate) fn read_text(&self, path: &Path) -> Result<Option<String>, HostError> {
        let text = self.read(path)?.map(|file| String::from_utf8(file.bytes));
        text.transpose()
            .map_err(|_| HostError::NotText(path.to_owned()))
    }

    /// Reads a file that is only inspected; `None` if it cannot be read.
    pub(crate) fn text(&self, path: impl AsRef<Path>) -> Option<String> {
        let resolved = self.resolve(path.as_ref());
        // A pipe or a device would never end.
        let found = fs::metadata(&resolved).ok()?;
        let is_readable = found.is_file() && found.len() <= MAX_FILE;
        let text = is_readable.then(|| fs::read_to_string(&resolved).ok())??;
        Some(without_mark(&text).to_owned())
    }

    pub(crate) fn exists(&self, path: impl AsRef<Path>) -> bool {
        self.resolve(path.as_ref()).exists()
    }

    /// The sorted names in a directory; none if it cannot be listed.
    pub(crate) fn list(&self, directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(self.resolve(directory)).into_iter().flatten();
        let mut names: Vec<_> = entries
            .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
            .collect();
        names.sort();
        names
    }

    pub(crate) fn program(&self, name: &str) -> Option<PathBuf> {
        let mut paths = PROGRAMS
            .iter()
            .map(|directory| Path::new(directory).join(name));
        paths.find(|path| self.exists(path))
    }

    /// The version that a program reports. Programs below another root are not run.
    pub(crate) fn version(&self, name: &str) -> Option<ProgramVersion> {
        if !self.is_running() {
            return None;
        }
        let mut command = Command::new(self.program(name)?);
        let command = command.arg("--version").stdin(Stdio::null());
        let printed = command.output().ok()?;
        ProgramVersion::find(&String::from_utf8_lossy(&printed.stdout))
    }

    /// The running processes with this name, without those in containers; none below another root.
    pub(crate) fn processes(&self, name: &str) -> Vec<i32> {
        if !self.is_running() {
            return Vec::new();
        }
        let numbers = self.list(Path::new("/proc")).into_iter();
        let pids = numbers.filter_map(|number| number.parse().ok());
        pids.filter(|pid| is_process(*pid, name)).collect()
    }

    pub(crate) fn started(&self, pid: i32) -> Option<SystemTime> {
        let stat = self.text(format!("/proc/{pid}/stat"))?;
        // The name in parentheses may contain any character.
        let (_, fields) = stat.rsplit_once(") ")?;
        let ticks: u64 = fields.split(' ').nth(START_TIME)?.parse().ok()?;
        let started = Duration::from_millis(ticks * 1000 / rustix::param::clock_ticks_per_second());
        // `btime` in /proc/stat has whole seconds only. A runtime that is restarted within a second
        // of a change would seem to be older than the change.
        let uptime = self.text("/proc/uptime")?;
        let uptime = uptime.split(' ').next()?.parse().ok()?;
        let uptime = Duration::try_from_secs_f64(uptime).ok()?;
        system_time().checked_sub(uptime.saturating_sub(started))
    }
}

fn is_process(pid: i32, name: &str) -> bool {
    let printed = fs::read_to_string(format!("/proc/{pid}/comm"));
    printed.is_ok_and(|printed| printed.trim() == name)
        && namespace_depth(&pid.to_string()) == namespace_depth("self")
}

/// A process has one id in its PID namespace, and one in each namespace above that.
fn namespace_depth(process: &str) -> Option<usize> {
    let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    let ids = status.lines().find_map(|it| it.strip_prefix("NSpid:"))?;
    Some(ids.split_whitespace().count())
}

/// Whether a user other than root and the current one can replace files in a directory.
fn is_open_to_others(directory: &Path) -> bool {
    let Ok(found) = fs::metadata(directory) else {
        return true;
    };
    let mine = rustix::process::geteuid().as_raw();
    let is_shared = found.mode() & OTHERS_WRITE != 0 && found.mode() & STICKY == 0;
    is_shared || ![0, mine].contains(&found.uid())
}

fn is_absent(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
    )
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProgramVersion {
    pub(crate) major: u32,
    pub(crate) minor: u32,
    pub(crate) text: String,
}

impl ProgramVersion {
    /// The first word of a program's output that is a version.
    pub(crate) fn find(printed: &str) -> Option<Self> {
        printed.split_whitespace().find_map(|word| {
            let text = word.trim_start_matches('v').trim_end_matches(',');
            let mut parts = text.split('.');
            let major = parts.next()?.parse().ok()?;
            let minor = parts.next()?;
            let digits = minor.find(|byte: char| !byte.is_ascii_digit());
            let minor = minor[..digits.unwrap_or(minor.len())].parse().ok()?;
            Some(Self {
                major,
                minor,
                text: text.to_owned(),
            })
        })
    }

    pub(crate) fn patch(&self) -> Option<u32> {
        let mut numbers = self.text.split(|byte: char| !byte.is_ascii_digit());
        numbers.nth(2)?.parse().ok()
    }

    pub(crate) fn is_at_least(&self, major: u32, minor: u32) -> bool {
        (self.major, self.minor) >= (major, minor)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn versions_are_parsed_from_program_output() {
        for (printed, major, minor) in [
            (
                "containerd github.com/containerd/containerd 1.6.20~ds1 1.6.20~ds1-1+b1",
                1,
                6,
            ),
            (
                "containerd github.com/containerd/containerd/v2 v2.1.4 abc",
                2,
                1,
            ),
            ("Docker version 20.10.24+dfsg1, build 297e128", 20, 10),
            ("podman version 4.3.1", 4, 3),
            ("crio version 1.30.0\nGitCommit: x", 1, 30),
            ("k3s version v1.31.4+k3s1 (a562d090)", 1, 31),
        ] {
            let version = ProgramVersion::find(printed).unwrap();
            assert_eq!((version.major, version.minor), (major, minor), "{printed}");
        }
        assert_eq!(ProgramVersion::find("no version here"), None);
    }

    #[test]
    fn a_pipe_is_not_waited_for() {
        use rustix::fs::{CWD, FileType, Mode, mknodat};
        let root = tempfile::tempdir().unwrap();
        let pipe = root.path().join("pipe");
        mknodat(CWD, pipe, FileType::Fifo, Mode::RUSR, 0).unwrap();
        assert_eq!(HostRoot::new(root.path().to_owned()).text("/pipe"), None);
    }

    /// The clock's resolution is 10 ms.
    #[test]
    fn process_start_time_is_later_than_earlier_events() {
        let before = system_time() - Duration::from_millis(20);
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let host = HostRoot::new(PathBuf::from("/"));
        let started = host.started(i32::try_from(child.id()).unwrap());
        child.kill().unwrap();
        child.wait().unwrap();
        let (started, after) = (started.unwrap(), system_time());
        assert!(before < started && started <= after, "{started:?}");
    }

    /// A host's root directory, and a directory outside with a file that must not change.
    fn roots() -> (tempfile::TempDir, tempfile::TempDir, HostRoot) {
        let [root, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        fs::write(outside.path().join("daemon.json"), "outside").unwrap();
        fs::create_dir_all(root.path().join("etc/docker")).unwrap();
        let host = HostRoot::new(root.path().to_owned());
        (root, outside, host)
    }

    #[test]
    fn a_link_leads_to_the_file_that_the_host_would_find() {
        let (root, _outside, host) = roots();
        let path = Path::new("/etc/docker/daemon.json");
        fs::create_dir_all(root.path().join("srv/conf")).unwrap();
        let file = root.path().join("srv/conf/docker.json");
        fs::write(&file, "{}").unwrap();
        symlink("/srv/./conf", root.path().join("srv/now")).unwrap();
        for target in [
            "/srv/conf/docker.json",
            "../../srv/now/docker.json",
            "../../../../../../../srv/conf/docker.json",
        ] {
            let link = root.path().join("etc/docker/daemon.json");
            symlink(target, &link).unwrap();
            assert_eq!(host.resolve_for_write(path).unwrap(), file, "{target}");
            assert_eq!(host.read(path).unwrap().unwrap().bytes, b"{}");
            assert_eq!(host.text(path).as_deref(), Some("{}"));
            fs::remove_file(link).unwrap();
        }
    }

    #[test]
    fn no_link_leads_out_of_the_root_or_nowhere() {
        let (root, outside, host) = roots();
        let path = Path::new("/etc/docker/daemon.json");
        let link = root.path().join("etc/docker/daemon.json");
        for target in [outside.path().join("daemon.json"), link.clone()] {
            symlink(target, &link).unwrap();
            let read = host.read(path);
            assert!(
                matches!(read, Err(HostError::SymbolicLink { .. })),
                "{read:?}"
            );
            assert_eq!(host.text(path), None);
            assert!(!host.exists(path));
            fs::remove_file(&link).unwrap();
        }
        fs::remove_dir(root.path().join("etc/docker")).unwrap();
        symlink(outside.path(), root.path().join("etc/docker")).unwrap();
        let read = host.read(path);
        assert!(
            matches!(read, Err(HostError::SymbolicLink { .. })),
            "{read:?}"
        );
        assert_eq!(host.text(path), None);
        let up = host.resolve_for_write(Path::new("/etc/../../x")).unwrap();
        assert_eq!(up, root.path().join("x"));
        assert_eq!(host.read(Path::new("/etc/absent/file")).unwrap(), None);
    }

    #[test]
    fn a_link_into_a_directory_of_other_users_is_refused() {
        let (root, _outside, host) = roots();
        let shared = root.path().join("shared");
        fs::create_dir(&shared).unwrap();
        fs::write(shared.join("daemon.json"), "{}").unwrap();
        let link = root.path().join("etc/docker/daemon.json");
        symlink("/shared/daemon.json", link).unwrap();
        let read = |mode| {
            fs::set_permissions(&shared, fs::Permissions::from_mode(mode)).unwrap();
            host.read(Path::new("/etc/docker/daemon.json"))
        };
        assert!(read(0o755).is_ok());
        let refused = read(0o777).unwrap_err().to_string();
        assert!(refused.contains("other than root"), "{refused}");
        assert!(read(0o1777).is_ok());
    }
}
