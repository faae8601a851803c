# Writes an invoice for each order that has none, and waits for a line of input before each one.
# Nothing but the fence keeps two runs from billing an order twice.
set -u
echo "$MACHINE $LOCKD_ATTEMPT" >>starts
sql() { psql -XqAt -v ON_ERROR_STOP=1 -v VERBOSITY=verbose "$URL" "$@" 2>>"$MACHINE.errors"; }
invoice() { echo "insert into invoices values ($1, '$MACHINE');"; }

orders=$(sql -c 'select generate_series(1, 20) except select id from invoices order by 1') || exit
for order in $orders; do
    read -r _ || exit
    invoice "$order"
done | sql && exit

# A pool would retry on a new connection.
invoice 20 | sql
echo $? >"$MACHINE.retry"
exit 1
