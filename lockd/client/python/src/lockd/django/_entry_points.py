"""Gives Django's requests and management commands the mark of `without_locks`.

The mark is in the context, which an ASGI server may reset, and which Django may copy for a signal's
receivers. So the threads are remembered too, and mark the context in which they use a database.
"""

import sys
import threading
from importlib import import_module
from weakref import WeakSet

from lockd._context import forget_ended, mark

# The name of the thread in which `runserver` runs its command, beside the reloader.
_RUNSERVER = "django-main-thread"

# A fork server's processes keep its command line, which imports this module of Python.
_HAS_FORK_SERVER = any("from multiprocessing.forkserver import" in it for it in sys.orig_argv)

# Under ASGI, each request has a thread of its own for its signals and its use of the database.
_REQUEST_THREADS: WeakSet[threading.Thread] = WeakSet()


def watch() -> None:
    import_module("django.core.signals").request_started.connect(_begin_request)
    mark_if_entry_thread()


def mark_if_entry_thread() -> None:
    thread = threading.current_thread()
    is_command = thread is threading.main_thread() and not _is_worker()
    if is_command or thread.name == _RUNSERVER or thread in _REQUEST_THREADS:
        mark()


def _is_worker() -> bool:
    """Return whether this process comes from a fork server, and so may work for a lock's holder.

    That start method is the default of `multiprocessing` on Linux, and passes no context on. The
    workers of `manage.py test --parallel` are part of a command.
    """
    # `multiprocessing.parent_process()` is still `None` while a worker imports the program's
    # modules, which may set Django up.
    return _HAS_FORK_SERVER and "django.test.runner" not in sys.modules


def _begin_request(**_: object) -> None:
    _REQUEST_THREADS.add(threading.current_thread())
    # Running blocks stay, because a lock's holder may call a view through Django's test client.
    forget_ended()
    mark()
