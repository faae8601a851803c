# Boots systemd as the first process of a test host, without any of the machine's services.
set -eu
[ $$ = 1 ]
rm -rf /etc/{fstab,machine-id} /etc/systemd/system/* /lib/systemd/{system/*.wants,system-generators}
tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id

# Units with PrivateDevices need /dev/ptmx.
mkdir /dev/pts
mount -t devpts -o newinstance none /dev/pts
ln -s pts/ptmx /dev/ptmx

# systemd takes the root of its cgroup namespace for itself.
mount -t cgroup2 none /sys/fs/cgroup
group=$(mktemp -d "/sys/fs/cgroup/$HOSTNAME-XXXXXX")
echo 0 >"$group/cgroup.procs"
umount /sys/fs/cgroup
exec unshare --cgroup setpriv --bounding-set -sys_time,-sys_module,-sys_boot sh -ec '
    mount -t cgroup2 none /sys/fs/cgroup
    exec env -i container=test /lib/systemd/systemd --unit=multi-user.target'
