"""The tiers in pytest: which tests a run selects, and how a test splits its parameters."""

import math
from collections import defaultdict
from pathlib import Path

import pytest

from tests.support.plugins.sweeps import is_sweeping
from tests.tiers.membership import (
    GATE_SEEDS,
    LATER_SEED,
    OLD_RELEASE,
    ROOT,
    Tier,
    tier_of_file,
    tier_of_test,
)

OPTIONS = {Tier.DEFAULT: "--quick", Tier.GATE: "--gate", Tier.SLOW: "--slow"}  # none: the full tier


class TierSelection:
    """The plugin that leaves out the tests of later tiers, and the files of other lanes."""

    def __init__(self, config):
        chosen = [tier for tier, option in OPTIONS.items() if config.getoption(option)]
        if len(chosen) > 1:
            raise pytest.UsageError(f"give only one of {', '.join(OPTIONS.values())}")
        default = Tier.SLOW if is_sweeping(config) else Tier.FULL
        self.tier = chosen[0] if chosen else default
        self._listed = None  # the files of --files, and the directories above them
        if listing := config.getoption("--files"):
            files = [ROOT / name for name in Path(listing).read_text().splitlines()]
            self._listed = {path for file in files for path in (file, *file.parents)}

    def pytest_ignore_collect(self, collection_path):
        path = collection_path.resolve()
        if self._listed is not None:
            return path not in self._listed or None
        if path.match("test_*.py") and path.is_relative_to(ROOT):
            return tier_of_file(str(path.relative_to(ROOT))) > self.tier or None
        return None

    def pytest_collection_modifyitems(self, config, items):
        later = with_later_seeds(items)
        kept, dropped = [], []
        for item in items:
            marks = {mark.name for mark in item.iter_markers()}
            if item in later or ("slow" in marks and "seed" in item.fixturenames):
                marks.add(LATER_SEED)
            if any(name.startswith("released") for name in item.fixturenames):
                marks.add(OLD_RELEASE)
            (kept if tier_of_test(item.nodeid, marks) <= self.tier else dropped).append(item)
        config.hook.pytest_deselected(items=dropped)
        items[:] = kept


def with_later_seeds(items):
    """The tests whose parameter `seed` is not among the first `GATE_SEEDS` of their function."""
    functions = defaultdict(lambda: defaultdict(list))  # function -> seed -> tests
    for item in items:
        parameters = item.callspec.params if hasattr(item, "callspec") else {}
        if "seed" in parameters and not item.get_closest_marker("slow"):
            functions[item.nodeid.partition("[")[0]][parameters["seed"]].append(item)
    later = set()
    for seeds in functions.values():
        first = math.ceil(len(seeds) * GATE_SEEDS)
        later.update(*list(seeds.values())[first:])
    return later


def tiered(values, default=1, full=None):
    """Parameters for `parametrize`, of which the first `default` have no mark of a later tier.

    The full tier runs the first `full`, or all if that is None.  The rest runs only with `--slow`.
    """

    def marks(index):
        if index < default:
            return ()
        return pytest.mark.full if full is None or index < full else pytest.mark.slow

    return [pytest.param(value, marks=marks(index)) for index, value in enumerate(values)]
