"""Runs each call of a function under a lock."""

import asyncio
import enum
import functools
import inspect
import re
import string
from annotationlib import Format
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
)
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from types import FunctionType
from typing import Any, Protocol, cast

from lockd._errors import InvalidArgument

# A decorated function's parameter of this name receives the held lock.
LOCK = "lock"

# The results through which a decorator may run a generator's body later.
_LAZY = (Iterator, AsyncIterator, AbstractContextManager, AbstractAsyncContextManager)

_AFTER_RELEASE = "after the lock's release: put the lock's decorator directly above `async def`"
_OUTSIDE_CONTEXT = "outside `lend` or `without_locks`: pass the `async def` function itself"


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
    if isinstance(function, (staticmethod, classmethod)):
        method: Any = type(function)
        return cast("Callable[..., Any]", method(decorate(function.__func__, names, acquisition)))
    if _is_generator(function):
        raise TypeError(
            "a lock cannot decorate a generator, which would run after the release: use a `with` "
            "block inside it"
        )
    # An annotation may name a class that is defined later, or imported only for type checkers.
    inner = inspect.signature(function, annotation_format=Format.FORWARDREF)
    outer = inner.replace(parameters=[it for it in inner.parameters.values() if it.name != LOCK])
    for name in names:
        _check_fields(name, outer)

    lazy, lazy_or_pending = _unfinished_results(function)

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
            return _finished(call(arguments, lock), lazy_or_pending, _AFTER_RELEASE)

    async def locked_async(*args: Any, **kwargs: Any) -> Any:
        arguments = bind(args, kwargs)
        async with acquisition(arguments) as lock:
            return _finished(await call(arguments, lock), lazy, _AFTER_RELEASE)

    wrapper: Any = locked_async if inspect.iscoroutinefunction(function) else locked
    functools.update_wrapper(wrapper, function)
    # Celery and FastAPI read the signature, and must not expect the lock from the caller.
    wrapper.__signature__ = outer
    decorated: Callable[..., Any] = wrapper
    return decorated


def fill_name(template: str, arguments: Mapping[str, object]) -> str:
    """Return a lock's name for the arguments of one call."""
    return _NameFormatter(template).vformat(template, (), arguments)


class _NameFormatter(string.Formatter):
    """Refuses a value whose text may differ between two calls that must exclude each other."""

    def __init__(self, template: str) -> None:
        self._template = template
        self._fields: list[str] = []

    def get_field(self, field_name: str, args: Any, kwargs: Any) -> Any:
        self._fields.append(field_name)
        return super().get_field(field_name, args, kwargs)

    def format_field(self, value: Any, format_spec: str) -> Any:
        # A field within a format specification is formatted before its outer field.
        field, kind = self._fields.pop(), type(value)
        if _has_text_of(kind, object):
            problem, better = "may contain an address or changing fields", f"{field}.id"
        elif _has_text_of(kind, enum.Enum):
            problem, better = "can differ from its value's", f"{field}.value"
        else:
            return super().format_field(value, format_spec)
        raise InvalidArgument(
            f"lock {self._template}: {{{field}}} has the type {kind.__name__}, whose text "
            f"{problem}, so two calls might not exclude each other: write a field such as "
            f"{{{better}}}, or {{{field}!s}} if that text is stable. A changed name is another "
            "lock, so stop the old workers first"
        )


def _has_text_of(kind: type, base: type) -> bool:
    return all(getattr(kind, it) is getattr(base, it) for it in ("__str__", "__format__"))


def run_within(function: Any, context: Callable[[], AbstractContextManager[None]]) -> Any:
    """Wrap a function or coroutine function, so that each call runs inside `context()`."""
    if isinstance(function, (staticmethod, classmethod)):
        return type(function)(run_within(function.__func__, context))
    if not callable(function):
        raise TypeError(f"pass a function, not {type(function).__name__}")
    lazy, lazy_or_pending = _unfinished_results(function)

    def call(*args: Any, **kwargs: Any) -> Any:
        with context():
            return _finished(function(*args, **kwargs), lazy_or_pending, _OUTSIDE_CONTEXT)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        with context():
            return _finished(await function(*args, **kwargs), lazy, _OUTSIDE_CONTEXT)

    return functools.wraps(function)(call_async if inspect.iscoroutinefunction(function) else call)


def _unfinished_results(function: Any) -> tuple[tuple[type, ...], tuple[type, ...]]:
    """Return the types that show that the body has not run, after an `await` and after a call."""
    layers = _layers(function)
    lazy = (*_LAZY, Coroutine) if any(map(_is_generator, layers)) else (Coroutine,)
    return lazy, (*lazy, Awaitable) if any(map(inspect.iscoroutinefunction, layers)) else lazy


def _is_generator(function: object) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _layers(function: Callable[..., Any]) -> list[Any]:
    """Return a function and the functions that it wraps, with or without `functools.wraps`."""
    layers: list[Any] = [function, type(function).__call__]
    for layer in layers:
        inner = [getattr(layer, name, None) for name in ("__wrapped__", "func")]
        for cell in getattr(layer, "__closure__", None) or ():
            with suppress(ValueError):
                inner.append(cell.cell_contents)
        layers += [it for it in inner if type(it) is FunctionType and it not in layers]
    return layers


def _finished(result: object, unfinished: tuple[type, ...], advice: str) -> object:
    """Refuse a result that would run the function's body after the call has ended."""
    if not isinstance(result, unfinished):
        return result
    if isinstance(result, Coroutine):
        result.close()
    elif isinstance(result, asyncio.Future):
        result.cancel()
    raise TypeError(
        f"the decorated function has returned a {type(result).__name__}, which would run {advice}, "
        "or use a `with` block inside the function"
    )


def _check_fields(name: str, signature: inspect.Signature) -> None:
    for _, field, _, _ in string.Formatter().parse(name):
        if field is not None and re.split(r"[.\[]", field)[0] not in signature.parameters:
            raise InvalidArgument(
                f"lock {name}: the function has no parameter for {{{field}}}: each field in the "
                "lock's name must be a parameter of the decorated function"
            )
