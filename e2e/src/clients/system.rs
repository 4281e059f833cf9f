//! The Debian release whose programs a test runs: this machine's, or a newer one that e2e/install
//! has unpacked.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::network::netns;
use crate::{machine, process};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Release {
    /// Debian 12, which this machine runs.
    Bookworm,
    /// Debian 13.
    Trixie,
    /// The next release, which is in development.
    Forky,
}

impl Release {
    /// The releases that a test is repeated with, the oldest first: this machine's, and in
    /// `./test all` the newer ones.
    pub fn tested() -> Vec<Self> {
        if machine::is_full_run() {
            vec![Self::Bookworm, Self::Trixie, Self::Forky]
        } else {
            vec![Self::Bookworm]
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Bookworm => "bookworm",
            Self::Trixie => "trixie",
            Self::Forky => "forky",
        }
    }
}

/// The programs of a release, in a mount namespace where the test's own files and sockets have
/// their usual paths.
#[derive(Debug, Clone)]
pub struct System {
    release: Release,
    hosts: Option<PathBuf>,
    files: Option<PathBuf>,
    /// The process whose namespaces are entered instead.
    process: Option<u32>,
    /// Replaces the release's own.
    dockerd: Option<PathBuf>,
}

/// Enters this machine's system. Arguments: a hosts file, the directory of [`System::with_files`]
/// or an empty string, the program and its arguments.
const ENTER_HOST: &str = r#"
    hosts=$1 files=$2
    shift 2
    cd /
"#;
/// Enters the system in the directory given as the third argument, which is followed by the build
/// directory, the temporary directory, and another dockerd or an empty string.
const ENTER_RELEASE: &str = r#"
    hosts=$1 files=$2 root=$3 target=$4 temporary=$5 dockerd=$6
    shift 6
    mount --bind "$root" "$root"
    cd "$root"
    [ -z "$dockerd" ] || mount --bind "$dockerd" usr/sbin/dockerd
    for directory in proc sys dev; do mount --rbind /$directory $directory; done
    mkdir -p ".$target" ".$temporary"
    # In this order, since the second may lie in the first, and has the file systems that tests mount.
    mount --bind "$temporary" ".$temporary"
    mount --rbind "$target" ".$target"
    # No link to /run here. Each containerd 2 needs its own /var/run/nri/nri.sock.
    mkdir -p var/run
    mount -t tmpfs tmpfs var/run
"#;
/// Gives the entered system its own files and sockets.
const OWN_FILES: &str = r#"
    mount -t tmpfs tmpfs run
    for directory in etc/docker etc/nerdctl; do
        mkdir -p $directory
        mount -t tmpfs tmpfs $directory
    done
    if [ -n "$files" ]; then
        for directory in etc/containerd etc/containers etc/docker var/lib; do
            [ -d "$files/$directory" ] || continue
            mkdir -p $directory
            mount --bind "$files/$directory" $directory
        done
    fi
    mount --bind "$hosts" etc/hosts
"#;

impl System {
    /// This machine's system, without a namespace.
    pub const fn here() -> Self {
        Self {
            release: Release::Bookworm,
            hosts: None,
            files: None,
            process: None,
            dockerd: None,
        }
    }

    /// This machine's system, with the network and the mounts of `process`.
    pub fn of_process(process: u32) -> Self {
        Self {
            process: Some(process),
            ..Self::here()
        }
    }

    /// A release's system, with the host names of the file `hosts`.
    pub fn of(release: Release, hosts: &Path) -> Self {
        Self {
            release,
            hosts: Some(hosts.to_owned()),
            ..Self::here()
        }
    }

    /// The newest release with Docker 29. Reports the test as skipped if e2e/install has not built
    /// that, which needs Go.
    pub fn with_docker_29(hosts: &Path) -> Option<Self> {
        let dockerd = machine::target().ok()?.join("tools/docker-29/dockerd");
        if !dockerd.exists() {
            darner_mock::report_skipped("Docker 29");
            return None;
        }
        Some(Self {
            dockerd: Some(dockerd),
            ..Self::of(Release::Forky, hosts)
        })
    }

    /// The same with the runtimes' settings in `root`, which stands for a host's `/`. Only
    /// etc/containerd, etc/containers, etc/docker and var/lib are used, if they exist.
    pub fn with_files(&self, root: &Path) -> Self {
        Self {
            files: Some(root.to_owned()),
            ..self.clone()
        }
    }

    pub(crate) fn release(&self) -> Release {
        self.release
    }

    /// A command for `program`, which is found by its usual name.
    pub fn command(&self, program: &str) -> Result<Command> {
        if let Some(process) = self.process {
            let mut command = netns::enter(process)?;
            command.arg(machine::required_tool(program)?);
            return Ok(command);
        }
        let Some(hosts) = &self.hosts else {
            return Ok(Command::new(machine::required_tool(program)?));
        };
        let mut command = Command::new(machine::required_tool("unshare")?);
        command.args(["--mount", "--propagation", "private", "sh", "-ec"]);
        let files = self.files.as_deref().unwrap_or(Path::new(""));
        if self.release == Release::Bookworm {
            command.arg(format!("{ENTER_HOST}{OWN_FILES}exec \"$@\""));
            command.arg("sh").arg(hosts).arg(files);
            command.arg(machine::required_tool(program)?);
        } else {
            command.arg(format!("{ENTER_RELEASE}{OWN_FILES}exec chroot . \"$@\""));
            command.arg("sh").arg(hosts).arg(files).arg(self.root()?);
            command.arg(machine::target()?).arg(std::env::temp_dir());
            command.arg(self.dockerd.clone().unwrap_or_default());
            command.arg(program);
        }
        // The release has its programs in these directories.
        command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        Ok(command)
    }

    /// The first word in the output of `--version` that looks like a version.
    pub async fn version(&self, program: &str) -> Result<String> {
        let mut command = self.command(program)?;
        command.arg("--version");
        let output = process::run(command).await?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let mut words = stdout.split(|byte: char| byte.is_whitespace() || byte == ',');
        let version = words.find(|word| {
            let word = word.trim_start_matches('v');
            word.starts_with(|first: char| first.is_ascii_digit()) && word.contains('.')
        });
        let version =
            version.with_context(|| format!("no version in the output of {program}: {stdout}"))?;
        let end = version.find(['~', '+']).unwrap_or(version.len());
        Ok(version[..end].to_owned())
    }

    fn root(&self) -> Result<PathBuf> {
        let unpacked = format!("tools/clients-{CLIENTS_VERSION}/{}", self.release.name());
        let root = machine::target()?.join(unpacked);
        let is_complete = root.join("complete").exists();
        ensure!(
            is_complete,
            "{} is missing; run e2e/install as root",
            root.display()
        );
        Ok(root.canonicalize()?)
    }
}

/// The same number as in e2e/install.
const CLIENTS_VERSION: u32 = 2;

/// Whether the file system of `directory` supports overlay mounts; in a container it may not.
pub async fn has_overlay(directory: &Path) -> Result<bool> {
    let probe = directory.join("probe");
    for part in ["lower", "upper", "work", "merged"] {
        std::fs::create_dir_all(probe.join(part))?;
    }
    let mut mount = Command::new("mount");
    mount
        .current_dir(&probe)
        .args(["-t", "overlay", "overlay", "-o"]);
    mount.args(["lowerdir=lower,upperdir=upper,workdir=work", "merged"]);
    if !process::finish(mount).await?.status.success() {
        return Ok(false);
    }
    let mut umount = Command::new("umount");
    umount.arg(probe.join("merged"));
    process::run(umount).await?;
    Ok(true)
}
