"""Runs each call of a function under a lock."""

from __future__ import annotations

import functools
import inspect
import re
import string
from typing import TYPE_CHECKING, Any, Protocol

from lockd._errors import InvalidArgument

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

# A decorated function's parameter of this name receives the held lock.
LOCK = "lock"


class _Acquisition(Protocol):
    """Holds a lock for the duration of a `with` or `async with` block."""

    def __enter__(self) -> object: ...
    def __exit__(self, _: object, error: BaseException | None, __: object, /) -> None: ...
    async def __aenter__(self) -> object: ...
    async def __aexit__(self, _: object, error: BaseException | None, __: object, /) -> None: ...


def decorate(
    function: Callable[..., Any],
    names: Iterable[str],
    acquisition: Callable[[Mapping[str, object]], _Acquisition],
) -> Callable[..., Any]:
    """Wrap `function`. `acquisition` fills the arguments of a call into the lock names."""
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(
            "a lock cannot decorate a generator, which would run after the release: use a `with` "
            "block inside it"
        )
    inner = inspect.signature(function)
    outer = inner.replace(parameters=[it for it in inner.parameters.values() if it.name != LOCK])
    for name in names:
        _check_fields(name, outer)

    def bind(args: Any, kwargs: Any) -> dict[str, object]:
        bound = outer.bind(*args, **kwargs)
        bound.apply_defaults()
        return bound.arguments

    def call(arguments: dict[str, object], lock: object) -> Any:
        bound = inner.bind_partial()
        # The `lock` argument is ignored if the function's signature does not have it.
        bound.arguments.update(arguments, lock=lock)
        return function(*bound.args, **bound.kwargs)

    def locked(*args: Any, **kwargs: Any) -> Any:
        arguments = bind(args, kwargs)
        with acquisition(arguments) as lock:
            return call(arguments, lock)

    async def locked_async(*args: Any, **kwargs: Any) -> Any:
        arguments = bind(args, kwargs)
        async with acquisition(arguments) as lock:
            return await call(arguments, lock)

    wrapper: Any = locked_async if inspect.iscoroutinefunction(function) else locked
    functools.update_wrapper(wrapper, function)
    # Celery and FastAPI read the signature, and must not expect the lock from the caller.
    wrapper.__signature__ = outer
    decorated: Callable[..., Any] = wrapper
    return decorated


def _check_fields(name: str, signature: inspect.Signature) -> None:
    for _, field, _, _ in string.Formatter().parse(name):
        if field is not None and re.split(r"[.\[]", field)[0] not in signature.parameters:
            raise InvalidArgument(
                f"lock {name}: the function has no parameter for {{{field}}}: each field in the "
                "lock's name must be a parameter of the decorated function"
            )
