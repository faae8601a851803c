#!/bin/sh
# Stops and disables the services of the Debian package @PACKAGE@ before its removal.
# dpkg also runs this script for an upgrade, which must not end running jobs.
set -ef
[ "$1" = remove ] || exit 0
command -v systemctl >/dev/null || exit 0
units=$(dpkg-query --listfiles @PACKAGE@ | sed -n 's|^/usr/lib/systemd/system/||p')
if [ -z "${DPKG_ROOT:-}" ] && [ -d /run/systemd/system ]; then
    # One command stops all units, so that a socket cannot start its service again.
    # shellcheck disable=SC2046 # Each unit is one argument.
    systemctl stop $(echo "$units" | sed 's/@/@*/') ||
        echo "@PACKAGE@: a service may still run: see systemctl list-units 'lockd*'" >&2
fi
# Disabling a template disables its instances. A damaged unit must not prevent the removal.
for unit in $units; do
    systemctl --root="${DPKG_ROOT:-/}" disable "$unit" ||
        echo "@PACKAGE@: $unit may still be enabled" >&2
done
