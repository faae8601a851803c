"""Tells from a statement's leading keywords how it affects the transaction.

Wrapped pools and `fenced` share this classifier, which `contract/statements.txt` specifies.
"""

import enum
import re
from collections.abc import Iterator

# Enough words to tell `ROLLBACK WORK AND NO CHAIN`, or a routine with a definer.
KEYWORDS_MAX = 12
# The tokens that one match skips. Each of them takes memory until the match ends.
SKIPPED_TOKENS_MAX = 1000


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
# The characters that can follow a text's last statement.
_TRAILING = "; \t\r\n"
# A run of whole words and operators, without a character that can begin a quote or a comment.
_UNQUOTED = r"""[^;'"`$\#/-]*[^\w;'"`$\#/-]"""

# The first words of most statements. They mean the same in each dialect, except in MySQL's
# `SELECT @variable`.
_WRITES = ("insert", "update", "delete")
_ORDINARY = re.compile(rf"\s*(?:(?P<write>{'|'.join(_WRITES)})|select)\s", re.IGNORECASE | re.ASCII)


class Dialect:
    def __init__(self, tokens: str, compound: str, other: Kind, **kinds: str) -> None:
        """`compound` matches the keywords of a statement whose body contains semicolons."""
        self._tokens = re.compile(tokens, re.DOTALL | re.VERBOSE)
        rest = rf"(?:{_UNQUOTED} | (?!;|/\*)(?:{tokens}|.)){{0,{SKIPPED_TOKENS_MAX}}}"
        self._rest = re.compile(rest, re.DOTALL | re.VERBOSE)
        self._compound = re.compile(compound)
        self._other = other
        self._kinds = re.compile("|".join(f"(?P<{name}>{it}) " for name, it in kinds.items()))

    def kinds(self, text: str) -> list[Kind]:
        """Return the kind of each statement in the text."""
        text = text.rstrip(_TRAILING)
        if ";" not in text and (found := _ORDINARY.match(text)):
            if found["write"]:
                return [Kind.WRITE]
            if "@" not in text:
                return [Kind.QUERY]
        return list(map(self._kind, self._heads(text)))

    def first_kind(self, text: str) -> Kind | None:
        return next(map(self._kind, self._heads(text)), None)

    def _kind(self, head: str) -> Kind:
        found = self._kinds.match(head)
        return Kind[str(found.lastgroup)] if found else self._other

    def _heads(self, text: str) -> Iterator[str]:
        """Yield the first words of each statement, each followed by a space."""
        last_semicolon = text.rfind(";")
        words: list[str] = []
        previous, is_in_body = "", False
        word, at = self._next_word(text, 0)
        while word:
            # PostgreSQL's `BEGIN ATOMIC .. END` has semicolons between its statements.
            if (previous, word) == ("begin", "atomic") and words[0] == "create":
                is_in_body = True
            elif word == "end" and previous in (";", "atomic"):
                is_in_body = False
            previous = word
            if word != ";" or is_in_body:
                if _needs_more(words):
                    words.append(word)
                elif at > last_semicolon:
                    break
                elif words[0] != "create" and (rest := self._rest.match(text, at)):
                    at = rest.end()
            elif words:
                yield (head := " ".join([*words, ""]))
                if self._compound.match(head):
                    return
                words = []
            word, at = self._next_word(text, at)
        if words:
            yield " ".join([*words, ""])

    def _next_word(self, text: str, at: int) -> tuple[str, int]:
        """Return the next word outside quotes and comments, or `""`, and the position behind it."""
        while token := self._tokens.search(text, at):
            at = token.end()
            if token.lastgroup == "word":
                return token[0].lower(), at
            depth = int(token.lastgroup == "nesting")
            while depth and (bracket := _COMMENT_BRACKETS.search(text, at)):
                at, depth = bracket.end(), depth + (1 if bracket[0] == "/*" else -1)
        return "", at


def _needs_more(words: list[str]) -> bool:
    """Return whether a further word can change the kind of a statement that begins so."""
    if not words:
        return True
    if words[0] == "select":
        return words[1:2] in ([], ["@"])
    # A statement about variables may call a function anywhere.
    return words[0] == "set" or (len(words) < KEYWORDS_MAX and words[0] not in _WRITES)


def is_postgres_write(text: str) -> bool:
    """Return true only if a text begins with a write, and no later statement can make it unsafe.

    This spares a generated batch the search for its quotes: a semicolon inside them can only cause
    a needless `False`.
    """
    found = _ORDINARY.match(text)
    return bool(found and found["write"]) and not _MAY_CONTROL_POSTGRES.search(text)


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

# A semicolon before a comment, or before the first word of a kind above that is unsafe in scripts.
_MAY_CONTROL_POSTGRES = re.compile(
    r";\s*(?:--|/\*|abort|begin|commit|end|prepare|reset|rollback|set|start)", re.IGNORECASE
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
