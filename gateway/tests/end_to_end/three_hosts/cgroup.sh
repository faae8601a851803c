#!/bin/bash
# cgroup.sh COMMAND.. runs a command in a temporary cgroup, below which the hosts' systemd can make
# its own. The caller provides new mount and cgroup namespaces.
set -eu
mount -t tmpfs none /sys/fs/cgroup
mount -t cgroup2 none /sys/fs/cgroup
group=$(mktemp -d /sys/fs/cgroup/lockd-test-XXXXXX)
trap 'find "$group" -depth -type d -delete' EXIT
(
    echo 0 >"$group/cgroup.procs"
    exec unshare --cgroup "$@"
)
