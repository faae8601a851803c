"""The base class of the objects that stand in for a library's connection or cursor."""

from typing import Any


class Proxy:
    """Forwards all attributes that a subclass does not define, and passes `isinstance`."""

    lockd_target: Any

    def __init__(self, target: object, **own: object) -> None:
        vars(self).update(own, lockd_target=target)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return self.lockd_target.__class__

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "lockd_target"), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self.lockd_target, name, value)

    def __delattr__(self, name: str) -> None:
        delattr(self.lockd_target, name)

    def __eq__(self, other: object) -> bool:
        # A pool's listeners may see a connection before and after it was wrapped.
        return bool(self.lockd_target == unwrapped(other))

    def __hash__(self) -> int:
        return hash(self.lockd_target)

    def __repr__(self) -> str:
        return repr(self.lockd_target)


def unwrapped(value: Any) -> Any:
    return value.lockd_target if isinstance(value, Proxy) else value
