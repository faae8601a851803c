"""A lock's decorator above other decorators, and the names that it fills in."""

import asyncio
import dataclasses
import datetime
import enum
import functools
import inspect
import pathlib
import uuid
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any

import pytest

import lockd

if TYPE_CHECKING:
    from decimal import Decimal

pytestmark = pytest.mark.usefixtures("lockd_cell")
client = lockd.Client()


def hidden(function: Any) -> Any:
    return lambda seen: function(seen)  # noqa: PLW0108


def logged(function: Any) -> Any:
    return functools.wraps(function)(hidden(function))


async def coroutine(seen: list[object]) -> None:
    seen.append(await client.awho("job"))


def generator(seen: list[object]) -> Any:
    yield seen.append(client.who("job"))


async def async_generator(seen: list[object]) -> Any:
    yield seen.append(await client.awho("job"))


@pytest.mark.parametrize(
    "function",
    [
        *(wrap(it) for wrap in (hidden, logged) for it in (coroutine, generator, async_generator)),
        contextmanager(generator),
        asynccontextmanager(async_generator),
        functools.wraps(coroutine)(lambda seen: asyncio.ensure_future(coroutine(seen))),
    ],
)
def test_a_body_that_would_run_after_the_release_is_refused(function: Any) -> None:
    seen: list[object] = []

    async def main() -> None:
        with pytest.raises(TypeError, match="after the lock's release"):
            client.lock("job")(function)(seen)
        assert await client.awho("job") is None

    asyncio.run(main())
    assert seen == []


@pytest.mark.parametrize(("body", "finish"), [(coroutine, asyncio.run), (generator, list)])
def test_a_decorator_that_finishes_the_body_is_locked(body: Any, finish: Any) -> None:
    seen: list[object] = []
    client.lock("job")(functools.wraps(body)(lambda seen: finish(body(seen))))(seen)
    assert isinstance(*seen, lockd.Who)


def test_a_plain_function_may_return_an_iterator() -> None:
    assert list(client.lock("job")(lambda: (it for it in "ab"))()) == ["a", "b"]


def test_static_and_class_methods_keep_their_kind() -> None:
    class Jobs:
        @client.lock("orders/{order}")
        @staticmethod
        def ship(order: object = 1) -> object:
            return client.who("orders/1") and order

        @client.lock("orders/{order}")
        @classmethod
        async def cancel(cls, order: int) -> object:
            return await client.awho(f"orders/{order}") and cls

    assert Jobs.ship() == Jobs().ship() == 1
    assert asyncio.run(Jobs.cancel(2)) is Jobs


def test_annotations_may_use_names_that_are_undefined_at_run_time() -> None:
    class Shop:
        @client.lock("orders/{order}")
        def pay(self: Shop, order: int, price: Decimal, lock: lockd.Lock) -> list[Decimal]:
            return [order, price, lock.name]

    async def refund(price: Decimal) -> Decimal:
        return price

    assert Shop().pay(1, 2) == [1, 2, "orders/1"]
    # FastAPI converts an argument to the type of its annotation.
    assert inspect.signature(Shop.pay).parameters["order"].annotation is int
    with client.lock("job") as lock:
        for decorate in (client.lock("refunds/{price}"), lock.lend, lockd.without_locks):
            assert asyncio.run(decorate(refund)(3)) == 3


def test_the_signatures_of_the_public_interface_can_be_inspected() -> None:
    for public in (getattr(lockd, it) for it in lockd.__all__):
        for _, function in inspect.getmembers(public, inspect.isfunction):
            inspect.signature(function)
        if inspect.isfunction(public):
            inspect.signature(public)


def test_lend_and_without_locks_name_their_own_remedy_for_a_generator() -> None:
    with client.lock("job") as lock:
        for function in (lock.lend(generator), lockd.without_locks(generator)):
            with pytest.raises(TypeError, match="outside `lend` or `without_locks`"):
                function([])


@dataclasses.dataclass
class Account:
    id: int = 7


class Region(str, enum.Enum):  # noqa: UP042 (unlike a `StrEnum`, its text is not its value)
    EU = "eu"


class Named(enum.Enum):
    EU = "eu"

    def __str__(self) -> str:
        return self.value


def name_for(template: str, value: object) -> str:
    return client.lock(template)(lambda it, lock: lock.name)(value)  # noqa: ARG005


@pytest.mark.parametrize("value", [object(), Account(), {"a"}, None, name_for, Region.EU])
def test_a_value_without_a_text_of_its_own_is_refused(value: object) -> None:
    field = "value" if value is Region.EU else "id"
    with pytest.raises(lockd.InvalidArgument, match=rf"{{it\.{field}}}.*stop the old workers"):
        name_for("jobs/{it}", value)


@pytest.mark.parametrize(
    ("template", "value"),
    [
        *(("jobs/{it}", it) for it in (7, True, 1.5, "a", uuid.UUID(int=7), pathlib.Path("a"))),
        ("jobs/{it}", Named.EU),
        ("jobs/{it}", enum.IntEnum("Level", "LOW").LOW),
        ("jobs/{it:%Y}", datetime.date(2000, 1, 1)),
        ("jobs/{it.id:0{it.id}}", Account()),
        ("jobs/{it.value}", Region.EU),
        ("jobs/{it!s}", Region.EU),
        ("jobs/{it!r}", None),
    ],
)
def test_an_accepted_value_gives_the_name_that_format_gives(template: str, value: object) -> None:
    assert name_for(template, value) == template.format(it=value)
