"""Finds the programs of this repository that the tests start."""

import os
import shutil


def program(name: str) -> str:
    """The path of `lockd` or `gateway`: a variable has it, such as `LOCKD`, or the PATH."""
    variable = name.upper()
    found = os.environ.get(variable) or shutil.which(name)
    assert found, f"set {variable} to the program `{name}`, or put it on the PATH"
    return found
