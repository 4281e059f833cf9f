#!/bin/sh
# Before the program goes. dpkg says `remove`, and rpm how many versions stay; all else is an upgrade.
set -e
case $1 in remove | 0) ;; *) exit 0 ;; esac
if ! darner teardown; then
    echo "darner: container runtimes of this host still use the mirror. Correct what is named above, then remove darner again." >&2
    exit 1
fi
if [ -d /run/systemd/system ]; then
    systemctl stop 'darner@*' 'darner-unpacker@*' 'darner-fast-unpack*'
    systemctl disable darner@.service darner-unpacker@.service
fi
# Otherwise the manager would report this node as down.
if [ -f /etc/darner/mirror.toml ]; then
    runuser -u darner -- darner leave --config /etc/darner/mirror.toml || true
fi
