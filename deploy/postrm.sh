#!/bin/sh
# Makes systemd forget the units of the removed Debian package @PACKAGE@. Even a purge keeps the
# configuration, the data and their owner, because a node that loses its data must be replaced.
set -e
if [ "$1" = remove ] && [ -z "${DPKG_ROOT:-}" ] && [ -d /run/systemd/system ]; then
    systemctl daemon-reload
fi
