#!/bin/bash
# Takes the place of ssh, and kills its process group after each step that changes a host, once.
# The first host also gets two steps whose input is cut short. ~/steps records the interruptions.
input=$(mktemp)
cat >"$input"
step="$(grep -am 1 -oP '^\{ enter; \K\w+' "$input") ${*: -2:1}"
is_new() { ! grep -qsx "$1" ~/steps && echo "$1" >>~/steps; }
case $step in
    survey* | rehearse* | await_nodes* | show_status*) ;;
    'receive_node web-1' | 'start_node web-1')
        if is_new "part of $step"; then truncate -s -8 "$input" && stop=1; fi ;;&
    *) [ "${stop:-}" ] || ! is_new "$step" || stop=1 ;;
esac
/usr/bin/ssh "$@" <"$input"
code=$?
rm "$input"
[ -z "${stop:-}" ] || kill -KILL 0
exit $code
