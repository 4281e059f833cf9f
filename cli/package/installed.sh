#!/bin/sh
# After an installation or an upgrade. Starts nothing, but restarts what runs.
set -e
getent passwd darner >/dev/null ||
    useradd --system --user-group --home-dir /var/lib/darner --shell /usr/sbin/nologin darner
install -d -m 0750 -g darner /etc/darner
# systemd would make it at the first start, but `darner config check` needs it before.
install -d -m 0700 -o darner -g darner /var/lib/darner
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    systemctl try-restart 'darner@*' 'darner-unpacker@*' || echo "darner: a service does not start again; journalctl -u 'darner@*' says why" >&2
fi
