# Runs the static `lockd` in roots without a shell or libraries, against a cell whose host name
# only this test's DNS server knows.
set -euxo pipefail
if [ $$ != 1 ]; then
  # The servers end with the namespaces.
  [ "$(id -u)" = 0 ] || as_root=--map-root-user
  exec unshare ${as_root:-} --net --pid --mount-proc --kill-child bash "$0"
fi
unset LOCKD_CONFIG LOCKD_IDENTITY
PATH=$PATH:/usr/sbin
ip link set lo up

mkdir -p root/{etc,proc,dev,modules}
install "$PACKAGES/lockd-static-$VERSION"-linux-* root/lockd
# Every container runtime supplies these three.
mount -t proc proc root/proc
touch root/dev/null
mount --bind /dev/null root/dev/null
printf 'nameserver 127.0.0.53\nsearch jobs.svc.test svc.test\noptions ndots:5\n' >root/etc/resolv.conf

read -r _ < <(python3 "$(dirname "$0")/dns.py" 127.0.0.53 lockd-1.lockd.svc.test)
root/lockd init root/cell --address lockd-1.lockd:7400
chroot root /lockd serve --config /cell/node-1/node.toml &
LOCKD_IDENTITY=$(root/lockd client export root/cell client)
export LOCKD_IDENTITY

# Runs a job with this name, with lockd as process 1.
run_job() {
  unshare --pid --fork --root=root --mount-proc \
    /lockd once "$1" --cron @daily --timezone Europe/Berlin -- /lockd --version >output
  grep --fixed-strings "$VERSION" output
}

run_job empty

echo 'hosts: files mdns4_minimal [NOTFOUND=return] resolve myhostname dns' >root/etc/nsswitch.conf
run_job missing-modules

# A module of another glibc version can crash a static program. This one always does.
echo '__attribute__((constructor)) void start(void) { __builtin_trap(); }' |
  cc -shared -nostdlib -x c -o root/modules/libnss_foreign.so.2 -
printf '%s: foreign files dns\n' hosts passwd group >root/etc/nsswitch.conf
LD_LIBRARY_PATH=/modules run_job foreign-module

echo 'nameserver 127.0.0.54' >root/etc/resolv.conf
echo '127.0.0.1 lockd-1.lockd' >root/etc/hosts
run_job hosts-file
