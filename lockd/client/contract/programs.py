"""Prints random programs for the differential tests of the clients, one line for each seed.

A line is `seed | steps`; README.md explains the steps.
"""

import argparse
import random

DEPTH_MAX = 2
STEPS_MAX = 7
FIRST_UNRELATED_ROW = 101

WEIGHTS = {
    "put": 30,
    "try": 10,
    "batch": 8,
    "reuse": 6,
    "read": 8,
    "keep": 6,
    "undo": 6,
    "nest": 10,
    "fail": 6,
    "other": 6,
    "raise": 2,
    "deadlock": 1,
    "disconnect": 1,
}

POOL_STATEMENTS = {"put": 24, "try": 12, "batch": 6, "reuse": 6, "read": 8, "nest": 8}
POOL_BYSTANDERS = {"other": 4, "bare": 6, "free": 4, "forget": 5, "outlive": 4, "audit": 4}
POOL_ANYWHERE = {**POOL_STATEMENTS, **POOL_BYSTANDERS}
POOL_AUTOCOMMIT = {**POOL_ANYWHERE, "tx": 30, "abort": 8, "raise": 1, "interrupt": 12}
POOL_TRANSACTION = {**POOL_ANYWHERE, "free": 0, "keep": 8, "undo": 10}
POOL_DEPTH_MAX = 3


class Generator:
    """Generates the program of one seed for `fenced`."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.last_row = 0
        self.next_unrelated_row = FIRST_UNRELATED_ROW

    def steps(self, depth: int = 0) -> list[str]:
        """Returns the steps of a block or a savepoint."""
        steps: list[str] = []
        count = self.random.randint(1, STEPS_MAX if depth == 0 else 3)
        for kind in self.random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=count):
            steps += self.step(kind, depth)
            if kind == "raise":
                break
        return steps

    def step(self, kind: str, depth: int) -> list[str]:
        """Returns one step, or none if this kind is not possible here."""
        if kind in ("keep", "undo", "nest", "fail"):
            if depth == DEPTH_MAX:
                return []
            inner = self.steps(depth + 1)
            return [f"{kind}(", *inner, ")"]
        if kind == "put":
            return [f"put:{self.row(0.03)}"]
        if kind == "try":
            return [f"try:{self.row(0.4)}"]
        if kind == "batch":
            rows = [str(self.row(0.03)) for _ in range(self.random.randint(2, 3))]
            return [f"batch:{','.join(rows)}"]
        if kind == "reuse":
            return [f"reuse:{','.join(str(self.row(0)) for _ in range(3))}"]
        if kind == "interrupt":
            return [f"interrupt:{self.random.randrange(100)}"]
        if kind in POOL_BYSTANDERS:
            self.next_unrelated_row += 1
            return [f"{kind}:{self.next_unrelated_row - 1}"]
        return [kind]

    def row(self, chance_of_duplicate: float) -> int:
        """Returns a new row, or with the given probability an earlier one."""
        is_full = self.last_row == FIRST_UNRELATED_ROW - 2
        if is_full or (self.last_row and self.random.random() < chance_of_duplicate):
            return self.random.randint(1, self.last_row)
        self.last_row += 1
        return self.last_row


class PoolGenerator(Generator):
    """Generates the program of one seed for a wrapped pool."""

    def program(self) -> list[str]:
        """Returns the steps. Two programs in three lose their lock at a random step."""
        steps = self.body(POOL_AUTOCOMMIT, 0)
        loss = self.random.choice(["lose", "stale", None])
        if loss:
            steps.insert(self.random.randint(0, len(steps)), loss)
        return steps

    def body(self, weights: dict[str, int], depth: int) -> list[str]:
        """Returns the steps of the program, a transaction, a savepoint or an inner lock."""
        steps: list[str] = []
        count = self.random.randint(1, STEPS_MAX if depth == 0 else 3)
        for kind in self.random.choices(list(weights), list(weights.values()), k=count):
            if kind not in ("tx", "abort", "keep", "undo", "nest"):
                steps += self.step(kind, depth)
            elif depth < POOL_DEPTH_MAX:
                inner = weights if kind == "nest" else POOL_TRANSACTION
                steps += [f"{kind}(", *self.body(inner, depth + 1), ")"]
        return steps


def main() -> None:
    """Prints the programs that the command line asks for."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=100, help="the number of programs")
    parser.add_argument("--pool", action="store_true", help="print programs for a wrapped pool")
    arguments = parser.parse_args()
    for seed in range(arguments.first, arguments.first + arguments.count):
        steps = PoolGenerator(seed).program() if arguments.pool else Generator(seed).steps()
        print(seed, "|", " ".join(steps) or "-")


if __name__ == "__main__":
    main()
