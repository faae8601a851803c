"""Runs code under the default instrumentation of OpenTelemetry, and looks for tickets in it."""

import traceback
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

import psycopg
from opentelemetry.instrumentation.asyncpg import AsyncPGInstrumentor
from opentelemetry.instrumentation.psycopg import PsycopgInstrumentor
from opentelemetry.instrumentation.psycopg2 import Psycopg2Instrumentor
from opentelemetry.instrumentation.pymysql import PyMySQLInstrumentor
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider, export
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

if TYPE_CHECKING:
    from collections.abc import Iterator

    import lockd

DRIVERS = [AsyncPGInstrumentor, PsycopgInstrumentor, Psycopg2Instrumentor, PyMySQLInstrumentor]


@contextmanager
def tracing() -> Iterator[None]:
    """Assert that the block's statements are traced, and its tickets are not."""
    spans, provider = InMemorySpanExporter(), TracerProvider(resource=Resource({}))
    provider.add_span_processor(export.SimpleSpanProcessor(spans))
    with ExitStack() as stack:
        # `uninstrument` leaves `connect` bound to the base class, which breaks its subclasses.
        for base in (psycopg.Connection, psycopg.AsyncConnection):
            stack.callback(setattr, base, "connect", vars(base)["connect"])
        for kind in DRIVERS:
            instrumentor = kind()
            instrumentor.instrument(tracer_provider=provider, skip_dep_check=True)
            stack.callback(instrumentor.uninstrument)
        yield
    recorded = [span.to_json(indent=None) for span in spans.get_finished_spans()]
    assert recorded
    assert not [it for it in recorded if "lk1." in it]


def assert_has_no_ticket(error: BaseException, lock: lockd.Lock) -> None:
    report = "".join(traceback.format_exception(type(error), error, None)) + repr(error)
    parts = [lock.ticket[at : at + 12] for at in range(len(lock.ticket) - 11)]
    assert not any(part in report for part in parts), report
