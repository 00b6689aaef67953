"""LINK_DEGRADED, from the made-up TCP counters of a cluster to the verdict."""

from collections import Counter, defaultdict
from dataclasses import replace
from itertools import permutations
from random import Random

import pytest

from dfs.admin.membership.spec import local_nodes
from dfs.cluster.map import METADATA, ClusterMap
from dfs.daemon.links.history import INTERVAL, WINDOW, LinkHistory
from dfs.daemon.links.sampler import ports_by_host, sort_by_host
from dfs.monitor.health.link_checks import check_links
from dfs.monitor.observation import ClusterObservation
from dfs.system.network.tcp_table import InterfaceBytes, TcpConnection, TcpInfo

NODES = range(1, 5)
MBIT = 125_000  # bytes per second
MAP = ClusterMap.create(
    bytes(16),
    [
        replace(
            node,
            metadata_addr=f"tcp://10.0.0.{node.number}:7400",
            chunk_addr=f"tcp://10.0.0.{node.number}:7401",
        )
        for node in local_nodes(4, 4, 7400)
    ],
)
ALL = [*permutations(NODES, 2)]
TO_2 = [(source, 2) for source in (1, 3, 4)]
FROM_2 = [(2, target) for target in (1, 3, 4)]
CABLE = TO_2 + FROM_2
SILENT = {"timeouts": 3, "since_ack_ms": 2500, "since_data_ms": 2500, "loss": 1}
BACKLOG = {"size": 1448, "unsent_bytes": 1 << 20, "round_trip_us": 15_000, "busy": 1}


class Machines:
    """Four machines, with one connection from each to each other."""

    def __init__(self, seed=1):
        self.random = Random(seed)
        self.now = 0
        self.histories = {number: LinkHistory() for number in NODES}
        self.totals = {path: Counter() for path in ALL}
        self.carried = Counter()
        self.run(10)

    def run(self, seconds, paths=(), mbit=0, **condition):
        """Let `paths` have a condition of `connection`, while node2 receives `mbit`."""
        for _ in range(int(seconds / INTERVAL)):
            self.now += INTERVAL
            self.carried[2] += mbit * MBIT * INTERVAL
            for number, history in self.histories.items():
                connections = [
                    self.connection((source, target), **condition)
                    if (source, target) in paths
                    else self.connection((source, target))
                    for source, target in ALL
                    if source == number
                ]
                by_host = sort_by_host(connections, ports_by_host(MAP), f"10.0.0.{number}")
                history.add(self.now, by_host, {"eth0": InterfaceBytes(self.carried[number], 0)})
        return self

    def connection(
        self, path, *, loss=0, size=200, busy=0, needless=False, unread=False, port=7400, **state
    ):
        packets = 4 if size == 200 else 100
        lost = sum(self.random.random() < loss for _ in range(packets))
        self.totals[path].update(
            packets=packets,
            sent_bytes=packets * size,
            retransmitted=lost,
            duplicates=lost * needless,
            busy_us=busy * INTERVAL * 1e6,
            receiver_limited_us=unread * INTERVAL * 1e6,
        )
        info = TcpInfo(**dict.fromkeys(TcpInfo._fields, 0) | dict(self.totals[path]) | state)
        _, target = path
        return TcpConnection(target, True, 50_000, f"10.0.0.{target}", port, info)

    def flap(self, times, paths=CABLE):
        for _ in range(times):
            self.run(2, paths, loss=1).run(2, paths, **SILENT).run(6)
        return self

    def findings(self, **status_of_node2):
        answers = {
            (number, METADATA): {"awake": 1000, "links": history.report(self.now)}
            for number, history in self.histories.items()
        }
        answers[2, METADATA] |= status_of_node2
        seen = ClusterObservation(0, 0, MAP, answers, {})
        texts = defaultdict(str)
        for _, node, text in check_links(seen):
            texts[node] += text
        return texts


@pytest.mark.parametrize(
    ("paths", "condition", "fault"),
    [
        (CABLE, {"loss": 0.1}, "loses"),
        (TO_2, {"loss": 0.1}, "loses"),
        (FROM_2, {"loss": 0.1}, "loses"),
        (TO_2, {"loss": 0.05, "size": 1448, "round_trip_us": 300, "mbit": 200}, "loses"),
        (TO_2, {**BACKLOG, "mbit": 1}, "carries at most 1 Mbit/s"),
        (TO_2, {**BACKLOG, "mbit": 10}, "carries at most 10 Mbit/s"),
    ],
)
def test_only_the_machine_with_the_bad_link_is_named_until_the_link_is_good(
    paths, condition, fault
):
    machines = Machines().run(36, paths, **condition)
    findings = machines.findings()
    assert [*findings] == ["node2"]
    assert fault in findings["node2"]
    assert not machines.run(WINDOW).findings()


def test_a_fault_between_two_machines_names_both():
    assert {*Machines().run(40, [(1, 3)], loss=0.2).findings()} == {"node1", "node3"}


HEALTHY = {
    "rare loss": {"loss": 0.003},
    "small messages on a full link": {"loss": 0.5, "mbit": 20},
    "bulk data on a full link": {**BACKLOG, "loss": 0.4, "mbit": 20},
    "bursts into a short queue": {**BACKLOG, "busy": 0.1, "loss": 0.2, "mbit": 2},
    "late acknowledgements": {"loss": 0.3, "needless": True},
    "a receiver without CPU time": {**BACKLOG, "unread": True, "mbit": 1},
    "a sender without CPU time": {**BACKLOG, "unsent_bytes": 0, "mbit": 1},
    "another program's connections": {"loss": 0.3, "port": 22},
    "one long outage": SILENT,
}


@pytest.mark.parametrize("name", HEALTHY)
def test_a_good_link_is_not_named(name):
    assert not Machines().run(40, TO_2, **HEALTHY[name]).findings()


def test_a_moment_of_heavy_loss_is_not_named():
    assert not Machines().run(4, CABLE, loss=0.9).run(4).findings()


def test_the_third_outage_is_flapping_until_a_minute_has_passed():
    machines = Machines().flap(2)
    assert not machines.findings()
    text = "its link to node1, node3, node4 was interrupted {} times within 5 minutes"
    assert machines.flap(1).findings() == {"node2": text.format(3)}
    assert machines.flap(3).findings() == {"node2": text.format(6)}
    assert not machines.run(WINDOW).findings()


def test_reboots_are_not_flapping():
    machines = Machines().flap(3, TO_2)
    assert machines.findings()
    assert not machines.findings(awake=6)


def test_cut_links_and_older_releases_are_not_judged():
    machines = Machines().run(40, [(1, 2)], loss=0.5)
    assert machines.findings()
    assert not machines.findings(cut_links=((1, METADATA, 30),))
    assert not machines.findings(links=None)


def test_a_cluster_on_loopback_has_no_links():
    assert not ports_by_host(ClusterMap.create(bytes(16), local_nodes(3, 3, 7400)))
