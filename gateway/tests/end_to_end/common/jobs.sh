# The functions of `jobs.toml`. PORT is the server's port, GATE the gateway's, and LOGIN the user
# name ADMIN with the prefixes of the locks that are held.

PORT=${DIRECT##*:} GATE=${FENCED##*:}
PORT=${PORT%/*} GATE=${GATE%/*}

if [[ $DIRECT == postgres* ]]; then
  ADMIN=postgres
  client() { psql -Xq -v ON_ERROR_STOP=1 -h 127.0.0.1 -p "$1" -U "$2" "$3" >/dev/null; }
  stale() { plain "begin; set local fence.ticket = '$LOCKD_TICKET'; $1; commit"; }
  ping() { pg_isready -t 120 -h 127.0.0.1 -p "$GATE" -U "$ADMIN" -d shop; }
  abandon() {
    printf '\0\0\0\45\0\3\0\0user\0postgres\0database\0shop\0\0' >"/dev/tcp/127.0.0.1/$GATE"
  }
  store() {
    echo "$1" >upload
    fenced "prepare authors as insert into authors values ('$1'); execute authors;
            \\copy uploaded_authors from 'upload'"
    pgbench -n -t 1 -M prepared -D "name=$1" -h 127.0.0.1 -p "$GATE" -U "$LOGIN" -f - shop \
      <<<'insert into authors values (:name)' >/dev/null
  }
else
  ADMIN=root
  client() {
    mariadb --no-defaults --skip-ssl-verify-server-cert --ssl="${TLS:-0}" --local-infile \
      -h 127.0.0.1 -P "$1" -u "$2" "$3" >/dev/null
  }
  stale() { plain "set @fence_transaction_ticket = '$LOCKD_TICKET'; $1"; }
  ping() {
    mariadb-admin --no-defaults --ssl --skip-ssl-verify-server-cert \
      -h 127.0.0.1 -P "$GATE" -u "$ADMIN" ping
  }
  abandon() { : >"/dev/tcp/127.0.0.1/$GATE"; }
  store() {
    echo "$1" >upload
    fenced "prepare authors from \"insert into authors values ('$1')\"; execute authors;
            load data local infile 'upload' into table uploaded_authors;
            insert into authors values ('$1')"
  }
fi

plain() { client "$GATE" "$ADMIN" shop <<<"$1"; }
fenced() { client "$GATE" "$LOGIN" shop <<<"$1"; }
await() { timeout 5m sh -c "until [ -e $1 ]; do sleep 0.1; done"; }

# Usage: locked LOCK FUNCTION ARGUMENT..
locked() {
  lockd lock "$1" --ttl 4s --on-lost ignore --login LOGIN -- bash job.sh "${@:2}"
}

# Usage: open_pool PORT
open_pool() {
  exec 7> >(client "$1" "$ADMIN" shop)
  pooled 'select 1'
}

# Sends a statement on the connection of `open_pool`. The job inherits a direct one that was opened
# before the drill, as a pooler's is.
pooled() {
  rm -f answered
  printf '%s;\n\\! touch answered\n' "$1" >&7
  await answered
}

# Has a service run a command. The service is none of the job's processes.
outside() {
  rm -f served
  echo "$1" >&6
  await served
}

# Runs a command beside a process that the drill may not inspect: one of another account, or one
# whose program is unreadable.
beside_hidden() {
  local shell=(setpriv --reuid=65534 bash)
  [ $UID = 0 ] || { install -m 111 "$BASH" bash; shell=(./bash); }
  [ -p started ] || mkfifo started
  { read -r <started; "$@"; } | "${shell[@]}" -c 'echo; while read -r; do :; done' >started
}

work() {
  fenced 'insert into notes values (1)' || exit
  under
}

job() {
  before
  LOGIN=$ADMIN locked job work || exit
  after
}

drill() {
  exec 6> >(while read -r command; do eval "$command" </dev/null; touch served; done)
  open_pool "$PORT"
  set_up
  local limited=()
  [ $UID != 0 ] || limited=(setpriv --bounding-set -sys_ptrace)
  "${limited[@]}" gateway drill job --timeout 5m "$@" -- bash job.sh job
  local code=$?
  tear_down
  echo exit >&6
  return $code
}
