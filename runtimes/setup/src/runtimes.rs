//! The container runtimes of a host: finds them, and decides which files each needs. Only reads.

use std::fmt;

use clap::ValueEnum;
use darner_proto::name::RegistryName;

use crate::host::ProgramVersion;
use crate::options::SetupOptions;
use crate::plan::{FilePlan, HostView, PlanError, RuntimePlan, TargetFile};

pub(crate) mod containerd;
pub(crate) mod containers;
pub(crate) mod docker;
pub(crate) mod k3s;

/// The command's argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RuntimeChoice {
    Containerd,
    Docker,
    Podman,
    Crio,
    K3s,
    All,
}

/// Runtimes that share configuration files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuntimeFamily {
    Containerd,
    Docker,
    /// Podman, Buildah, Skopeo and CRI-O.
    Containers,
    /// k3s and RKE2.
    K3s,
}

/// A runtime on the host, and how it can be set up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundRuntime {
    pub runtime: RuntimeFamily,
    /// With the versions that they report.
    pub(crate) programs: Vec<(String, Option<ProgramVersion>)>,
    pub(crate) targets: Vec<TargetFile>,
    pub(crate) notes: Vec<String>,
    pub(crate) warnings: Vec<String>,
    /// Registries for which settings of other programs or people bypass the mirror.
    pub(crate) not_mirrored: Vec<String>,
    /// Registries for which the existing settings name the mirror already.
    pub(crate) mirrored: Vec<String>,
}

impl RuntimeChoice {
    /// Without duplicates.
    pub fn runtimes(choices: &[Self]) -> Vec<RuntimeFamily> {
        let chosen = |runtime: &RuntimeFamily| choices.iter().any(|one| one.of().contains(runtime));
        RuntimeFamily::ALL.into_iter().filter(chosen).collect()
    }

    /// The runtimes that `choices` select only with `all`.
    pub fn unnamed(choices: &[Self]) -> Vec<RuntimeFamily> {
        let named = Vec::from_iter(choices.iter().copied().filter(|it| *it != Self::All));
        let mut runtimes = Self::runtimes(choices);
        runtimes.retain(|it| !Self::runtimes(&named).contains(it));
        runtimes
    }

    fn of(self) -> &'static [RuntimeFamily] {
        match self {
            Self::Containerd => &[RuntimeFamily::Containerd],
            Self::Docker => &[RuntimeFamily::Docker],
            Self::Podman | Self::Crio => &[RuntimeFamily::Containers],
            Self::K3s => &[RuntimeFamily::K3s],
            Self::All => &RuntimeFamily::ALL,
        }
    }
}

impl RuntimeFamily {
    pub const ALL: [Self; 4] = [Self::Containerd, Self::Docker, Self::Containers, Self::K3s];

    /// The name in the journal and in JSON output.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Containerd => containerd::NAME,
            Self::Docker => "docker",
            Self::Containers => "containers",
            Self::K3s => "k3s",
        }
    }

    /// Looks for the runtime and decides which files it needs; `None` if it is not on the host.
    pub(crate) fn find(
        self,
        view: HostView<'_>,
        options: &SetupOptions,
    ) -> Result<Option<FoundRuntime>, PlanError> {
        let (programs, marks) = self.signs();
        let installed = programs
            .iter()
            .filter(|name| view.host.program(name).is_some());
        let programs: Vec<_> = installed
            .map(|name| ((*name).to_owned(), view.host.version(name)))
            .collect();
        let marked = marks.iter().any(|path| view.host.exists(path));
        if programs.is_empty() && !marked {
            return Ok(None);
        }
        let is_unused = self == Self::Containerd && containerd::is_only_dockers(view.host);
        if is_unused && options.unnamed_runtimes.contains(&self) {
            return Ok(None);
        }
        let version = programs.first().and_then(|(_, version)| version.clone());
        let RuntimePlan {
            files,
            notes,
            warnings,
            not_mirrored,
            mirrored,
        } = match self {
            Self::Containerd => containerd::targets(view, options, version.as_ref()),
            Self::Docker => docker::targets(view, options, version.as_ref()),
            Self::Containers => containers::targets(view, options),
            Self::K3s => k3s::targets(view, options, version.as_ref()),
        }?;
        Ok(Some(FoundRuntime {
            runtime: self,
            programs,
            targets: files,
            notes,
            warnings,
            not_mirrored,
            mirrored,
        }))
    }

    /// The runtime is on the host if any of these programs or paths exists.
    pub(crate) fn signs(self) -> (&'static [&'static str], &'static [&'static str]) {
        match self {
            Self::Containerd => (&["containerd"], &["/etc/containerd"]),
            Self::Docker => (&["dockerd"], &[docker::FILE]),
            Self::Containers => (
                &["podman", "crio", "buildah", "skopeo"],
                &["/etc/containers/registries.conf", "/etc/crio"],
            ),
            Self::K3s => (&["k3s", "rke2"], &k3s::DIRECTORIES),
        }
    }
}

impl FoundRuntime {
    /// Whether `darner setup` manages any file of this runtime.
    pub fn is_configured(&self) -> bool {
        !self.targets.is_empty()
    }

    /// The version of its first program.
    pub(crate) fn version(&self) -> Option<&ProgramVersion> {
        self.programs.first()?.1.as_ref()
    }

    /// Lets the runtime itself check the plan, where it can.
    pub(crate) fn check(
        &self,
        view: HostView<'_>,
        plan: &FilePlan,
        options: &SetupOptions,
    ) -> Result<(), PlanError> {
        match self.runtime {
            RuntimeFamily::Containerd => {
                containerd::check(view, &self.targets, self.version(), plan, options)
            }
            RuntimeFamily::Docker | RuntimeFamily::Containers | RuntimeFamily::K3s => Ok(()),
        }
    }

    /// Whether it will use the mirror for this registry.
    pub fn uses_mirror_for(&self, registry: &RegistryName, options: &SetupOptions) -> bool {
        let is_left_out = options.only && !options.registries.contains(registry);
        let is_among = |names: &[String]| names.iter().any(|name| name == registry.as_str());
        let is_planned = !self.targets.is_empty() && !is_left_out && !is_among(&self.not_mirrored);
        is_planned || is_among(&self.mirrored)
    }
}

impl fmt::Display for RuntimeFamily {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Containerd => "containerd",
            Self::Docker => "Docker",
            Self::Containers => "Podman, Buildah, Skopeo and CRI-O",
            Self::K3s => "k3s and RKE2",
        })
    }
}
