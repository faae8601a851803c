#!/bin/sh
# Prints the secrets of a cell, for `kubectl apply -f -`. See docs/operate/kubernetes.md.
#
#   secrets.sh credentials CELL   the shared files, each node's node.toml, certificate and key
#   secrets.sh shared CELL        the same without certificates and keys, for cert-manager
#   secrets.sh data NODE..        the initial data of nodes that have never run
#
# CELL is the directory that `lockd init` made, and NODE a directory such as CELL/node-1. A node
# with the address lockd-2.lockd:7400 runs in the pod lockd-2 of the release lockd.
set -eu

fail() { echo "secrets.sh: $*" >&2; exit 2; }

pod_of() {
    [ -r "$1/node.toml" ] || fail "cannot read $1/node.toml: name the directory of a node"
    awk -F ' *= *' '$1 == "node" { own = $2 } $1 == "id" { id = $2 }
        $1 == "address" && id == own { gsub(/"|[.:].*/, "", $2); print $2 }' "$1/node.toml" |
        grep -E '^[a-z].*-[0-9]+$' || fail "$1: the address must look like lockd-1.lockd:7400"
}

secret() { printf -- '---\napiVersion: v1\nkind: Secret\nmetadata: { name: %s }\ndata:\n' "$1"; }

item() {
    [ -r "$2" ] || fail "cannot read $2"
    printf '  %s: %s\n' "$1" "$(base64 <"$2" | tr -d '\n')"
}

shared() {
    pods=" "
    for node in "$1"/node-*; do
        pod=$(pod_of "$node")
        case $pods in *" $pod "*) fail "two nodes in $1 are for $pod: remove the old one" ;; esac
        pods="$pods$pod "
    done
    secret "${pod%-*}-cell"
    item ca.pem "$1/ca.pem"
    item ticket.key "$1/ticket.key"
    # The cell's directory has a revocation list only after the first revocation; until then, use a
    # node's copy. Nodes certified by the user's own CA may be configured without a list.
    if [ -e "$1/crl.pem" ]; then
        item crl.pem "$1/crl.pem"
    elif config=$(grep -l '^ *crl *=' "$1"/node-*/node.toml | grep -m 1 .); then
        item crl.pem "${config%/*}/crl.pem"
    fi
    for node in "$1"/node-*; do item "$(pod_of "$node").toml" "$node/node.toml"; done
}

credentials() {
    shared "$1"
    for node in "$1"/node-*; do
        secret "$(pod_of "$node")-tls"
        item tls.crt "$node/cert.pem"
        item tls.key "$node/key.pem"
    done
}

data() {
    pod=$(pod_of "$1")
    secret "${pod%-*}-data"
    archive=$(mktemp)
    trap 'rm -f "$archive"' EXIT
    for node in "$@"; do
        pod=$(pod_of "$node")
        [ -d "$node/data" ] || fail "$node has no initial data: name only nodes that have never run"
        COPYFILE_DISABLE=1 tar -C "$node" -czf "$archive" data
        item "$pod.tar.gz" "$archive"
    done
}

case ${1:-}:${2:+given} in
    credentials:given | shared:given | data:given) ;;
    *) fail "usage: secrets.sh credentials CELL | shared CELL | data NODE.." ;;
esac
# Nothing is printed after a failure, so that no incomplete secret is applied.
all=$("$@")
printf '%s\n' "$all"
