"""LINK_DEGRADED, from the made-up TCP counters of a cluster to the verdict."""

import socket
from collections import Counter, defaultdict
from dataclasses import replace
from itertools import permutations
from random import Random

import pytest
import trio

from dfs.admin.membership.spec import local_nodes
from dfs.cluster.map import METADATA, ClusterMap
from dfs.daemon.links.history import INTERVAL, WINDOW, LinkHistory
from dfs.daemon.links.sampler import machines_by_host, ports_by_host, sample_links, sort_connections
from dfs.monitor.health.link_checks import check_links
from dfs.monitor.observation import ClusterObservation
from dfs.rpc.resolver import resolve_host
from dfs.system.network.tcp_table import InterfaceBytes, TcpConnection, TcpInfo
from dfs.testing.clusters.fixed_map import FixedMapKeeper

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
# node2 and node4 are containers on one machine.
PODS = ClusterMap.create(
    bytes(16),
    [
        replace(node, host="shared", zone="shared", rack="") if node.number in (2, 4) else node
        for node in MAP.nodes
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

    def __init__(self, seed=1, node_map=MAP):
        self.map = node_map
        self.mbit_of_node1 = 0
        self.more_of_node1 = list  # returns further connections
        self.random = Random(seed)
        self.now = 0
        self.histories = {number: LinkHistory() for number in NODES}
        self.totals = {path: Counter() for path in ALL}
        self.carried = Counter()
        self.sent = Counter()
        self.run(10)

    def run(self, seconds, paths=(), mbit=0, **condition):
        """Let `paths` have a condition of `connection`, while node2 receives `mbit`."""
        hosts = ports_by_host(self.map), machines_by_host(self.map)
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
                if number == 1:
                    self.sent[1] += self.mbit_of_node1 * MBIT * INTERVAL
                    connections += self.more_of_node1()
                by_host, clients = sort_connections(connections, *hosts, f"10.0.0.{number}")
                interfaces = {"eth0": InterfaceBytes(self.carried[number], self.sent[number])}
                history.add(self.now, by_host, interfaces, clients)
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

    def keep_node1_busy(self, mbit, remote_ip, **rates):
        """Add a connection to node1's daemon, whose counters grow by `rates` in each second."""

        def connections():
            totals = {name: rate * self.now for name, rate in rates.items()}
            info = TcpInfo(**dict.fromkeys(TcpInfo._fields, 0) | totals)
            return [TcpConnection(99, True, 7400, remote_ip, 50_000, info)]

        self.mbit_of_node1 = mbit
        self.more_of_node1 = connections
        return self.run(WINDOW)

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
        seen = ClusterObservation(0, 0, self.map, answers, {})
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


@pytest.mark.parametrize(("mbit", "named"), [(20, []), (500, ["node1", "node2"])])
def test_a_busy_peer_hides_a_slow_link_only_if_its_own_link_may_be_full(mbit, named):
    machines = Machines().keep_node1_busy(mbit, "10.0.0.3", sent_bytes=mbit * MBIT, busy_us=1e6)
    assert sorted(machines.run(20, [(1, 2)], **BACKLOG, mbit=5).findings()) == named


@pytest.mark.parametrize(("busy", "named"), [(0.6, []), (1, ["node2", "node3"])])
def test_a_peer_that_only_receives_much_explains_brief_waits_but_no_constant_one(busy, named):
    machines = Machines().run(20, [(2, 3)], **BACKLOG | {"busy": busy}, mbit=50)
    assert sorted(machines.findings()) == named


@pytest.mark.parametrize("condition", [{"loss": 0.2}, BACKLOG])
def test_a_container_is_not_blamed_while_another_daemon_fills_its_link(condition):
    def findings(node_map):
        machines = Machines(node_map=node_map)
        return machines.run(WINDOW, [(1, 4), (3, 4)], mbit=20, **condition).findings()

    assert [*findings(MAP)] == ["node4"]
    assert not findings(PODS)


@pytest.mark.parametrize(("counter", "path"), [("received_bytes", (4, 3)), ("sent_bytes", (3, 4))])
def test_a_container_is_not_blamed_while_a_mount_may_fill_its_link(counter, path):
    def findings(node_map):
        machines = Machines(node_map=node_map)
        machines.keep_node1_busy(20, "10.0.0.99", **{counter: 20 * MBIT})
        return machines.run(WINDOW, [path], loss=0.2).findings()

    assert findings(MAP)
    assert not findings(PODS)


def test_a_bad_cable_is_named_once_for_all_containers_of_a_machine():
    cable = [(source, target) for source, target in ALL if (source in (2, 4)) != (target in (2, 4))]
    assert [*Machines(node_map=PODS).run(36, cable, loss=0.1).findings()] == ["node2"]


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("host", "ip"),
    [
        ("FD00:0::2", "fd00::2"),
        ("fe80::2%eth0", "fe80::2"),
        ("chunkserver-1.invalid", "10.0.0.2"),
        ("chunkserver-2.invalid", "fd00::2"),
    ],
)
async def test_connections_are_matched_with_host_names_and_ipv6_addresses(host, ip, monkeypatch):
    def name_server(name, port, *_, **__):
        return [(0, socket.SOCK_STREAM, 0, "", (ip, port))]

    monkeypatch.setattr(socket, "getaddrinfo", name_server)
    await resolve_host(host, 7400)
    hosts = {"here": {(1, METADATA): 7400}, host: {(2, METADATA): 7400}}
    connection = TcpConnection(1, True, 50_000, ip, 7400, None)
    found = sort_connections([connection], hosts, {"here": "a", host: "b"}, "here")
    assert found.paths == {host: [connection]}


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


def test_one_dropped_connection_beside_a_seldom_used_one_is_not_flapping():
    history = LinkHistory()
    machines = Machines()
    for step in range(10):
        dropped = machines.connection((1, 2), **SILENT)
        quiet = 2500 * (step % 2)
        used = machines.connection((1, 3), since_ack_ms=quiet, since_data_ms=quiet)
        history.add(step * INTERVAL, {"host": [dropped, used]}, {})
    assert len(history.report(10 * INTERVAL)["paths"]["host"]["outages"]) <= 1


def test_cut_links_and_older_releases_are_not_judged():
    machines = Machines().run(40, [(1, 2)], loss=0.5)
    assert machines.findings()
    assert not machines.findings(cut_links=((1, METADATA, 30),))
    assert not machines.findings(links=None)


def test_a_cluster_on_loopback_has_no_links():
    assert not ports_by_host(ClusterMap.create(bytes(16), local_nodes(3, 3, 7400)))


@pytest.mark.parametrize(
    "error", [OSError("Protocol not supported"), RuntimeError("can't start new thread")]
)
async def test_a_daemon_that_cannot_read_the_counters_warns_once(error, monkeypatch, caplog):
    async def fail(_function):
        raise error

    monkeypatch.setattr(trio.to_thread, "run_sync", fail)
    with trio.move_on_after(5 * INTERVAL):
        await sample_links(LinkHistory(), FixedMapKeeper(lambda: MAP), (1, METADATA))
    assert [record.levelname for record in caplog.records].count("WARNING") == 1
