"""Gives Django's requests and management commands the mark of `without_locks`.

The mark is in the context, which an ASGI server may reset, and which Django may copy for a signal's
receivers. So the threads are remembered too, and mark the context in which they use a database.
"""

import multiprocessing
import sys
import threading
from importlib import import_module
from weakref import WeakSet

from lockd._context import forget_ended, mark, mark_while

# The name of the thread in which `runserver` runs its command, beside the reloader.
_RUNSERVER = "django-main-thread"

# Under ASGI, each request has a thread of its own for its signals and its use of the database.
_REQUEST_THREADS: WeakSet[threading.Thread] = WeakSet()


def watch() -> None:
    import_module("django.core.signals").request_started.connect(_begin_request)
    mark_if_entry_thread()


def mark_if_entry_thread() -> None:
    thread = threading.current_thread()
    if thread.name == _RUNSERVER or thread in _REQUEST_THREADS:
        mark()
    elif thread is threading.main_thread():
        # A worker does not yet know what it is while it imports the modules that set Django up.
        mark_while(_is_command)


def _is_command() -> bool:
    """Return false in a worker of `multiprocessing` that may work for a holder without its lock.

    Only the start method `fork` passes the context on. The workers of `manage.py test --parallel`
    are part of a command.
    """
    return (
        multiprocessing.parent_process() is None
        or multiprocessing.get_start_method(allow_none=True) == "fork"
        or "django.test.runner" in sys.modules
    )


def _begin_request(**_: object) -> None:
    _REQUEST_THREADS.add(threading.current_thread())
    # Running blocks stay, because a lock's holder may call a view through Django's test client.
    forget_ended()
    mark()
