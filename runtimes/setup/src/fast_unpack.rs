//! The systemd files of `darner setup --fast-unpack`: a service that starts and stops with the
//! mirror's.

use darner_service::fast_unpack::SOCKET;

use crate::host::HostRoot;
use crate::plan::{Edit, OURS, TargetFile};
use crate::report::SetupReport;
use crate::runtimes::docker;
use crate::service::{ROLES, has_unit};

pub(crate) const UNIT: &str = "/etc/systemd/system/darner-fast-unpack.service";
pub(crate) const DROP_IN: &str = "50-fast-unpack.conf";
const DOCKER_FLAG: &str = " --docker";

const UNIT_TEXT: &str = "\
[Unit]
Description=Darner fast unpacking for containerd
PartOf=darner@mirror.service darner@up.service
StartLimitIntervalSec=0

[Service]
# The socket inherits the directory's group.
ExecStartPre=install -d -m 2750 -g darner /run/darner-fast-unpack
# For flags such as --containerd-socket, with `systemctl edit`.
Environment=OPTIONS=
ExecStart=darner fast-unpack $OPTIONS
Restart=always
RestartSec=2
RestartPreventExitStatus=2
# A frozen process blocks containerd's download of the layers that it was writing.
WatchdogSec=20
WatchdogSignal=SIGKILL
CapabilityBoundingSet=CAP_CHOWN CAP_DAC_OVERRIDE CAP_FOWNER CAP_FSETID CAP_MKNOD CAP_SETFCAP CAP_SYS_ADMIN
LockPersonality=yes
MemoryDenyWriteExecute=yes
NoNewPrivileges=yes
ProtectSystem=full
RestrictAddressFamilies=AF_UNIX
SystemCallArchitectures=native
";

/// Whether an earlier run has named Docker.
pub(crate) fn is_on_for_docker(host: &HostRoot) -> bool {
    host.text(UNIT).is_some_and(|it| it.contains(DOCKER_FLAG))
}

pub(crate) fn files(
    host: &HostRoot,
    for_docker: bool,
    report: &mut SetupReport,
) -> Vec<TargetFile> {
    let (command, mut unit) = ("darner fast-unpack", UNIT_TEXT.to_owned());
    let flag = if for_docker { DOCKER_FLAG } else { "" };
    if for_docker {
        unit = unit.replace(command, &format!("{command}{flag}"));
        if let Some(obstacle) = docker::unpacking_obstacle(host) {
            report.warn(format!("--fast-unpack has no effect on Docker: {obstacle}"));
        }
    }
    if !has_unit(host) {
        report.warn(format!("--fast-unpack has no effect, because the mirror is not a systemd service here; run `{command}{flag}` as root, and name its socket in the mirror's [runtimes] fast_unpack"));
        return Vec::new();
    }
    let file = |path: &str, text: &str| TargetFile {
        path: path.into(),
        edit: Edit::Own(format!(
            "{OURS} --fast-unpack`, which overwrites changes; `darner teardown` removes it.\n{text}"
        )),
    };
    let drop_in = format!(
        "[Unit]\nWants=darner-fast-unpack.service\n\n[Service]\nEnvironment=DARNER_RUNTIMES__FAST_UNPACK={SOCKET}\n"
    );
    let mut files = vec![file(UNIT, &unit)];
    files.extend(ROLES.map(|role| {
        file(
            &format!("/etc/systemd/system/darner@{role}.service.d/{DROP_IN}"),
            &drop_in,
        )
    }));
    files
}
