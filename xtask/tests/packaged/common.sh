# Installs the programs from the archive, and starts a gateway in front of the test's database.
set -euxo pipefail
if command -v cargo rustc; then exit 1; fi
unset LOCKD_CONFIG

tar -xzf "$PACKAGES/lockd-$VERSION"-linux-*.tar.gz --strip-components=1
PATH=$PWD/usr/local/bin:$PATH
lockd-gateway dev --postgres "$SERVER_URL" --listen "127.0.0.1:$GATEWAY_PORT" --background
trap 'lockd-gateway dev --stop' EXIT

# Runs a job that sends the one queued mail, and counts the sent mails with a query. The drill's
# second run finds work only if the paused first one has recorded nothing.
# Usage: check_job QUERY COMMAND..
check_job() {
  lockd-gateway drill send-mail --timeout 5m -- "${@:2}"
  test "$(psql -XAt "$SERVER_URL" --command "$1")" = 1
}
