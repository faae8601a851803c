"""Runs the application in `examples/python` with a paused holder."""

import signal
import sys
from pathlib import Path
from subprocess import PIPE, Popen, check_call
from typing import TYPE_CHECKING

import psycopg
from wrapped_libraries import SqlAlchemy

if TYPE_CHECKING:
    from collections.abc import Callable

    import pytest
    from conftest import Cell
    from databases import Server

OUTBOX = [sys.executable, Path(__file__).parents[4] / "examples/python/outbox.py"]


def test_a_paused_sender_commits_nothing_and_blocks_nobody(
    cell: Cell, servers: Callable[[str], Server], monkeypatch: pytest.MonkeyPatch
) -> None:
    server = servers("postgres")
    monkeypatch.setenv("LOCKD_CONFIG", str(cell.config))
    monkeypatch.setenv("DATABASE_URL", SqlAlchemy.url.format(server.port))
    with psycopg.connect(f"postgresql://postgres@127.0.0.1:{server.direct}", autocommit=True) as db:
        db.execute("grant create on schema public to app")
        check_call([*OUTBOX, "create"])
        check_call([*OUTBOX, "enqueue", "ann"])
        pipes = {"stdin": PIPE, "stdout": PIPE, "stderr": PIPE, "text": True}
        with Popen([*OUTBOX, "send", "first", "--ask"], **pipes) as first:
            try:
                assert first.stdout.readline() == "first sends to ann\n"
                first.send_signal(signal.SIGSTOP)
                cell.break_lock("send-mail", "--now")
                check_call([*OUTBOX, "enqueue", "bob"])
                check_call([*OUTBOX, "send", "second"])
            finally:
                first.send_signal(signal.SIGCONT)
            assert "stopped: lock send-mail" in first.communicate("\n")[1]
        rows = db.execute("select recipient, sent_by from outbox order by id").fetchall()
    assert rows == [("ann", "second"), ("bob", "second")]
