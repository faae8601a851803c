"""`lock.fenced(..)`, for the libraries that have no wrapped pool: asyncpg and redis-py.

`block` has the locks and the outcome of one block. Each library's module is imported only when it
is used, and relies on that library's public interface alone.
"""

from importlib import import_module
from typing import Any

from lockd._coroutines import run
from lockd._libraries import package_of, require_supported
lazy from lockd._fenced.block import Block
lazy from lockd._hold import Hold


class Fenced[T = Any]:
    """A fenced transaction, or fenced work in Redis, for one `with` or `async with` block."""

    def __init__(self, hold: Hold, target: object) -> None:
        package = package_of(target)
        if package not in ("asyncpg", "redis") or hasattr(target, "lockd_fence"):
            raise TypeError(
                f"`lock.fenced` takes only asyncpg and redis-py, not {type(target)}. Wrap the pool "
                "(`lockd.fence(engine)`, `lockd.psycopg`, or an ENGINE of `lockd.django`) and use "
                "the library's own transaction in the lock's block, or connect with "
                "`lock.login(url)`"
            )
        require_supported(package)
        self._block: Block = import_module(f"{__name__}.{package}").new_block(hold, target)
        self._is_entered = False

    def __enter__(self) -> T:
        if self._block.is_async:
            raise TypeError("this database object is for asyncio: use `async with lock.fenced(..)`")
        return run(self._enter())

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        run(self._block.close(error))

    async def __aenter__(self) -> T:
        if not self._block.is_async:
            raise TypeError("this database object is not for asyncio: use `with lock.fenced(..)`")
        return await self._enter()

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        await self._block.close(error)

    async def _enter(self) -> T:
        if self._is_entered:
            raise RuntimeError(
                "this fenced transaction was already used: call `lock.fenced(..)` again for each "
                "`with` block"
            )
        self._is_entered = True
        handle: T = await self._block.open()
        return handle
