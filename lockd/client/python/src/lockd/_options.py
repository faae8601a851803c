"""Options of acquisitions and settings of clients, and their validation."""

from collections.abc import Mapping
from datetime import timedelta
from typing import Any, TypedDict

from lockd._errors import InvalidArgument


class Options(TypedDict, total=False):
    """How to acquire. Times are seconds or a `timedelta`."""

    # How long to wait for a lock that is taken: 0 does not wait; no limit unless set. An outage of
    # the cell can add the client's `request_timeout`.
    wait: float | timedelta | None
    # Data that other clients can read while the lock is held, at most 4 KiB.
    metadata: str | bytes
    # Names the lock's owner within this client, such as a thread. A wait that would close a cycle
    # of owners raises `Deadlock`. Code with the same owner and `reentries` is not kept apart.
    owner: str
    # How often the `owner` can hold the lock at the same time: once unless set.
    reentries: int
    # Skips the queue if the lock is free.
    barging: bool
    # Gives the lock up this long after its grant, even if the program hangs: no limit unless set.
    # The lock is then lost, and the work is not interrupted. Unfenced work can overlap with the
    # next holder's, and a commit in flight can take effect until that holder presents its ticket.
    # If an open transaction has kept the lock, each acquisition sets or removes the limit again.
    at_most: float | timedelta | None
    # Keeps the lock unavailable for this long after its holder's session has expired. A release
    # skips the delay, so this does not go together with `at_most`.
    delay_after_expiry: float | timedelta
    # Whether the release waits for the cell's confirmation: true unless set.
    wait_for_release: bool


class Settings(TypedDict, total=False):
    """Settings of a client. Times are seconds or a `timedelta`."""

    # How long the session, and with it each lock, outlives a client that has died: 10 unless set.
    # A program that merely hangs keeps its locks, unless they have `at_most`.
    ttl: float | timedelta
    # Describes the session to operators: the program, its process id and its host unless set.
    description: str
    # Labels by which operators can filter sessions.
    labels: Mapping[str, str]
    # Timeout for connecting to the cell: 5 seconds unless set.
    connect_timeout: float | timedelta
    # Timeout for the cell's answer to a request: 10 seconds unless set.
    request_timeout: float | timedelta


_TIMES = {"wait", "at_most", "delay_after_expiry", "ttl", "connect_timeout", "request_timeout"}

# A century. Longer limits, such as `math.inf`, are shortened to it.
_AT_MOST_SECONDS_MAX = 100 * 365 * 86_400


def check_options(options: Options) -> dict[str, Any]:
    """Return the options with all times in seconds."""
    given: dict[str, Any] = dict(options)
    if given.get("wait") is False:
        # Accept `wait=False` as no wait: unlike `True`, it has only one possible meaning.
        given["wait"] = 0
    checked = _check(given, list(Options.__annotations__))
    flag("wait_for_release", checked.get("wait_for_release", True))
    reentries = count("reentries", checked.get("reentries", 1))
    if reentries != 1 and checked.get("owner") is None:
        raise InvalidArgument("`reentries` has no effect without `owner`: name the owner too")
    if (limit := checked.get("at_most")) is not None:
        checked["at_most"] = _check_limit(limit, checked.get("delay_after_expiry"))
    return checked


def check_settings(settings: Settings) -> dict[str, Any]:
    """Return the settings with all times in seconds."""
    return _check(settings, list(Settings.__annotations__))


def seconds(name: str, value: Any) -> float | None:
    if value is None:
        return None
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, bool) or not hasattr(value, "__float__"):
        hint = ": leave it out to wait without a limit" if name == "wait" else ""
        raise TypeError(f"`{name}` takes seconds or a timedelta, not {value!r}{hint}")
    return float(value)


def count(name: str, value: int) -> int:
    if isinstance(value, bool) or not hasattr(value, "__index__"):
        raise TypeError(f"`{name}` takes an integer, not {value!r}")
    if not 0 <= value < 2**32:
        raise InvalidArgument(f"`{name}` is {value}, which is out of range (0 to {2**32 - 1})")
    return value


def flag(name: str, value: object) -> bool:
    if not isinstance(value, bool):
        raise TypeError(f"`{name}` takes True or False, not {value!r}")
    return value


def _check_limit(limit: float, delay: float | None) -> float:
    """Check here, so that a decorator fails at once, and not at its first call."""
    if not limit > 0:
        raise InvalidArgument(
            f"`at_most` must be greater than zero, not {limit}: omit it to hold the lock without a "
            "limit"
        )
    if delay:
        raise InvalidArgument(
            "`at_most` and `delay_after_expiry` do not go together: the limit ends with a release, "
            "which skips the delay, so remove one of them"
        )
    return min(limit, _AT_MOST_SECONDS_MAX)


def _check(given: Mapping[str, object], known: list[str]) -> dict[str, Any]:
    for name in given:
        if name not in known:
            raise TypeError(f"unknown option `{name}`: the options are {', '.join(known)}")
    return {name: seconds(name, it) if name in _TIMES else it for name, it in given.items()}
