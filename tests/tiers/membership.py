"""The rules that put each test into a tier.  A tier includes all tiers before it.

| Tier | It adds |
|---|---|
| default | the tests without the mark `full` or `slow` |
| gate | the tests marked `full` that are in `GATE_PATHS` or in `losses.toml`, except mutants |
| full | the other tests marked `full` |
| slow | the tests marked `slow` |
"""

import enum
import functools
import re
import tomllib
from collections.abc import Container
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LOSSES = Path(__file__).with_name("losses.toml")

GATE_PATHS = (
    "tests/sim/",
    # Compatibility with the releases.
    "tests/integration/releases/",
    "tests/unit/compat/",
    # Checks of the repository itself, which belong with the linters.
    "tests/unit/test_structure.py",
    "tests/unit/tiers/",
)
MODULE_MARKS = re.compile(r"^pytestmark = (.*)", re.MULTILINE)


class Tier(enum.IntEnum):
    DEFAULT = enum.auto()
    GATE = enum.auto()
    FULL = enum.auto()
    SLOW = enum.auto()

    def __str__(self) -> str:
        return self.name.lower()


@functools.cache
def loss_tests() -> frozenset[str]:
    """The IDs of the tests for the known ways to lose data, with or without parameters."""
    return frozenset(tomllib.loads(LOSSES.read_text())["losses"].values())


def tier_of_test(test_id: str, marks: Container[str]) -> Tier:
    """The first tier that runs a test."""
    if "slow" in marks:
        return Tier.SLOW
    if "full" not in marks:
        return Tier.DEFAULT
    if "mutant" in marks:
        return Tier.FULL
    function_id = test_id.partition("[")[0]
    if test_id.startswith(GATE_PATHS) or loss_tests() & {test_id, function_id}:
        return Tier.GATE
    return Tier.FULL


def tier_of_file(name: str) -> Tier:
    """The first tier that may run a test of a file.

    The rule reads the file's text, because an earlier tier may lack the libraries to import it.
    """
    declaration = MODULE_MARKS.search((ROOT / name).read_text())
    marks = re.findall(r"pytest\.mark\.(\w+)", declaration[1]) if declaration else []
    listed = [test_id for test_id in loss_tests() if test_id.startswith(f"{name}::")]
    return min(tier_of_test(test_id, marks) for test_id in (name, *listed))


def files_of(tier: Tier) -> list[str]:
    """The files that may have tests of a tier, in the order in which pytest runs them."""
    paths = sorted((ROOT / "tests").rglob("test_*.py"))
    names = [str(path.relative_to(ROOT)) for path in paths]
    return [name for name in names if tier_of_file(name) <= tier]
