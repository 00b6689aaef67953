"""A pytest plugin that makes the tests repeatable.

Hypothesis derives its examples from the test alone and keeps no example database, and each test
starts with the `random` module seeded by its ID.  A test therefore fails because of a change, and
not by chance.  The default tier and the gate run fewer examples.  `sweeps.py` tries fresh seeds.
"""

import random

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

QUICK_DIVISOR = 10  # the default tier and the gate run this fraction of the examples of a test
QUICK_MINIMUM = 5


class Randomness:
    """Create this before collection: `@settings` copies the profile when a module is imported."""

    def __init__(self, config):
        self.quick = config.getoption("--quick") or config.getoption("--gate")
        # The time that an example takes depends on the load of the machine, so it is not judged.
        settings.register_profile(
            "dfs",
            settings.get_profile("default"),
            deadline=None,
            suppress_health_check=[HealthCheck.too_slow],
            derandomize=True,
            database=None,
        )
        settings.load_profile("dfs")
        # Hypothesis mixes the literals of all imported project modules into its examples.  What a
        # seed gives would then depend on which other tests were collected.  No setting stops that.
        patch, none = pytest.MonkeyPatch(), providers.Constants()
        patch.setattr(providers, "_get_local_constants", lambda: none)
        config.add_cleanup(patch.undo)

    def pytest_collection_modifyitems(self, items):
        if not self.quick:
            return
        # A profile cannot lower a `max_examples` that the test sets itself.
        for test in {getattr(item, "function", None) for item in items}:
            if own := getattr(test, "_hypothesis_internal_use_settings", None):
                count = max(own.max_examples // QUICK_DIVISOR, min(own.max_examples, QUICK_MINIMUM))
                test._hypothesis_internal_use_settings = settings(own, max_examples=count)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item):
        random.seed(item.nodeid)
