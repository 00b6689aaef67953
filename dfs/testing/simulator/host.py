"""The base class of simulated machines that run a metadata node."""

from random import Random
from typing import TYPE_CHECKING, Protocol

import trio

from dfs.base.clock import Clock
from dfs.env import Env
from dfs.errors import StoreFailed, leaves
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.network import SimEndpoint, SimNetwork
from dfs.testing.simulator.processes import SimProcesses

if TYPE_CHECKING:
    from dfs.metadata.node import MetadataNode


class HostEnvironment(Protocol):
    """What the hosts of one simulation share."""

    random: Random
    network: SimNetwork
    clock: Clock


def ended_by_disk(error: BaseException) -> bool:
    """Whether all errors are disk failures, after which a process is restarted."""
    return all(isinstance(leaf, StoreFailed) for leaf in leaves(error))


class SimHost:
    """A disk that outlives crashes, and the node that runs on it.  Subclasses start the node."""

    def __init__(self, around: HostEnvironment, number: int) -> None:
        self.number = number
        self.name = f"node{number}"
        self.address = f"tcp://{self.name}:1"
        self.disk = SimDisk(Random(around.random.random()), sync_delay=0.002)
        self.node: MetadataNode | None = None
        self.endpoint: SimEndpoint | None = None
        self._around = around
        self._scope = trio.CancelScope()

    @property
    def up(self) -> bool:
        return self.node is not None

    def make_env(self) -> tuple[Env, SimEndpoint]:
        """Create the environment and the endpoint of a new process."""
        around = self._around
        self._scope = trio.CancelScope()
        self.endpoint = endpoint = around.network.endpoint(self.name)
        random = Random(around.random.random())
        return Env(around.clock, self.disk, endpoint, SimProcesses(random), random), endpoint

    def crash(self) -> None:
        self._end()
        self.disk.crash()

    def kill(self) -> None:
        """Kill the process; the machine keeps its page cache."""
        self._end()
        self.disk.kill()

    def _end(self) -> None:
        self._scope.cancel()
        if self.endpoint is not None:
            self.endpoint.close()
        self.node = None
