"""The rules that put each test into a tier.  A tier includes all tiers before it.

- The default tier has the tests in `END_TO_END` that lack the marks `full` and `slow`.
- The gate adds all other tests without these marks.  It also adds the scenarios, the tests in
  `GATE_PATHS` and the tests that run an old release, but not their later seeds.  A parameter that
  selects distinct cases is therefore called `case`, and not `seed`.
- The full tier adds the other tests marked `full`, and all those marked `mutant`.
- The slow tier adds the tests marked `slow`.
- The tier `all` adds the scenarios of the Kubernetes lab.

The gate has each test of `losses.toml` whatever its marks, except for its seeds of the slow tier.
"""

import enum
import functools
import re
import tomllib
from collections.abc import Container
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LOSSES = Path(__file__).with_name("losses.toml")

# The default tier has the tests that run the product as its users do, and those of its manifests.
END_TO_END = (
    "tests/guest/",
    "tests/integration/",
    "tests/manual/",
    "tests/mount/",
    "tests/unit/deploy/",
)
GATE_PATHS = (
    # Written schedules and further simulations. `SCENARIO_IMPORT` finds those of `dfs sim`.
    "tests/sim/test_oplock_hazards.py",
    "tests/sim/test_fanout_hazards.py",
    "tests/sim/test_journal_cores.py",
    "tests/sim/test_kv_directed.py",
    "tests/sim/test_lease_hazards.py",
    "tests/sim/test_s3_store.py",
    # Compatibility with the releases.
    "tests/integration/releases/",
    "tests/unit/compat/",
    # Checks of the repository itself, which belong with the linters.
    "tests/integration/cluster/test_simulated_configuration.py",
    "tests/unit/test_structure.py",
    "tests/unit/test_typing.py",
    "tests/unit/tiers/",
)
SCENARIO_IMPORT = re.compile(r"^from dfs\.testing\b.*\bscenario_", re.MULTILINE)
GATE_SEEDS = 1 / 5  # the share of a test's seeds that the gate runs, rounded up

# Besides the marks, these two facts decide a test's tier.
OLD_RELEASE = "old_release"  # It has this mark, or uses one of the fixtures `released*`.
LATER_SEED = "later seed"  # Its parameter `seed` is slow, or not among the first `GATE_SEEDS`.

MODULE_MARKS = re.compile(r"^pytestmark = (\[\n[^\]]*|[^#\n]*)", re.MULTILINE)


class Tier(enum.IntEnum):
    DEFAULT = enum.auto()
    GATE = enum.auto()
    FULL = enum.auto()
    SLOW = enum.auto()
    ALL = enum.auto()

    def __str__(self) -> str:
        return self.name.lower()


@functools.cache
def loss_tests() -> frozenset[str]:
    """The IDs of the tests for the known ways to lose data, with or without parameters."""
    return frozenset(tomllib.loads(LOSSES.read_text())["losses"].values())


@functools.cache
def scenario_files() -> frozenset[str]:
    """The files in `tests/sim` that run a scenario of `dfs sim`."""
    paths = (ROOT / "tests/sim").glob("test_*.py")
    found = [path for path in paths if SCENARIO_IMPORT.search(path.read_text())]
    return frozenset(str(path.relative_to(ROOT)) for path in found)


def tier_of_test(test_id: str, marks: Container[str]) -> Tier:
    """The first tier that runs a test."""
    tier = _tier_by_marks(test_id, marks)
    function_id = test_id.partition("[")[0]
    is_slow_seed = "slow" in marks and LATER_SEED in marks
    if test_id in loss_tests() or (function_id in loss_tests() and not is_slow_seed):
        return min(tier, Tier.GATE)
    return tier


def _tier_by_marks(test_id: str, marks: Container[str]) -> Tier:
    if "slow" in marks:
        return Tier.SLOW
    if "mutant" in marks:
        return Tier.FULL
    if "full" not in marks:
        return Tier.DEFAULT if test_id.startswith(END_TO_END) else Tier.GATE
    if LATER_SEED in marks:
        return Tier.FULL
    if test_id.startswith(GATE_PATHS) or OLD_RELEASE in marks:
        return Tier.GATE
    if test_id.partition("::")[0] in scenario_files():
        return Tier.GATE
    return Tier.FULL


def tier_of_file(name: str) -> Tier:
    """The first tier that may run a test of a file.

    The rule reads the file's text, because the default tier may lack the libraries to import it.
    """
    declaration = MODULE_MARKS.search((ROOT / name).read_text())
    marks = re.findall(r"pytest\.mark\.(\w+)", declaration[1]) if declaration else []
    tier = _tier_by_marks(name, marks)
    if tier is Tier.SLOW and any(test_id.startswith(f"{name}::") for test_id in loss_tests()):
        return Tier.GATE
    return Tier.GATE if tier is Tier.FULL else tier  # Only single tests show what the gate takes.


def files_of(tier: Tier) -> list[str]:
    """The files that may have tests of a tier, in the order in which pytest runs them."""
    paths = sorted((ROOT / "tests").rglob("test_*.py"))
    names = [str(path.relative_to(ROOT)) for path in paths]
    return [name for name in names if tier_of_file(name) <= tier]
