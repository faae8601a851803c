"""A program under gevent or eventlet, for `test_green.py`."""

import importlib
import sys
import warnings

config, library, moment, unpatched = sys.argv[1:]
name = f"green/{library}/{moment}/{unpatched or 'all'}"
# eventlet announces its retirement, and gevent warns of modules that were imported before it.
warnings.simplefilter("ignore")
green = importlib.import_module(library)


def patch_at(now: str) -> None:
    if now != moment:
        return
    options = {unpatched: False} if unpatched else {}
    if library == "gevent":
        importlib.import_module("gevent.monkey").patch_all(**options)
    else:
        green.monkey_patch(**options)


patch_at("start")
logging, lockd = map(importlib.import_module, ["logging", "lockd"])
patch_at("imported")
client = lockd.connect(config, ttl=60, connect_timeout=60, request_timeout=60)
patch_at("connected")


class FailingHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        print(record.getMessage().partition(":")[0])
        green.sleep(0)
        raise RuntimeError("this must not fail the client's call")


logging.getLogger("lockd.client").addHandler(FailingHandler())

with client.lock(name) as lock:
    lock.lost.add_callback(lambda _reason: None)
    waiter = green.spawn(lambda: client.lock(name).acquire().release())
    while not client.who(name).waiters:
        green.sleep(0.01)
    print(name, flush=True)
    lock.lost.wait()
print("released")

if library == "gevent":
    waiter.get()
    green.wait()
else:
    waiter.wait()
