"""The classifier of statements agrees with the table that all clients share."""

import pytest
from test_contract import CONTRACT

from lockd._wrapper.statements import MYSQL, POSTGRES, Dialect, Kind, combined, is_postgres_write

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


def rows_for(*names: str) -> list[tuple[str, str]]:
    """Return the effects and the text of each row for these servers."""
    lines = (CONTRACT / "statements.txt").read_text().splitlines()
    rows = [line.split(maxsplit=3) for line in lines if line and not line.startswith("#")]
    rows = [row for row in rows if row[0] in ("all", *names)]
    assert rows
    return [(row[1], row[3].replace("<LF>", "\n").replace("<CR>", "\r")) for row in rows]


@pytest.mark.parametrize(
    ("dialect", "names"), [(POSTGRES, ["postgres"]), (MYSQL, ["mysql", "mariadb"])]
)
def test_each_text_has_the_effects_in_the_table(dialect: Dialect, names: list[str]) -> None:
    for effects, text in rows_for(*names):
        kinds, expected = dialect.kinds(text), [KINDS[dialect][it] for it in effects.split(",")]
        assert len(kinds) == len(expected), (text, kinds)
        assert all(kind in allowed for kind, allowed in zip(kinds, expected, strict=True)), (
            text,
            kinds,
        )
        assert dialect.first_kind(text) is kinds[0]


@pytest.mark.parametrize("gap", ["", " ;\f\n", "/**/", " --\n"])
def test_the_shortcut_for_writes_overlooks_no_later_statement(gap: str) -> None:
    assert is_postgres_write("insert into t values ('a; b');update t set a = 1;")
    others = ["PREPARE TRANSACTION 'a'", "RESET ALL", "SET fence.ticket = ''"]
    for text in [*others, *(text for _, text in rows_for("postgres"))]:
        for script in (text, f"delete from t;{gap}{text}"):
            assert not is_postgres_write(script) or combined(POSTGRES.kinds(script)) is Kind.WRITE
