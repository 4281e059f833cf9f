//! The systemd files of `darner setup --fast-unpack`: a service that starts and stops with the mirror's.

use darner_service::fast_unpack::SOCKET;

use crate::host::HostRoot;
use crate::plan::{Edit, OURS, TargetFile};
use crate::report::SetupReport;
use crate::service::{ROLES, has_unit};

pub(crate) const UNIT: &str = "/etc/systemd/system/darner-fast-unpack.service";
pub(crate) const DROP_IN: &str = "50-fast-unpack.conf";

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
CapabilityBoundingSet=CAP_CHOWN CAP_DAC_OVERRIDE CAP_FOWNER CAP_FSETID CAP_MKNOD CAP_SETFCAP CAP_SYS_ADMIN
LockPersonality=yes
MemoryDenyWriteExecute=yes
NoNewPrivileges=yes
ProtectSystem=full
RestrictAddressFamilies=AF_UNIX
SystemCallArchitectures=native
";

pub(crate) fn files(host: &HostRoot, report: &mut SetupReport) -> Vec<TargetFile> {
    if !has_unit(host) {
        report.warn("--fast-unpack has no effect, because the mirror is not a systemd service here; run `darner fast-unpack` as root, and name its socket in the mirror's [runtimes] fast_unpack".to_owned());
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
    let mut files = vec![file(UNIT, UNIT_TEXT)];
    files.extend(ROLES.map(|role| {
        file(
            &format!("/etc/systemd/system/darner@{role}.service.d/{DROP_IN}"),
            &drop_in,
        )
    }));
    files
}
