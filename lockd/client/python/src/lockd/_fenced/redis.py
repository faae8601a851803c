"""`fenced` for redis-py: a block presents its tickets on private connections.

The block yields a copy of the client, which keeps a subclass's methods and the response callbacks.
That copy takes its connections from the block, and not from the program's pool.
"""

import asyncio
import copy
import os
import threading
from contextlib import suppress
from typing import Any

import redis
import redis.asyncio

from lockd._coroutines import result_of, run
from lockd._errors import Outcome
from lockd._fenced.block import Block
from lockd._fenced.redis_connections import Connections, disconnect
from lockd._proxy import Proxy
from lockd._refusals import hiding_tickets, is_stale
from lockd._tickets import presentable
lazy from lockd._hold import Hold

# A block's further concurrent commands wait for a connection, as in a `BlockingConnectionPool`.
CONNECTIONS_MAX = 16
WAIT_SECONDS_MAX = 20

# The methods of a connection that use its socket, or open one.
_CALLS = ("can_read", "connect", "read_response", "send_command", "send_packed_command")


def new_block(hold: Hold, target: Any) -> Block:
    if isinstance(target, (redis.client.Pipeline, redis.asyncio.client.Pipeline)):
        raise TypeError(
            "`lock.fenced` cannot use a pipeline: pass the client, and make the pipeline from the "
            "client that the block gets"
        )
    for module in (redis, redis.asyncio):
        if isinstance(target, (module.Redis, module.ConnectionPool)):
            is_pool = isinstance(target, module.ConnectionPool)
            client = module.Redis(connection_pool=target) if is_pool else target
            return _RedisBlock(hold, target, client)
    raise TypeError(f"`lock.fenced` cannot use {type(target)}: pass a `Redis` client or its pool")


class _RedisBlock(Block):
    def __init__(self, hold: Hold, target: object, client: Any) -> None:
        super().__init__(hold, target)
        self.is_async = isinstance(client, redis.asyncio.Redis)
        self._client, self._pool = client, client.connection_pool
        # The block's connections that a command, pipeline or subscription is using, and the others.
        self._lent: dict[object, Any] = {}
        self._free: list[Any] = []
        self._is_running = self._is_broken = self._has_errors = False
        self._refusal: BaseException | None = None
        self._process = os.getpid()

    def check(self) -> None:
        if not self._is_running or self._process != os.getpid():
            raise RuntimeError(
                f"this Redis client belongs to a `fenced` block of lock {self.hold.name} that has "
                "ended, or runs in another process: use it only inside that block"
            )
        if self._is_broken:
            raise self._no_connection()

    def note_work(self, *, has_errors: bool) -> None:
        """Record work, which Redis cannot roll back, in this block and the outer ones."""
        self.record(Outcome.UNKNOWN)
        self._has_errors |= has_errors
        if isinstance(self.outer, _RedisBlock):
            self.outer.note_work(has_errors=has_errors)

    def _join(self) -> None:
        if not isinstance(self._pool, _Pool):
            self._refuse_same_pool()
            return
        outer = self.outer = self._pool.lockd_block
        outer.check()
        self._pool, self.holds = self._pool.lockd_target, [*outer.holds, self.hold]

    async def _begin(self) -> Any:
        self._is_running = True
        self._turns: Any = (asyncio if self.is_async else threading).Semaphore(CONNECTIONS_MAX)
        self._tickets = presentable(self.holds)
        self._connections = await Connections.of(self._pool, is_async=self.is_async)
        self._free.append(await self._connections.take(self._tickets))
        client = copy.copy(self._client)
        client.connection = None
        client.connection_pool = _Pool(
            self._pool,
            lockd_block=self,
            get_connection=self._method(self._lend),
            release=self._method(self._take_back),
        )
        client.single_connection_client = client.auto_close_connection_pool = False
        return client

    async def _end(self, *, has_failed: bool) -> None:
        self._is_running = False
        is_clean = not (has_failed or self._lent or self._process != os.getpid())
        if is_clean and not self._has_errors and self.outcome is Outcome.UNKNOWN:
            self.record(Outcome.COMMITTED)
        try:
            while is_clean and self._tickets and self._free:
                await self._connections.keep(self._free.pop())
        finally:
            for connection in [*self._free, *self._lent.copy().values()]:
                await disconnect(connection)
        if not has_failed:
            if self._refusal:
                # The block has caught the refusal, or a pipeline has returned it as a result.
                raise self._refusal
            self._check_not_lost()

    async def _lend(self, *_: object, **__: object) -> Any:
        self.check()
        await self._take_turn()
        loan = object()
        try:
            try:
                self._lent[loan] = self._free.pop()
            except IndexError:
                self.check()
                with hiding_tickets():
                    self._lent[loan] = await self._connections.take(self._tickets)
            self.check()
        except BaseException:
            await self._drop(loan)
            self._turns.release()
            raise
        calls = {it: self._method(self._call, loan, it) for it in _CALLS}
        drop = self._method(self._drop, loan)
        return Proxy(self._lent[loan], lockd_loan=loan, disconnect=drop, **calls)

    async def _take_turn(self) -> None:
        with suppress(TimeoutError):
            if not self.is_async:
                has_turn = self._turns.acquire(timeout=WAIT_SECONDS_MAX)
            elif self._turns.locked():
                has_turn = await asyncio.wait_for(self._turns.acquire(), WAIT_SECONDS_MAX)
            else:
                has_turn = await self._turns.acquire()
            if has_turn:
                return
        raise redis.ConnectionError(
            f"lock {self.hold.name}: all {CONNECTIONS_MAX} connections of the `fenced` block stay "
            "in use: run fewer pipelines, subscriptions and blocking commands at once"
        )

    async def _take_back(self, lent: Any) -> None:
        if self._is_running and (connection := self._lent.pop(lent.lockd_loan, None)):
            self._free.append(connection)
        self._turns.release()

    async def _drop(self, loan: object, /, *_: object, **__: object) -> None:
        if connection := self._lent.pop(loan, None):
            await disconnect(connection)

    async def _call(self, loan: object, name: str, /, *arguments: object, **options: object) -> Any:
        """Call a connection's method, unless redis-py would connect again for it."""
        connection = self._lent.get(loan)
        if connection is None or not self._is_running:
            raise self._no_connection()
        self._note([])
        try:
            answer = await result_of(getattr(connection, name)(*arguments, **options))
        except BaseException as error:
            self._note([error])
            if not isinstance(error, (redis.ResponseError, redis.DataError)):
                self._is_broken = True
                await self._drop(loan)
            raise
        if isinstance(answer, list):
            self._note([it for it in answer if isinstance(it, Exception)])
        return answer

    def _note(self, errors: list[BaseException]) -> None:
        # redis-py loads a missing script, which has not run, and calls it again.
        errors = [it for it in errors if not isinstance(it, redis.exceptions.NoScriptError)]
        self._refusal = self._refusal or next(filter(is_stale, errors), None)
        self.note_work(has_errors=bool(errors))

    def _method(self, step: Any, *first: object) -> Any:
        """Return a coroutine function in the form that this kind of client calls."""

        def method(*arguments: object, **options: object) -> Any:
            coroutine = step(*first, *arguments, **options)
            return coroutine if self.is_async else run(coroutine)

        return method

    def _no_connection(self) -> Exception:
        return redis.ConnectionError(
            f"lock {self.hold.name}: a connection of the `fenced` block is closed, and the block "
            "never reconnects: check the data, and begin a new block"
        )


class _Pool(Proxy):
    """Stands in for the pool of a block's client."""

    lockd_block: _RedisBlock
