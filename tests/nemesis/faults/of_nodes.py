"""Crashes, pauses and network partitions of the nodes."""

import contextlib
import signal
import time
from collections.abc import Sequence
from random import Random

from tests.nemesis.checks.recovery import collected_bytes
from tests.nemesis.faults.lane import Lane
from tests.nemesis.history import Period, read_history
from tests.support.clusters.localcluster import ROLES

COLLECTION = 90  # seconds for which a fault waits for the collector
RESTART = 6  # seconds that a daemon gets for its start before the next one stops


class NodeFaults(Lane):
    FAULTS = (
        *("kill_daemon", "kill_chunkservers", "kill_chunkservers"),
        *("rolling_restart", "pause_node", "swap_majority"),
        *("power_cut", "power_cut", "power_cut_of_two", "power_cut_of_all_nodes", "blackout"),
        *("split", "split", "isolate_leader", "one_way", "bridge"),
    )

    def _turn(self) -> contextlib.AbstractContextManager:
        return self._timeline.nodes_turn

    def _shuffled(self, random: Random) -> list[str]:
        nodes = list(self._cluster.nodes)
        random.shuffle(nodes)
        return nodes

    def kill_daemon(self, random: Random, roles: Sequence[str] = ROLES) -> None:
        node = random.choice(self._cluster.nodes)
        role = random.choice(roles)
        self._cluster.stop(node, [role])
        self._timeline.hold(random, f"{node} {role}")
        self._cluster.launch(node, [role])

    def kill_chunkservers(self, random: Random) -> None:
        """Kill one after the other, until garbage collection has deleted file data meanwhile.

        The collector deletes only after several cycles on one node, which other faults rarely allow.
        """
        now = time.monotonic()
        period = Period(now, now + COLLECTION * self._timeline.plan.slowdown)
        while time.monotonic() < period.end:
            self.kill_daemon(random, ["chunkserver"])
            if collected_bytes(read_history(self._ledger.directory), period):
                return
            if self._timeline.faults_over.wait(RESTART):
                return

    def rolling_restart(self, random: Random) -> None:
        for node in self._shuffled(random):
            self._cluster.stop(node, how=signal.SIGTERM)
            self._cluster.launch(node)
            if self._timeline.faults_over.wait(RESTART):
                return

    def pause_node(self, random: Random) -> None:
        node = random.choice(self._cluster.nodes)
        with self._cluster.paused([node]):
            self._timeline.hold(random, node)

    def swap_majority(self, random: Random) -> None:
        """Only a node that has lost its power connects the old majority with the new one."""
        pivot, *others = self._shuffled(random)
        first, second = others[::2], others[1::2]
        with self._cluster.paused(first):
            self._timeline.hold(random, first)
            self._cluster.power_off(pivot)
            self._cluster.signal_nodes(second, signal.SIGSTOP)
            self._cluster.power_on(pivot)
        self._timeline.hold(random, second)
        self._cluster.signal_nodes(second, signal.SIGCONT)

    def power_cut(self, random: Random, count: int = 1) -> None:
        nodes = self._shuffled(random)[:count]
        self._cluster.power_off(*nodes)
        self._timeline.hold(random, nodes)
        for node in nodes:
            time.sleep(random.uniform(0, 2))
            self._cluster.power_on(node)

    def power_cut_of_two(self, random: Random) -> None:
        self.power_cut(random, 2)

    def power_cut_of_all_nodes(self, random: Random) -> None:
        self.power_cut(random, len(self._cluster.nodes))

    def blackout(self, random: Random) -> None:
        with self._timeline.clients_turn, contextlib.ExitStack() as outages:
            # The nodes must get no time to sync what they have acknowledged.
            self._cluster.signal_nodes(self._cluster.nodes, signal.SIGSTOP)
            for client in self._clients:
                outages.enter_context(client.without_power())
            self.power_cut_of_all_nodes(random)

    def split(self, random: Random) -> None:
        self._isolate_with_clients(random, self._shuffled(random)[:2])

    def isolate_leader(self, random: Random) -> None:
        any_node = random.choice(self._cluster.nodes)
        leader = self._cluster.leader(random.choice(self._clients).role.volume)
        self._isolate_with_clients(random, [leader or any_node])

    def _isolate_with_clients(self, random: Random, nodes: list[str]) -> None:
        clients = self._one_client_of_each(random, "shared", "apart")
        side = [*nodes, *(client.name for client in clients)]
        with self._cluster.isolate(side):
            self._timeline.hold(random, side)

    def one_way(self, random: Random) -> None:
        node = random.choice(self._cluster.nodes)
        with self._cluster.isolate([node], only_incoming=True):
            self._timeline.hold(random, node)

    def bridge(self, random: Random) -> None:
        """Two halves cannot reach each other, but one node reaches both."""
        bridge, *others = self._shuffled(random)
        with self._cluster.network.cut(others[::2], others[1::2]):
            self._timeline.hold(random, f"all but {bridge}")
