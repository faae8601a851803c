"""The classifier of statements agrees with the table that all clients share."""

from __future__ import annotations

import pytest
from test_contract import CONTRACT

from lockd._wrapper.statements import MYSQL, POSTGRES, Dialect, Kind

COMMON = {
    "work": {Kind.WRITE, Kind.QUERY},
    "setting": {Kind.SETTING},
    "rollback": {Kind.ROLLBACK},
    "savepoint": {Kind.SAVEPOINT},
    "undo": {Kind.MAY_DROP_TICKETS},
}
KINDS = {
    POSTGRES: {
        **COMMON,
        "begin": {Kind.BEGIN},
        "commit": {Kind.COMMIT},
        "lock": {Kind.LOCK},
        "ddl": {Kind.WRITE},
    },
    MYSQL: {
        **COMMON,
        "begin": {Kind.COMMIT_AND_BEGIN},
        "commit": {Kind.COMMIT, Kind.COMMIT_AND_BEGIN},
        "lock": {Kind.LOCK_TABLES},
        "ddl": {Kind.DDL},
        "mode": {Kind.MODE},
        "opaque": {Kind.MAY_COMMIT},
    },
}


@pytest.mark.parametrize(
    ("dialect", "names"), [(POSTGRES, ["postgres"]), (MYSQL, ["mysql", "mariadb"])]
)
def test_each_text_has_the_effects_in_the_table(dialect: Dialect, names: list[str]) -> None:
    lines = (CONTRACT / "statements.txt").read_text().splitlines()
    rows = [line.split(maxsplit=3) for line in lines if line and not line.startswith("#")]
    rows = [row for row in rows if row[0] in ("all", *names)]
    assert rows
    for _, effects, _, escaped in rows:
        text = escaped.replace("<LF>", "\n").replace("<CR>", "\r")
        kinds, expected = dialect.kinds(text), [KINDS[dialect][it] for it in effects.split(",")]
        assert len(kinds) == len(expected), (text, kinds)
        assert all(kind in allowed for kind, allowed in zip(kinds, expected)), (text, kinds)
        assert dialect.first_kind(text) is kinds[0]
