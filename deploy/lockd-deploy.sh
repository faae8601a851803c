#!/usr/bin/env bash
# Sets up a cell and its gateways over ssh, as docs/operate/production.md shows.
#
# No node's data may be used twice. So every host first receives its data, then ./cell loses all
# of it, and only then does a node start. A repeated run finds its remaining work from the files.
# The operator's side must work with the bash 3.2 and the BSD tools of macOS.
set -euo pipefail
shopt -s nullglob
umask 077

usage='usage: lockd-deploy --job-user ACCOUNT [OPTION..] [USER@]HOST[=ADDRESS]..

Sets up a node on each HOST through ssh and sudo, and keeps the keys in ./cell. Safe to repeat.
ADDRESS is the name or IP address at which the other nodes reach HOST; HOST by default.

  --job-user ACCOUNT   the account that runs the jobs, which exists on every host
  --packages DIR       the directory with both Debian packages; that of this script by default
  --admin URL          also fence this database: postgres://USER@HOST/DATABASE, or mysql://..
  --fenced-user USER   the database user of the jobs, which then cannot log in without a lock
  --ca FILE            the authority that has signed the certificate of the database
  --backups-prepared   confirm that every pg_dump excludes the schemas fence and fence_api
  --replicas-prepared  confirm that the replicas of a MariaDB or MySQL server can take the fence

With --admin, it reads two lines: the password of the administrator, and that of --fenced-user.'

die() { printf '%s: %s\n' "${host:-lockd-deploy}" "$*" >&2; exit 1; }

# on INDEX STEP [COMMAND..] runs the function STEP as root on a host, with the output of COMMAND as
# its input. Variables travel on standard input too, so no command line or log has a password.
on() {
    local index=$1 step=$2 host=${hosts[$1]}
    {
        declare -p index host addresses states cell data version job_user admin fenced_user \
            backups replicas admin_password job_password
        printf 'ca=%q\n' "$ca"
        declare -f die enter init_cell set_up_gateway "$step"
        echo "{ enter; $step; exit; }"
        "${@:3}"
    } | ssh -T -o ConnectTimeout=20 -o ServerAliveInterval=20 "$host" \
        "sh -c 'if id -u | grep -qx 0; then exec bash -s; else exec sudo -n bash -s; fi'" ||
        die "stopped in the step '$step'. $outcome"
}

# ---- These functions run on the hosts.

# Waits for the step of an interrupted run, creates scratch space, and finds the newest node.
enter() {
    set -euo pipefail; shopt -s nullglob; umask 077; cd /
    export PATH=/usr/sbin:/usr/bin:/sbin:/bin LOCKD_CONFIG=/etc/lockd-client/client.toml
    memory=/run/lockd-deploy unpacked=/var/cache/lockd-deploy incoming=/var/lib/lockd-incoming
    [[ -d /run/systemd/system && -x /usr/bin/dpkg ]] || die "needs Debian or Ubuntu, with systemd"
    exec 9>"$memory.lock"
    flock -w 60 9 || die "another lockd-deploy is still at work here"
    trap 'rm -rf "$memory" "$unpacked"' EXIT
    rm -rf "$memory" "$unpacked"; mkdir "$memory" "$unpacked"
    state=installed configs=(/etc/lockd/node-*/node.toml)
    [[ ${configs[*]} ]] || state=received configs=("$incoming"/node-*/node.toml)
    [[ ${configs[*]} ]] || state=empty
    config=$(printf '%s\n' "${configs[@]}" | sort -V | tail -n 1)
    directory=$incoming/$(basename "$(dirname "$config")")
}

# Refuses a host that does not fit ./cell. Prints its state, and its number of installed packages.
survey() {
    if [[ $state == empty ]]; then
        [[ ! $cell || $data == *node-$((index + 1))/* ]] ||
            die "has no node, and ./cell has no data for it. A rebuilt machine must join under a" \
                "new number, with 'lockd member replace': see docs/operate/cell.md"
        found=$(echo /etc/lockd/* /etc/lockd-client/* /var/lib/lockd/node-*)
        found+=$(ss -Hlntu 'sport = :7400' && { pgrep -af '^[^ ]*lockd serve' || true; })
        [[ ! $found ]] || die "has another installation of lockd, or uses port 7400: $found"
    elif [[ ! $cell ]] || ! grep -qF "$cell" "$config"; then
        die "has the node $config, and ./cell is not the directory of its cell. Run this" \
            "command where that directory is, or restore its second copy"
    elif [[ $state == installed && $data == *${directory##*/}/* ]]; then
        die "has a node, but ./cell has its initial data, as an old copy of it would. That data" \
            "must never be used: delete $data"
    elif [[ $state == installed && $data ]]; then
        die "has a node, but ./cell has $data. If 'lockd member prepare' has just made that," \
            "finish the change of members first: see docs/operate/cell.md. Otherwise delete it"
    fi
    for address in "${addresses[@]}"; do
        getent ahosts "${address//[][]/}" >/dev/null ||
            die "cannot resolve '$address': name that host as HOST=ADDRESS"
    done
    present=$({ dpkg-query -Wf '${Status} ${Version}\n' lockd lockd-gateway 2>/dev/null || true; } |
        sed -n 's/.* ok installed //p')
    for other in $present; do
        [[ $other == "$version" ]] || die "has lockd $other, but the packages are $version"
    done
    echo "$state $(wc -w <<<"$present")"
}

# Tries both setup commands without effect. An empty host gets a scratch cell, which never starts.
rehearse() {
    [[ ${states[index]} == *2 ]] || tar -xC "$unpacked"
    for package in "$unpacked"/*.deb; do
        [[ $package == *_$(dpkg --print-architecture).deb ]] || die "has another architecture"
        libc=$(dpkg-deb --field "$package" Depends | sed 's/.*libc6 (>= \([^)]*\)).*/\1/')
        dpkg --compare-versions "$(getconf GNU_LIBC_VERSION | cut -d ' ' -f 2)" ge "$libc" ||
            die "lacks glibc $libc: build the packages on a system that is no newer than this one"
        dpkg-deb --extract "$package" "$unpacked"
        PATH=$unpacked/usr/bin:$PATH
    done
    if [[ $state == empty ]]; then
        init_cell
        export LOCKD_ROOT=$memory/root
        directory=$memory/cell/node-$((index + 1))
    fi
    lockd setup "$directory" --job-user="$job_user" --dry-run >/dev/null
    [[ $admin ]] || return 0
    said=$(LOCKD_JOB_PASSWORD=$job_password set_up_gateway --check)
    [[ $cell || $said != *"a cell has already used this fence"* ]] ||
        die "$(sed -n '/a cell has already used/,/--uninstall/p' <<<"$said")"
}

init_cell() {
    nodes=("${addresses[@]/%/:7400}")
    lockd init "$memory/cell" "${nodes[@]/#/--address=}" >/dev/null
}

set_up_gateway() {
    printf '%s\n' "$ca" >"$memory/ca.pem"
    PGPASSWORD=$admin_password MYSQL_PWD=$admin_password gateway setup --admin="$admin" \
        --fenced-user="$fenced_user" ${ca:+"--ca=$memory/ca.pem"} ${backups:+"$backups"} \
        ${replicas:+"$replicas"} "$@"
}

install_packages() {
    tar -xC "$unpacked"
    said=$(umask 022; dpkg --install "$unpacked"/*.deb 2>&1) || die "$said"
}

# The authority's key is in this host's memory only until the step ends.
make_cell() { init_cell; tar -cC "$memory/cell" .; }

# The archive is compressed so that its checksum reveals a transfer that was cut short.
receive_node() {
    [[ $state == empty ]] || die "has received a node from another run"
    rm -rf "$incoming.partial"; mkdir "$incoming.partial"
    tar -xz --no-same-owner -C "$incoming.partial"
    sync -f /var/lib; mv -T "$incoming.partial" "$incoming"; sync -f /var/lib
}

# The advice behind the first empty line is for a set-up by hand.
start_node() {
    lockd setup "$directory" --job-user="$job_user" | sed '/^$/,$d'
    rm -rf "$incoming"
}

await_nodes() {
    for address in "${addresses[@]}"; do
        until said=$(lockd status --stale --node="$address:7400" 2>&1 && lockd status 2>&1); do
            ((SECONDS < 60)) || die "$said"$'\n'"Open port 7400 between the hosts, for UDP and TCP"
            sleep 0.5
        done
    done
}

# Prints the identity of the database and the job's URL. All other output is for the operator.
start_gateway() {
    echo "== Starting and verifying the gateway on $host" >&2
    # A finished gateway is only verified, because `gateway setup` would install the fence again.
    saved=/etc/lockd/job-url
    if ! grep -qsF "://$fenced_user:" "$saved" || [[ $saved -ot /etc/lockd/gateway.toml ]] ||
        ! systemctl --quiet is-active lockd-gateway; then
        set_up_gateway | tee "$memory/said" | sed '/^Prometheus finds/,$d; /^$/d' >&2
        grep '^DATABASE_URL=' "$memory/said" >"$saved"
    fi
    url=$(cut -d = -f 2- "$saved")
    DATABASE_URL=${url/:PASSWORD@/@} PGPASSWORD=$job_password MYSQL_PWD=$job_password \
        runuser -u "$job_user" -- gateway verify --login DATABASE_URL | tee "$memory/said" >&2
    grep '^server: ' "$memory/said"
    cat "$saved"
}

show_status() { lockd status; }

# ---- The rest runs on the operator's machine.

each() { echo "== $1"; for i in "${!hosts[@]}"; do on "$i" "${@:2}"; done; }
pack() { COPYFILE_DISABLE=1 tar --format ustar -cf - -C "$@"; }
missing_packages() { [[ ${states[index]} == *2 ]] || pack "$packages" "${files[@]##*/}"; }

hosts=() addresses=() states=() packages=$(dirname "$0") job_user='' admin='' fenced_user='' ca=''
backups='' replicas='' admin_password='' job_password='' cell='' host=''
outcome='Nothing was changed.'
while (($#)); do
    case $1 in
        -h | --help) echo "$usage"; exit ;;
        --backups-prepared) backups=$1 ;;
        --replicas-prepared) replicas=$1 ;;
        --job-user | --packages | --admin | --fenced-user | --ca)
            [[ ${2:-} && $2 != --* ]] || die "$1 needs a value"
            name=${1#--}; printf -v "${name/-/_}" %s "$2"; shift ;;
        -* | '' | *://*) die "cannot use '${1%%[=:]*}': write options as in --help" ;;
        *) name=${1#*=}; hosts+=("${1%%=*}") addresses+=("${name##*@}") ;;
    esac
    shift
done
[[ ${hosts[*]:-} && $job_user ]] || die "give --job-user and the hosts"$'\n'"$usage"
[[ $admin && $fenced_user || ! $admin$fenced_user$ca$backups$replicas ]] ||
    die "a database needs both --admin and --fenced-user"
[[ $admin != *://*:*@* && $admin != *password=* ]] || die "take the password out of --admin"
[[ ! $ca || -s $ca ]] || die "--ca: $ca is missing or empty"
[[ ! $ca ]] || ca=$(cat -- "$ca")
files=("$packages"/lockd_*.deb "$packages"/lockd-gateway_*.deb)
[[ ${#files[@]} == 2 && ${files[0]##*/} == lockd_* && ${files[1]##*/} == lockd-* ]] ||
    die "$packages must have one lockd_*.deb and one lockd-gateway_*.deb: give --packages"
version=${files[0]##*/lockd_}; version=${version%_*}
[[ -w . ]] || die "cannot write to this directory, which is to keep ./cell"
[[ ! -e cell ]] || cell=$(grep -s '^cell = ' cell/client-template.toml) ||
    die "./cell is not the directory of a cell: run this command elsewhere"
data=$(echo cell/node-*/data)
if [[ $admin ]]; then
    IFS= read -rsp "Password of the administrator: " admin_password || true
    IFS= read -rsp $'\n'"Password of $fenced_user: " job_password || true
    echo
    [[ $admin_password && $job_password ]] || die "enter both passwords, each on its own line"
fi

for i in "${!hosts[@]}"; do states[i]=$(on "$i" survey | tail -n 1); done
[[ ! $data ]] || planned=$(sed -n 's/^address = "\(.*\):7400"/\1/p' cell/node-1/node.toml | xargs)
[[ ! $data || $planned == "${addresses[*]}" ]] || die "./cell is for the addresses $planned"
each "Checking the hosts${admin:+ and the database}" rehearse missing_packages

outcome='Repeat this command to continue.'
echo "== Installing the packages and the cell's files"
for i in "${!hosts[@]}"; do
    [[ ${states[i]} == *2 ]] || on "$i" install_packages missing_packages
done
if [[ ! $cell ]]; then
    rm -rf .cell.partial; mkdir .cell.partial
    on 0 make_cell | tar -xof - -C .cell.partial
    sync; mv .cell.partial cell
fi
for i in "${!hosts[@]}"; do
    [[ ${states[i]} != empty* ]] || on "$i" receive_node pack cell -z "node-$((i + 1))"
done
rm -rf cell/node-*/data; sync
each "Starting the nodes" start_node
each "Waiting for the cell" await_nodes
job="--at-most 2h" variable=''
if [[ $admin ]]; then
    reached=$(for i in "${!hosts[@]}"; do on "$i" start_gateway; done | sort -u)
    [[ $(grep -c '^server: ' <<<"$reached") == 1 ]] ||
        die "the gateways reach different databases, so the jobs do not fence each other"
    job="--attempts 2 $job --login DATABASE_URL"
    variable=$(grep -m 1 '^DATABASE_URL=' <<<"$reached")$'\n'
fi
echo "== The cell is ready"
on 0 show_status
echo "
Put these lines into the crontab of $job_user on each host, with your job${admin:+ and PASSWORD}:

PATH=/usr/local/bin:/usr/bin:/bin
LOCKD_CONFIG=/etc/lockd-client/client.toml
${variable}0 3 * * * lockd once nightly --cron '0 3 * * *' $job -- ./nightly

Keep a second copy of $PWD/cell away from the hosts: it has the key of the cell's authority."
