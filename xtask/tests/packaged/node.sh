# Installs the npm archive, and runs examples/node.
source "$(dirname "$0")/common.sh"

echo '{}' > package.json
npm install --no-audit "$PACKAGES/lockd-node-$VERSION"-linux-*.tgz pg
ls node_modules/lockd/{README.md,LICENSE-MIT}
node --eval 'require("lockd"); require("lockd/testing")'

cp "$EXAMPLES/node/mail.mjs" .
export PGHOST=127.0.0.1 PGPORT=$GATEWAY_PORT PGUSER=postgres PGDATABASE=postgres
node mail.mjs init
node mail.mjs enqueue ada@example.org
check_job 'SELECT count(sent_by) FROM mails' node mail.mjs drain
