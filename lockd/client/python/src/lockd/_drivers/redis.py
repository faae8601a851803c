"""Clients and pools of redis-py.

Redis has no transaction that could carry a ticket. So a block borrows one connection from the pool,
and works with a copy of the client that is bound to it.
"""

from __future__ import annotations

import asyncio
import copy
import threading
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import redis
import redis.asyncio

from lockd._drivers import Target, sql
from lockd._errors import Outcome
from lockd._proxy import Proxy
from lockd._refusals import hiding_tickets
from lockd._shown import Shown, claim
from lockd._tickets import Secret

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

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


@contextmanager
def transaction(target: Any, block: Block) -> Iterator[Any]:
    if block.is_nested:
        loan = target.connection_pool
        try:
            loan.present_again()
            with loan.recording(block):
                yield target
        finally:
            # The inner lock's writes are complete, so its release need not wait for the outer
            # block.
            block.withdraw()
            with suppress(redis.RedisError):
                loan.present_again()
        return
    client = redis.Redis(connection_pool=target) if _is_pool(target) else target
    pool = client.connection_pool
    loan = _SyncLoan(pool, pool.get_connection(*_COMMAND), block.transaction)
    is_clean = False
    try:
        loan.present(loan.connection)
        loan.follow_reconnects()
        with loan.recording(block):
            yield _bind(client, loan)
        if loan.close() and block.transaction.tickets():
            with suppress(redis.RedisError):
                _send(loan.connection, "")
                is_clean = True
    finally:
        loan.close()
        if not is_clean and block.transaction.tickets():
            loan.connection.disconnect()
        loan.give_back()


@asynccontextmanager
async def transaction_async(target: Any, block: Block) -> AsyncIterator[Any]:
    if block.is_nested:
        loan = target.connection_pool
        try:
            await loan.present_again()
            with loan.recording(block):
                yield target
        finally:
            block.withdraw()
            with suppress(redis.RedisError):
                await loan.present_again()
        return
    client = redis.asyncio.Redis(connection_pool=target) if _is_pool(target) else target
    pool = client.connection_pool
    loan = _AsyncLoan(pool, await pool.get_connection(*_COMMAND), block.transaction)
    is_clean = False
    try:
        await loan.present(loan.connection)
        loan.follow_reconnects()
        with loan.recording(block):
            yield _bind(client, loan)
        if loan.close() and block.transaction.tickets():
            with suppress(redis.RedisError):
                await _send_async(loan.connection, "")
                is_clean = True
    finally:
        loan.close()
        if not is_clean and block.transaction.tickets():
            await loan.connection.disconnect(nowait=True)
        await asyncio.shield(loan.give_back())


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
        self._pool = pool
        self._transaction = transaction
        self._is_closed = False
        # The number of commands and pipelines that are using the connection now.
        self._users = 0
        # The number of commands and pipelines that have used the connection.
        self._uses = 0
        self._errors = 0
        # Whether the last user has to return the connection to the pool.
        self._is_overdue = False
        self._is_returned = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)

    def follow_reconnects(self) -> None:
        self._callback_method("register")(self.present)

    def note_answer(self, answer: object) -> object:
        """Count errors, which the block may catch, or get as the results of a pipeline."""
        answers = answer if isinstance(answer, list) else [answer]
        errors = (it for it in answers if isinstance(it, BaseException))
        # redis-py loads a missing script and repeats the command.
        self._errors += any(not isinstance(it, redis.exceptions.NoScriptError) for it in errors)
        return answer

    @contextmanager
    def noting_errors(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self.note_answer(error)
            raise

    def close(self) -> bool:
        """End the loan. Return whether the connection is idle, and not subscribed or watching."""
        self._is_closed = True
        if deregister := self._callback_method("deregister"):
            deregister(self.present)
        else:
            # Before redis-py 5.0.1 only subscriptions have callbacks, on connections of their own.
            self.connection.clear_connect_callbacks()
        return self._users == 0

    @contextmanager
    def recording(self, block: Block) -> Iterator[None]:
        """Record the block's outcome. Redis cannot roll back the commands before an error."""
        before, errors = self._uses, self._errors
        try:
            yield
        finally:
            if self._uses != before:
                is_done = block.is_complete and self._errors == errors
                block.record(Outcome.COMMITTED if is_done else Outcome.UNKNOWN)

    def _callback_method(self, verb: str) -> Any:
        # These methods are private in one release.
        prefix = "_" if redis.VERSION == (5, 0, 1) else ""
        return getattr(self.connection, f"{prefix}{verb}_connect_callback", None)

    def _check_open(self) -> None:
        if self._is_closed:
            raise RuntimeError(
                "this Redis client belongs to a `lock.fenced(..)` block that has ended: use it "
                "only inside that block"
            )


class _Observed(Proxy):
    def read_response(self, *arguments: object, **options: object) -> object:
        with self.loan.noting_errors():
            return self.loan.note_answer(self.lockd_target.read_response(*arguments, **options))


class _AsyncObserved(Proxy):
    async def read_response(self, *arguments: object, **options: object) -> object:
        with self.loan.noting_errors():
            return self.loan.note_answer(
                await self.lockd_target.read_response(*arguments, **options)
            )


class _SyncLoan(_Loan):
    def __init__(self, pool: Any, connection: Any, transaction: Transaction) -> None:
        super().__init__(pool, connection, transaction)
        self._turn = threading.RLock()
        self._returning = threading.RLock()

    def get_connection(self, *_: object, **__: object) -> Any:
        self._turn.acquire()
        self._users += 1
        self._uses += 1
        try:
            self._check_open()
        except RuntimeError:
            self.release(self.connection)
            raise
        return _Observed(self.connection, loan=self)

    def release(self, _: object) -> None:
        self._users -= 1
        self._turn.release()
        if self._is_overdue:
            self.give_back()

    def give_back(self) -> None:
        """Return the connection, unless a pipeline could still use it under the next ticket."""
        with self._returning:
            self._is_overdue = True
            if self._users or self._is_returned:
                return
            self._is_returned = True
        self._pool.release(self.connection)

    def present(self, connection: Any) -> None:
        """Present the tickets. redis-py calls this after a reconnect too."""
        if tickets := self._transaction.tickets():
            with self.noting_errors():
                _send(connection, tickets)

    def present_again(self) -> None:
        with self._turn:
            self._check_open()
            self.present(self.connection)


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
        self._users += 1
        self._uses += 1
        try:
            self._check_open()
        except RuntimeError:
            await self.release(self.connection)
            raise
        return _AsyncObserved(self.connection, loan=self)

    async def release(self, _: object) -> None:
        self._users -= 1
        if self._users == 0:
            self._task = None
            self._turn.release()
        if self._is_overdue:
            await self.give_back()

    async def give_back(self) -> None:
        self._is_overdue = True
        if not self._users and not self._is_returned:
            self._is_returned = True
            await self._pool.release(self.connection)

    async def present(self, connection: Any) -> None:
        if tickets := self._transaction.tickets():
            with self.noting_errors():
                await _send_async(connection, tickets)

    async def present_again(self) -> None:
        connection = await self.get_connection()
        try:
            await self.present(self.connection)
        finally:
            await self.release(connection)


def _send(connection: Any, tickets: str) -> None:
    with _through_gateway():
        connection.send_command("FENCE", "TICKET", *tickets.split())
        connection.read_response()


async def _send_async(connection: Any, tickets: str) -> None:
    with _through_gateway():
        await connection.send_command("FENCE", "TICKET", *tickets.split())
        await connection.read_response()


@contextmanager
def _through_gateway() -> Iterator[None]:
    try:
        with hiding_tickets():
            yield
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
    pool = _shared_pool(client)
    tickets = claim(_carrier(client), hold)
    if pool is None:
        client.execute_command("FENCE", "TICKET", *map(_Ticket, tickets.split()))
        return
    _hook(pool, is_async=False)
    connection = pool.get_connection(*_COMMAND)
    try:
        _CARRIERS.setdefault(connection, []).append(Shown(hold, None))
        _send(connection, tickets)
    finally:
        pool.release(connection)


async def show_async(client: Any, hold: Hold) -> None:
    pool = _shared_pool(client)
    tickets = claim(_carrier(client), hold)
    if pool is None:
        await client.execute_command("FENCE", "TICKET", *map(_Ticket, tickets.split()))
        return
    _hook(pool, is_async=True)
    connection = await pool.get_connection(*_COMMAND)
    try:
        _CARRIERS.setdefault(connection, []).append(Shown(hold, None))
        await _send_async(connection, tickets)
    finally:
        await pool.release(connection)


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
        connection = get_connection(*args, **kwargs)
        if _forget_released(connection):
            # The next command connects again, without tickets.
            connection.disconnect()
        return connection

    async def get_async(*args: Any, **kwargs: Any) -> Any:
        connection = await get_connection(*args, **kwargs)
        if _forget_released(connection):
            await connection.disconnect(nowait=True)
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
