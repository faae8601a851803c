"""Stand-ins for DB-API connections and cursors, which pass each way to send SQL through a fence."""

from typing import Any

from lockd._errors import InvalidArgument
from lockd._wrapper.stand_in import StandIn, forwarded, sending
from lockd._wrapper.statements import Kind
lazy from lockd._wrapper.fence import Fence


class Cursor(StandIn):
    def __init__(self, cursor: object, connection: Any) -> None:
        super().__init__(cursor, connection=connection, lockd_fence=connection.lockd_fence)

    execute = sending("execute")
    executemany = sending("executemany")
    executescript = sending("executescript", Kind.WRITE)
    callproc = sending("callproc", Kind.WRITE)
    copy_expert = sending("copy_expert")
    copy_from = sending("copy_from", Kind.WRITE)
    copy_to = sending("copy_to", Kind.QUERY)

    close = forwarded("close")
    description = forwarded("description")
    fetchall = forwarded("fetchall")
    fetchmany = forwarded("fetchmany")
    fetchone = forwarded("fetchone")
    rowcount = forwarded("rowcount")

    def __iter__(self) -> Any:
        return self.lockd_driver.__iter__()

    def __next__(self) -> Any:
        return self.lockd_driver.__next__()

    def __enter__(self) -> Any:
        self.lockd_driver.__enter__()
        return self

    def __exit__(self, *failure: object) -> Any:
        return self.lockd_driver.__exit__(*failure)


class Connection(StandIn):
    lockd_cursor: type[Cursor] = Cursor

    def __init__(self, connection: object, fence: Fence) -> None:
        super().__init__(connection, lockd_fence=fence)

    commit = sending("commit", Kind.COMMIT)
    rollback = sending("rollback", Kind.ROLLBACK)
    tpc_commit = sending("tpc_commit", Kind.COMMIT)
    tpc_rollback = sending("tpc_rollback", Kind.ROLLBACK)
    execute = sending("execute")
    executemany = sending("executemany")
    executescript = sending("executescript", Kind.WRITE)

    def cursor(self, *arguments: object, **options: object) -> Any:
        return self.lockd_cursor(self.lockd_driver.cursor(*arguments, **options), self)

    def close(self) -> Any:
        try:
            with self.lockd_fence.closing_again():
                return self.lockd_driver.close()
        finally:
            self.lockd_fence.carried.abandon()

    def __enter__(self) -> Any:
        self.lockd_driver.__enter__()
        return self

    def __exit__(self, *failure: object) -> Any:
        call = self.lockd_fence.call(Kind.COMMIT if failure[0] is None else Kind.ROLLBACK)
        return call.run(lambda: self.lockd_driver.__exit__(*failure))


class MysqlCalls(Connection):
    """The calls with which the MySQL drivers end a transaction implicitly."""

    begin = sending("begin", Kind.COMMIT_AND_BEGIN)
    connect = sending("connect", Kind.ROLLBACK)
    # A ping may reconnect.
    ping = sending("ping", Kind.MAY_DROP_TICKETS)

    def autocommit(self, value: object) -> None:
        fence = self.lockd_fence
        commits = value and fence.is_open() and not fence.wire.is_autocommit()
        call = fence.call(Kind.COMMIT if commits else Kind.SETTING)
        call.run(lambda: self.lockd_driver.autocommit(value))


class MysqlConnection(MysqlCalls):
    """PyMySQL and mysqlclient, whose cursors send everything through their connection's `query`."""

    query = sending("query")
    change_user = sending("change_user", Kind.ROLLBACK)

    # The cursors call these methods for each parameter.
    escape = forwarded("escape")
    literal = forwarded("literal")

    def lockd_refusal(self, name: str) -> str | None:
        if name in ("send_query", "write_packet"):
            return f"the method `{name}` (use a cursor instead)"
        return super().lockd_refusal(name)

    def cursor(  # type: ignore[override]
        self, cursor: Any = None, cursorclass: Any = None
    ) -> Any:
        """Construct the cursor on this proxy. Each driver has its own name for the argument.

        A proxy of the cursor would miss the single statements of `executemany` and `callproc`.
        """
        kind = cursor or cursorclass or self.cursorclass
        made = self.lockd_driver.cursor(lambda _: kind(self))
        if made.connection is not self:
            raise InvalidArgument(
                f"lockd cannot wrap {self.__class__}: make its `cursor` use the given cursor class"
            )
        return made

    def __exit__(self, *_: object) -> None:
        self.close()
