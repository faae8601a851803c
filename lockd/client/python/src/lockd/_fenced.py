"""`lock.fenced(..)`: one transaction under the tickets of one or more locks.

This module tracks which locks a transaction has, and translates errors. The modules in `_drivers`
talk to the libraries.
"""

from __future__ import annotations

from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from lockd import _drivers
from lockd._block import Block
from lockd._drivers.versions import require_supported
from lockd._errors import Outcome
from lockd._refusals import hiding_tickets

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator
    from contextlib import AbstractAsyncContextManager, AbstractContextManager
    from types import TracebackType

    import typing_extensions

    from lockd._hold import Hold

    # The default keeps `Fenced` without a parameter valid in annotations.
    T_co = typing_extensions.TypeVar("T_co", covariant=True, default=Any)
else:
    T_co = TypeVar("T_co", covariant=True)


class Fenced(Generic[T_co]):
    """A fenced transaction, for one `with` or `async with` block."""

    def __init__(self, hold: Hold, target: object) -> None:
        self._sync: AbstractContextManager[T_co] = _fenced(hold, target)
        self._async: AbstractAsyncContextManager[T_co] = _fenced_async(hold, target)
        self._is_entered = False

    def __enter__(self) -> T_co:
        self._enter()
        return self._sync.__enter__()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._sync.__exit__(kind, error, traceback)

    async def __aenter__(self) -> T_co:
        self._enter()
        return await self._async.__aenter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._async.__aexit__(kind, error, traceback)

    def _enter(self) -> None:
        if self._is_entered:
            raise RuntimeError(
                "this fenced transaction was already used: call `lock.fenced(..)` again for each "
                "`with` block"
            )
        self._is_entered = True


@contextmanager
def _fenced(hold: Hold, target: object) -> Iterator[Any]:
    driver, is_async = _drivers.find(target)
    if is_async:
        raise TypeError(f"{type(target)} belongs to asyncio: use `async with lock.fenced(..)`")
    require_supported(_drivers.package_of(target))
    block = Block(hold, driver.resolve(target))
    try:
        with hiding_tickets(), driver.transaction(block.target, block) as handle:
            block.begin(handle)
            yield handle
            block.complete()
        if block.commits and block.outcome is Outcome.ROLLED_BACK:
            block.record(Outcome.COMMITTED)
    except Exception as error:
        lost = block.transaction.loss(error, block.holds)
        block.add_outcome(lost or error)
        if lost:
            raise lost from error
        raise
    finally:
        block.end()


@asynccontextmanager
async def _fenced_async(hold: Hold, target: object) -> AsyncIterator[Any]:
    driver, is_async = _drivers.find(target)
    if not is_async:
        raise TypeError(f"{type(target)} does not belong to asyncio: use `with lock.fenced(..)`")
    require_supported(_drivers.package_of(target))
    block = Block(hold, driver.resolve(target))
    try:
        with hiding_tickets():
            async with driver.transaction_async(block.target, block) as handle:
                block.begin(handle)
                yield handle
                block.complete()
        if block.commits and block.outcome is Outcome.ROLLED_BACK:
            block.record(Outcome.COMMITTED)
    except Exception as error:
        lost = await block.transaction.loss_async(error, block.holds)
        block.add_outcome(lost or error)
        if lost:
            raise lost from error
        raise
    finally:
        await block.end_async()
