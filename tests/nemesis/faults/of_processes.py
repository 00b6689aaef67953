"""Frequent kills and pauses of single processes, and outages, for the modelled clients.

At most one node is away, and only a mount without a rival is away for long enough to lose its
session. No call may therefore fail, unless the machine of its mount has lost its power.
"""

import contextlib
import signal
import time
from collections.abc import Iterator, Sequence
from random import Random

from tests.nemesis.faults.lane import Lane
from tests.nemesis.programs.modelled import PAIR
from tests.support.clusters.localcluster import ROLES

ROLE_SETS = (("metadata",), ("chunkserver",), ROLES)
OUTAGE = 50  # seconds; longer than a lease and the timeout of a soft mount together


class MountFaults(Lane):
    FAULTS = (*["kill_mount", "power_off_mount", "remount"] * 3, *["stop_mount"] * 2, "outage")
    PAUSE = (2, 8)

    def _turn(self) -> contextlib.AbstractContextManager:
        return self._timeline.clients_turn

    def kill_mount(self, random: Random) -> None:
        client = random.choice(self._clients)
        client.kill_largest_process()
        self._timeline.hold(random, client, (1,))

    def outage(self, random: Random) -> None:
        alone = [client for client in self._clients if client.name not in PAIR]
        with contextlib.ExitStack() as faults:
            for client in alone:
                faults.enter_context(client.cut_off())
            self._timeline.hold(random, alone, (OUTAGE,) if alone else (0,))

    def power_off_mount(self, random: Random) -> None:
        client = random.choice(self._clients)
        with client.without_power():
            self._timeline.hold(random, client, (0, 0, 1, 3))
        client.wait_for_mount()

    def remount(self, random: Random) -> None:
        client = random.choice(self._clients)
        with client.unmounted():
            self._timeline.hold(random, client, (0, 0, 1))
        client.wait_for_mount()

    def stop_mount(self, random: Random) -> None:
        client = random.choice(self._clients)
        with client.paused():
            self._timeline.hold(random, client, [random.uniform(0.5, 8)])


class DaemonFaults(Lane):
    FAULTS = (*["kill_daemons", "stop_daemons"] * 2, "kill_mount_behind_stopped_node")
    PAUSE = (0.5, 6)

    def _turn(self) -> contextlib.AbstractContextManager:
        return self._timeline.nodes_turn

    def kill_daemons(self, random: Random) -> None:
        node, roles = random.choice(self._cluster.nodes), random.choice(ROLE_SETS)
        self._cluster.stop(node, roles)
        self._timeline.hold(random, (node, *roles), [random.uniform(1, 8)])
        self._cluster.launch(node, roles)
        self._cluster.wait_until_serving(node, roles)

    def stop_daemons(self, random: Random) -> None:
        node, roles = random.choice(self._cluster.nodes), random.choice(ROLE_SETS)
        lengths = random.uniform(0.5, 3), random.uniform(3, 15)
        with self._stopped(node, roles):
            self._timeline.hold(random, (node, *roles), lengths)

    def kill_mount_behind_stopped_node(self, random: Random) -> None:
        """The node reads the last requests of the dead mount after its successor has started."""
        node = random.choice(self._cluster.nodes)
        mounts = MountFaults(self._cluster, self._clients, self._timeline, self._ledger)
        with self._timeline.clients_turn, self._stopped(node, ["metadata"]):
            time.sleep(random.uniform(0.1, 1.5))
            random.choice((mounts.kill_mount, mounts.power_off_mount))(random)
            self._timeline.hold(random, node, [random.uniform(0, 3)])

    @contextlib.contextmanager
    def _stopped(self, node: str, roles: Sequence[str]) -> Iterator[None]:
        self._cluster.kill(node, roles, signal.SIGSTOP)
        yield
        self._cluster.kill(node, roles, signal.SIGCONT)
