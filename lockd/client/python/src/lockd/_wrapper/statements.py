"""Tells from a statement's leading keywords how it affects the transaction.

Wrapped pools and `fenced` share this classifier, which `contract/statements.txt` specifies.
"""

from __future__ import annotations

import enum
import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

# Enough words to tell `ROLLBACK WORK AND NO CHAIN`, or a routine with a definer.
KEYWORDS_MAX = 12


class Kind(enum.Enum):
    # These kinds need the tickets. Even a query may write, through a function.
    WRITE = enum.auto()
    QUERY = enum.auto()
    SAVEPOINT = enum.auto()
    LOCK = enum.auto()
    # MySQL commits around DDL and before it locks tables, and a procedure may commit.
    DDL = enum.auto()
    LOCK_TABLES = enum.auto()
    MAY_COMMIT = enum.auto()
    # Several statements, of which some would run after the end of the fenced transaction.
    SCRIPT = enum.auto()

    COMMIT = enum.auto()
    COMMIT_AND_BEGIN = enum.auto()

    # These kinds always run.
    BEGIN = enum.auto()
    ROLLBACK = enum.auto()
    SETTING = enum.auto()
    # MySQL's change of autocommit, and its UNLOCK, may commit.
    MODE = enum.auto()
    MAY_DROP_TICKETS = enum.auto()


COMMITS = (Kind.COMMIT, Kind.COMMIT_AND_BEGIN)
HARMLESS = (Kind.BEGIN, Kind.ROLLBACK, Kind.SETTING, Kind.MODE, Kind.MAY_DROP_TICKETS)
_SAFE_IN_SCRIPTS = (Kind.WRITE, Kind.QUERY, Kind.SAVEPOINT, Kind.LOCK, Kind.SETTING)

_COMMENT_BRACKETS = re.compile(r"/\*|\*/")


class Dialect:
    def __init__(self, tokens: str, compound: str, other: Kind, **kinds: str) -> None:
        """`compound` matches the keywords of a statement whose body contains semicolons."""
        self._tokens = re.compile(tokens, re.DOTALL | re.VERBOSE)
        self._compound = re.compile(compound)
        self._other = other
        self._kinds = re.compile("|".join(f"(?P<{name}>{it}) " for name, it in kinds.items()))

    def kinds(self, text: str) -> list[Kind]:
        """Return the kind of each statement in the text."""
        return list(map(self._kind, self._heads(text)))

    def first_kind(self, text: str) -> Kind | None:
        return next(map(self._kind, self._heads(text)), None)

    def _kind(self, head: str) -> Kind:
        found = self._kinds.match(head)
        return Kind[str(found.lastgroup)] if found else self._other

    def _heads(self, text: str) -> Iterator[str]:
        """Yield the first words of each statement, each followed by a space."""
        is_single = ";" not in text
        words: list[str] = []
        previous, is_in_body = "", False
        for word in self._words(text):
            # PostgreSQL's `BEGIN ATOMIC .. END` has semicolons between its statements.
            if (previous, word) == ("begin", "atomic") and words[0] == "create":
                is_in_body = True
            elif word == "end" and previous in (";", "atomic"):
                is_in_body = False
            previous = word
            if word != ";" or is_in_body:
                # A statement about variables may call a function anywhere.
                if len(words) < KEYWORDS_MAX or words[0] == "set" or words[1] == "@":
                    words.append(word)
                elif is_single:
                    break
            elif words:
                yield (head := " ".join([*words, ""]))
                if self._compound.match(head):
                    return
                words = []
        if words:
            yield " ".join([*words, ""])

    def _words(self, text: str) -> Iterator[str]:
        at = 0
        while token := self._tokens.search(text, at):
            at = token.end()
            if token.lastgroup == "word":
                yield token[0].lower()
            elif token.lastgroup == "nesting":
                depth = 1
                while depth and (bracket := _COMMENT_BRACKETS.search(text, at)):
                    at, depth = bracket.end(), depth + (1 if bracket[0] == "/*" else -1)


def combined(kinds: list[Kind]) -> Kind:
    """Return the kind of a call that sends these statements."""
    if len(kinds) == 1:
        return kinds[0]
    if all(it is Kind.SETTING for it in kinds):
        return Kind.SETTING
    if all(it in (Kind.SETTING, Kind.BEGIN, Kind.MAY_DROP_TICKETS) for it in kinds):
        return Kind.MAY_DROP_TICKETS
    return Kind.WRITE if all(it in _SAFE_IN_SCRIPTS for it in kinds) else Kind.SCRIPT


POSTGRES = Dialect(
    r"""--[^\r\n]* | (?P<nesting>/\*) | [eE]'(?:[^'\\]+|\\.|'')*'? | '[^']*'? | "[^"]*"?
      | (\$(?:[^\W\d]\w*)?\$).*?(?:\2|\Z) | (?P<word>\w[\w$]*|;)""",
    compound="(?!)",
    other=Kind.WRITE,
    QUERY="select",
    SAVEPOINT="savepoint",
    LOCK="lock",
    BEGIN="begin|start",
    COMMIT="commit|end|prepare transaction",
    MAY_DROP_TICKETS="rollback(?: work| transaction)? to|reset all|(?:re)?set(?: local)? fence",
    ROLLBACK="rollback|abort",
    SETTING="set|reset|show|release|discard|deallocate|close|listen|unlisten",
)

MYSQL = Dialect(
    r"""(?:--(?=\s)|\#)[^\n]* | /\*M?!\d* | /\*.*?(?:\*/|\Z) | `[^`]*`?
      | '(?:[^'\\]+|\\.)*'? | "(?:[^"\\]+|\\.)*"? | (?P<word>[\w$]+|[;(@])""",
    compound="(?:begin not|if|case|loop|while|repeat|for) |create (?:or replace )?(?:definer .*)?"
    "(?:procedure|function|trigger|event) ",
    other=Kind.MAY_COMMIT,
    MODE=r"set(?! statement |.*\().* autocommit|unlock",
    # The gateway would keep the tickets of these statements for the next one, whoever sends it.
    SETTING=r"(?:set(?! statement | password | default )|select @)(?!.*(?:\(| from | next value ))"
    "|show|use|release|deallocate|drop prepare",
    QUERY=r"(?:\( )*select",
    DDL="(?:create|drop)(?!(?: or replace)? temporary )|alter|rename|truncate|grant|revoke"
    "|optimize|repair|check|flush|analyze(?: local| no_write_to_binlog)? tables?",
    WRITE="insert|update|delete|replace|with|do|load (?:data|xml)|create|drop|analyze"
    "|explain|describe|desc|get|set(?! statement | password | default |.* autocommit )",
    SAVEPOINT="savepoint",
    LOCK_TABLES="lock",
    COMMIT_AND_BEGIN="begin(?! not )|start transaction|commit(?: work)? and chain",
    COMMIT="commit",
    MAY_DROP_TICKETS="rollback(?: work)? to",
    ROLLBACK="rollback",
)
