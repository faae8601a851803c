"""Lets one coroutine serve both synchronous libraries and those of asyncio.

For a synchronous library the coroutine never suspends, so `run` needs no event loop.
"""

import inspect
from collections.abc import Coroutine
from typing import Any


def run[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine that calls a synchronous library."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("internal error in lockd: a synchronous database call tried to await")


async def result_of(returned: Any) -> Any:
    """Return the result of a call to either kind of library."""
    return await returned if inspect.isawaitable(returned) else returned
