"""The configuration of simulated clusters, and the seeds that depart from the shipped one.

By default, a simulated cluster is like a new one on separate machines. Its nodes take their format
from the first map, so a new format needs no change here. Its endpoints behave as they do over a
link: the journal's outbox orders long messages, and a lease holder paces its commits.
"""

import contextlib
from collections.abc import Callable, Iterator
from random import Random
from typing import NamedTuple
from unittest import mock

from dfs.cluster.formats import NEWEST, PLAIN
from dfs.cluster.map import ClusterMap
from dfs.testing.simulator.network import SimEndpoint

FIRST_VARIED_SEED = 4  # A test with few seeds spends them all on the shipped configuration.
OLDER_SHARE = 1 / 6  # of the seeds have an older format
ONE_MACHINE_SHARE = 1 / 8


class SimConfiguration(NamedTuple):
    """How a cluster is deployed."""

    # An older one is that of a cluster which an earlier release founded, before its upgrade.
    format: int = NEWEST
    has_links: bool = SimEndpoint.has_remote_peers

    def __str__(self) -> str:
        place = "separate machines" if self.has_links else "one machine"
        return f"cluster format {self.format} of {SHIPPED.format}, on {place}"


SHIPPED = SimConfiguration()
_listeners: list[Callable[[str], None]] = []


def choose_configuration(seed: int, oldest_format: int = PLAIN) -> SimConfiguration:
    """The configuration of a scenario's seed, which is also reported to `reporting`.

    `oldest_format` is the first that has the scenario's subject.
    """
    chosen = SHIPPED
    if seed >= FIRST_VARIED_SEED:
        random = Random(f"configuration {seed}")  # Scenarios select their cases by remainders.
        older = range(oldest_format, SHIPPED.format)
        if random.random() < ONE_MACHINE_SHARE:
            chosen = chosen._replace(has_links=False)
        if older and random.random() < OLDER_SHARE:
            chosen = chosen._replace(format=random.choice(older))
    for listener in _listeners:
        listener(f"seed {seed} ran with {chosen}")
    return chosen


@contextlib.contextmanager
def reporting(listener: Callable[[str], None]) -> Iterator[None]:
    """Pass a line to `listener` for each configuration that a seed chooses inside the block."""
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.pop()


@contextlib.contextmanager
def configured(configuration: SimConfiguration) -> Iterator[None]:
    """Apply a configuration to the stores and endpoints that are created inside the block."""
    with (
        mock.patch.object(ClusterMap, "founding_format", configuration.format),
        mock.patch.object(SimEndpoint, "has_remote_peers", configuration.has_links),
    ):
        yield
