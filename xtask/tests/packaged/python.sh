# Installs the wheel, and runs examples/python.
source "$(dirname "$0")/common.sh"

python3 -m venv environment
PATH=$PWD/environment/bin:$PATH
pip install --quiet --only-binary=:all: \
  "$PACKAGES/lockd-$VERSION"-*-abi3-manylinux*.whl sqlalchemy 'psycopg[binary]'
grep '^# lockd for Python' environment/lib/*/site-packages/lockd-*/METADATA
test -s environment/lib/*/site-packages/lockd-*/licenses/LICENSE-MIT

cp "$EXAMPLES/python/outbox.py" .
export DATABASE_URL=postgresql+psycopg://postgres@127.0.0.1:$GATEWAY_PORT/postgres
python outbox.py create
python outbox.py enqueue ann
check_job 'SELECT count(sent_by) FROM outbox' python outbox.py send
