#!/bin/bash
# Emulates `docker run --network host` with namespaces. The command becomes process 1, and gets only
# the named user, variables and volumes. An image is a directory in /images, plus the host's /usr.
set -eu
[ $$ = 1 ] || exec unshare --mount --pid --fork bash "$0" "$@"
[ "$1 $2 $3 $4" = "run --rm --network host" ]
shift 4
root=$(mktemp -d) user=0 variables=(PATH=/usr/sbin:/usr/bin)
share() {
    if [ -d "$1" ]; then mkdir -p "$root$2"; else install -D /dev/null "$root$2"; fi
    mount --bind -o ro "$1" "$root$2"
}
while [[ $1 == --* ]]; do
    case $1 in
        --user) user=$2 ;;
        --env) variables+=("$2=${!2}") ;;
        --volume) IFS=: read -r from to _ <<<"$2" && share "$from" "$to" ;;
        *) echo "unknown flag $1" >&2 && exit 2 ;;
    esac
    shift 2
done
cp -a "/images/$1/." "$root"
for path in /bin /lib* /usr /dev /etc/passwd; do share "$path" "$path"; done
mkdir "$root/proc"
mount -t proc none "$root/proc"
exec env -i "${variables[@]}" chroot --userspec "$user:0" "$root" "${@:2}"
