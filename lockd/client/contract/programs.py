"""Prints random programs for the differential tests of `fenced`, one line for each seed.

A line is `seed | steps`; README.md explains the steps.
"""

from __future__ import annotations

import argparse
import random

DEPTH_MAX = 2
STEPS_MAX = 7
FIRST_UNRELATED_ROW = 101

WEIGHTS = {
    "put": 30,
    "try": 10,
    "batch": 8,
    "read": 8,
    "keep": 6,
    "undo": 6,
    "nest": 10,
    "other": 6,
    "commit": 4,
    "rollback": 2,
    "raise": 2,
    "deadlock": 1,
    "disconnect": 1,
}


class Generator:
    """Generates the program of one seed."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.last_row = 0
        self.next_unrelated_row = FIRST_UNRELATED_ROW

    def steps(self, depth: int = 0, *, in_savepoint: bool = False) -> list[str]:
        """Returns the steps of a block or a savepoint."""
        steps: list[str] = []
        count = self.random.randint(1, STEPS_MAX if depth == 0 else 3)
        for kind in self.random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=count):
            steps += self.step(kind, depth, in_savepoint=in_savepoint)
            if kind == "raise":
                break
        return steps

    def step(self, kind: str, depth: int, *, in_savepoint: bool) -> list[str]:
        """Returns one step, or none if this kind is not possible here."""
        if kind in ("keep", "undo", "nest"):
            if depth == DEPTH_MAX:
                return []
            inner = self.steps(depth + 1, in_savepoint=in_savepoint or kind != "nest")
            return [f"{kind}(", *inner, ")"]
        if kind in ("commit", "rollback") and in_savepoint:
            return []
        if kind == "put":
            return [f"put:{self.row(0.03)}"]
        if kind == "try":
            return [f"try:{self.row(0.4)}"]
        if kind == "batch":
            rows = [str(self.row(0.03)) for _ in range(self.random.randint(2, 3))]
            return [f"batch:{','.join(rows)}"]
        if kind == "other":
            self.next_unrelated_row += 1
            return [f"other:{self.next_unrelated_row - 1}"]
        return [kind]

    def row(self, chance_of_duplicate: float) -> int:
        """Returns a new row, or with the given probability an earlier one."""
        is_full = self.last_row == FIRST_UNRELATED_ROW - 2
        if is_full or (self.last_row and self.random.random() < chance_of_duplicate):
            return self.random.randint(1, self.last_row)
        self.last_row += 1
        return self.last_row


def main() -> None:
    """Prints the programs that the command line asks for."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=100, help="the number of programs")
    arguments = parser.parse_args()
    for seed in range(arguments.first, arguments.first + arguments.count):
        print(seed, "|", " ".join(Generator(seed).steps()) or "-")


if __name__ == "__main__":
    main()
