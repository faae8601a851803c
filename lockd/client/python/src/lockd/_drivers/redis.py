"""Clients and pools of redis-py.

Redis has no transaction that could carry a ticket. So a block borrows one connection from the pool,
and works with a copy of the client that is bound to it. Coroutines serve both kinds of client, as
in `link`.
"""

from __future__ import annotations

import asyncio
import copy
import inspect
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import redis
import redis.asyncio

from lockd._drivers import Target, sql
from lockd._drivers.link import run
from lockd._errors import Outcome
from lockd._proxy import Proxy
from lockd._refusals import hiding_tickets
from lockd._shown import Shown, claim
from lockd._tickets import Secret

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from lockd._block import Block, Transaction
    from lockd._hold import Hold


# Before redis-py 5.3, a pool needs a command name to hand out a connection. Later versions warn
# about that argument.
_COMMAND = ("FENCE",) if redis.VERSION[:2] < (5, 3) else ()


def resolve(target: Any) -> Target:
    if not isinstance(target, (redis.Redis, redis.asyncio.Redis)) and not _is_pool(target):
        raise TypeError(f"`fenced` cannot use {type(target)}: pass a `Redis` client or its pool")
    if hasattr(target, "command_stack"):
        raise TypeError(
            "`fenced` cannot use a pipeline: pass the client, and make the pipeline from the "
            "client that the block gets"
        )
    is_bound = isinstance(getattr(target, "connection_pool", None), _Loan)
    return Target(target, None if is_bound else target, has_savepoints=False)


class _Work:
    """The beginning and end of one block."""

    def __init__(self, target: Any, block: Block) -> None:
        self._target = target
        self._block = block

    async def __aenter__(self) -> Any:
        client, block = self._target, self._block
        if not block.is_nested:
            is_async = isinstance(client, (redis.asyncio.Redis, redis.asyncio.ConnectionPool))
            if _is_pool(client):
                client = (redis.asyncio if is_async else redis).Redis(connection_pool=client)
            pool, kind = client.connection_pool, _AsyncLoan if is_async else _SyncLoan
            connection = await _result(pool.get_connection(*_COMMAND))
            client = _bind(client, kind(pool, connection, block.transaction))
        loan = self._loan = client.connection_pool
        try:
            await loan.present_in_turn()
            if not block.is_nested:
                loan.follow_reconnects()
        except BaseException:
            await self._end(has_failed=True)
            raise
        self._uses, self._errors = loan.uses, loan.errors
        return client

    async def __aexit__(self, kind: object, *_: object) -> None:
        # Redis cannot roll back the commands before an error.
        if self._loan.uses != self._uses:
            is_done = self._block.is_complete and self._loan.errors == self._errors
            self._block.record(Outcome.COMMITTED if is_done else Outcome.UNKNOWN)
        await self._end(has_failed=kind is not None)

    def __enter__(self) -> Any:
        return run(self.__aenter__())

    def __exit__(self, *failure: object) -> None:
        run(self.__aexit__(*failure))

    async def _end(self, *, has_failed: bool) -> None:
        if not self._block.is_nested:
            await self._loan.end(has_failed=has_failed)
            return
        # The inner lock's writes are complete, so its release need not wait for the outer block.
        self._block.withdraw()
        with suppress(redis.RedisError):
            await self._loan.present_in_turn()


transaction = transaction_async = _Work


async def _result(returned: Any) -> Any:
    return await returned if inspect.isawaitable(returned) else returned


async def _disconnect(connection: Any) -> None:
    is_async = inspect.iscoroutinefunction(connection.disconnect)
    await _result(connection.disconnect(nowait=True) if is_async else connection.disconnect())


def _is_pool(target: Any) -> bool:
    return isinstance(target, (redis.ConnectionPool, redis.asyncio.ConnectionPool))


def _bind(client: Any, loan: _Loan) -> Any:
    bound = copy.copy(client)
    bound.connection_pool, bound.connection = loan, None
    bound.auto_close_connection_pool = False
    # These occupy a connection and write no keys, so they take another one from the pool.
    bound.pubsub, bound.monitor = client.pubsub, client.monitor
    for flag in ("single_connection_client", "_single_connection_client"):
        if flag in vars(bound):
            setattr(bound, flag, False)
    return bound


class _Loan:
    """Stands in for the pool of a bound client, and hands out the borrowed connection only."""

    def __init__(self, pool: Any, connection: Any, transaction: Transaction) -> None:
        self.connection = connection
        # The numbers of commands and pipelines so far, and of their answers with an error.
        self.uses = self.errors = 0
        self._pool = pool
        self._transaction = transaction
        self._is_closed = False
        # The number of commands and pipelines that are using the connection now.
        self._users = 0
        # Holds the connection from the end of the block until its last user returns it.
        self._overdue: list[Any] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)

    async def present(self, connection: Any) -> None:
        if tickets := self._transaction.tickets():
            await self.observe(_send(connection, tickets))

    async def present_in_turn(self) -> None:
        await _result(self.get_connection())
        self.uses -= 1
        try:
            await self.present(self.connection)
        finally:
            await _result(self.release(self.connection))

    def follow_reconnects(self) -> None:
        self._callback_method("register")(self.reconnected)

    async def observe(self, request: Awaitable[object]) -> object:
        """Count errors, which the block may catch, or get as the results of a pipeline."""
        try:
            answer = await request
        except BaseException as error:
            # redis-py loads a missing script and repeats the command.
            self.errors += not isinstance(error, redis.exceptions.NoScriptError)
            raise
        self.errors += isinstance(answer, list) and any(isinstance(it, Exception) for it in answer)
        return answer

    async def end(self, *, has_failed: bool) -> None:
        """Clear the tickets, or else disconnect."""
        self._is_closed, is_clean = True, not self._transaction.tickets()
        if deregister := self._callback_method("deregister"):
            deregister(self.reconnected)
        else:
            # Before redis-py 5.0.1 only subscriptions have callbacks, on connections of their own.
            self.connection.clear_connect_callbacks()
        try:
            if not (is_clean or has_failed or self._users):
                with suppress(redis.RedisError):
                    await _send(self.connection, "")
                    is_clean = True
        finally:
            if not is_clean:
                await _disconnect(self.connection)
            self._overdue.append(self.connection)
            await self._give_back()

    async def _lend(self) -> Any:
        self._users += 1
        self.uses += 1
        if self._is_closed:
            await _result(self.release(self.connection))
            raise RuntimeError(
                "this Redis client belongs to a `lock.fenced(..)` block that has ended: use it "
                "only inside that block"
            )
        return Proxy(self.connection, read_response=self.read_response)

    async def _read(self, arguments: Any, options: Any) -> object:
        return await _result(self.connection.read_response(*arguments, **options))

    async def _give_back(self) -> None:
        """Return the connection, unless a pipeline could still use it under the next ticket."""
        # Of several threads, only one can pop the connection.
        with suppress(IndexError):
            if not self._users and (returning := self._pool.release(self._overdue.pop())):
                await asyncio.shield(returning)

    def _callback_method(self, verb: str) -> Any:
        # These methods are private in one release.
        prefix = "_" if redis.VERSION == (5, 0, 1) else ""
        return getattr(self.connection, f"{prefix}{verb}_connect_callback", None)


class _SyncLoan(_Loan):
    def __init__(self, pool: Any, connection: Any, transaction: Transaction) -> None:
        super().__init__(pool, connection, transaction)
        self._turn = threading.RLock()

    def get_connection(self, *_: object, **__: object) -> Any:
        self._turn.acquire()
        return run(self._lend())

    def release(self, _: object) -> None:
        self._users -= 1
        self._turn.release()
        run(self._give_back())

    def read_response(self, *arguments: object, **options: object) -> object:
        return run(self.observe(self._read(arguments, options)))

    def reconnected(self, connection: Any) -> None:
        run(self.present(connection))


class _AsyncLoan(_Loan):
    def __init__(self, pool: Any, connection: Any, transaction: Transaction) -> None:
        super().__init__(pool, connection, transaction)
        self._turn = asyncio.Lock()
        self._task: object = None

    async def get_connection(self, *_: object, **__: object) -> Any:
        # A task can take the connection again, because it may send commands while its pipeline
        # watches keys.
        if self._task is not asyncio.current_task():
            await self._turn.acquire()
            self._task = asyncio.current_task()
        return await self._lend()

    async def release(self, _: object) -> None:
        self._users -= 1
        if self._users == 0:
            self._task = None
            self._turn.release()
        await self._give_back()

    async def read_response(self, *arguments: object, **options: object) -> object:
        return await self.observe(self._read(arguments, options))

    reconnected = _Loan.present


async def _send(connection: Any, tickets: str) -> None:
    try:
        with hiding_tickets(clears_frames=True):
            await _result(connection.send_command("FENCE", "TICKET", *tickets.split()))
            await _result(connection.read_response())
    except redis.ResponseError as error:
        if "unknown command" in str(error):
            raise sql.no_gateway("Redis") from None
        raise


# The pooled connections on which `show` has presented a ticket.
_CARRIERS: WeakKeyDictionary[object, list[Shown]] = WeakKeyDictionary()


class _Ticket(Secret):
    """Hides a ticket from the error of a pipeline, which quotes the failed command."""

    __slots__ = ()

    def __str__(self) -> str:
        return "<hidden>"


def show(client: Any, hold: Hold) -> None:
    run(show_async(client, hold))


async def show_async(client: Any, hold: Hold) -> None:
    pool = _shared_pool(client)
    tickets = claim(_carrier(client), hold)
    if pool is None:
        await _result(client.execute_command("FENCE", "TICKET", *map(_Ticket, tickets.split())))
        return
    _hook(pool, is_async=isinstance(client, redis.asyncio.Redis))
    connection = await _result(pool.get_connection(*_COMMAND))
    try:
        _CARRIERS.setdefault(connection, []).append(Shown(hold, None))
        await _send(connection, tickets)
    finally:
        await _result(pool.release(connection))


def _carrier(client: Any) -> object:
    """Return the object whose users would all write under a ticket that `client` presents."""
    return client.connection or client.connection_pool


def _shared_pool(client: Any) -> Any:
    """Return the client's pool, or `None` if the client stands for one connection."""
    pool = client.connection_pool
    is_single = client.connection or getattr(client, "single_connection_client", False)
    return (
        None if is_single or pool.max_connections == 1 or hasattr(client, "command_stack") else pool
    )


def _hook(pool: Any, *, is_async: bool) -> None:
    """Drop the tickets of released locks at checkout: a connection returns after each command."""
    get_connection = pool.get_connection
    if hasattr(get_connection, "takes_tickets_back"):
        return

    def get(*args: Any, **kwargs: Any) -> Any:
        return run(get_async(*args, **kwargs))

    async def get_async(*args: Any, **kwargs: Any) -> Any:
        connection = await _result(get_connection(*args, **kwargs))
        if _forget_released(connection):
            # The next command connects again, without tickets.
            await _disconnect(connection)
        return connection

    wrapper: Any = get_async if is_async else get
    wrapper.takes_tickets_back = True
    pool.get_connection = wrapper


def _forget_released(connection: object) -> bool:
    """Return whether the connection carries tickets of released locks only."""
    shown = _CARRIERS.get(connection)
    if shown is None:
        return False
    shown[:] = [entry for entry in shown if entry.unreleased()]
    return not shown and _CARRIERS.pop(connection, None) is not None
