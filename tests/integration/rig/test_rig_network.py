"""Each fault of a rig's network acts where it should, and ends.

A fault sets a lower bound for a time. To show that a fault is absent, the tests send so much or so
often that the fault would run into a timeout.
"""

import contextlib
import select
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.rig.machines import Rig

pytestmark = pytest.mark.full

MB = 1_000_000
PATHS = {"ab", "ba", "ac", "ca", "bc", "cb"}


@pytest.fixture
def rig(tmp_path):
    with Rig(tmp_path, ["a", "b", "c"]) as rig:
        yield rig


def arrivals(rig, source, target, count=1):
    """How many of `count` datagrams arrive."""
    with contextlib.ExitStack() as stack:
        with rig[target].entered():
            receiver = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        with rig[source].entered():
            sender = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        receiver.bind((rig[target].address, 0))
        for _ in range(count):
            sender.sendto(b"x", receiver.getsockname())
        arrived = 0
        while arrived < count and select.select([receiver], [], [], 0.5)[0]:
            arrived += len(receiver.recv(1))
        return arrived


def cut_paths(rig):
    return {path for path in PATHS if not arrivals(rig, *path)}


def transfer(rig, source, target, size):
    """Send `size` bytes within 30 seconds, and return the seconds that it took."""
    with ThreadPoolExecutor() as pool, rig.network.connection(source, target) as (near, far):
        start = time.monotonic()
        sending = pool.submit(near.sendall, bytes(size))
        with far.makefile("rb") as stream:
            assert len(stream.read(size)) == size
        sending.result()
        return time.monotonic() - start


def assert_limited(rig, mbit, paths):
    """These paths take about half a second for half a second's bytes, and the others have no limit."""
    bytes_per_second = mbit * MB // 8
    for path in sorted(PATHS):
        if path in paths:
            assert transfer(rig, *path, bytes_per_second // 2) > 0.4, path
        else:
            transfer(rig, *path, 60 * bytes_per_second)


def test_a_link_counts_its_own_bytes_in_each_direction(rig):
    transfer(rig, "b", "a", MB)
    before = {name: rig[name].traffic() for name in "abc"}
    transfer(rig, "a", "b", 20 * MB)
    a, b, c = (rig[name].traffic() - before[name] for name in "abc")
    assert 20 * MB < a.sent < 30 * MB
    assert 20 * MB < b.received < 30 * MB
    assert max(a.received, b.sent, c.received, c.sent) < MB


def test_overlapping_cuts_end_independently(rig):
    one_way = rig.network.cut(["a"], ["b"], one_way=True)
    assert cut_paths(rig) == {"ab"}
    rig.network.cut(["a"], ["b"])
    with rig.network.cut(["a"]):
        assert cut_paths(rig) == {"ab", "ba", "ac", "ca"}
    one_way.end()
    assert cut_paths(rig) == {"ab", "ba"}
    rig.heal()
    one_way.end()
    assert cut_paths(rig) == set()


def test_a_lossy_link_drops_some_packets(rig):
    with rig.network.lose(0.5, "b"):
        assert 10 < arrivals(rig, "a", "b", 100) < 90
        assert arrivals(rig, "a", "c", 100) == 100
    assert arrivals(rig, "a", "b", 100) == 100


def test_the_newest_delay_of_a_path_applies(rig):
    network = rig.network
    with network.delay(600):
        assert not arrivals(rig, "a", "b")
        with network.delay(0.05, ["a"], ["b"]):
            assert network.round_trip("a", "b", count=3) >= 0.1
            assert not arrivals(rig, "a", "c")
        assert not arrivals(rig, "a", "b")
    assert cut_paths(rig) == set()


def test_limits_of_a_link_and_of_a_pair_combine_and_end(rig):
    with rig.network.limit(2, "a", "b"):
        with rig.network.limit(4, "a"):
            assert_limited(rig, 4, {"ab", "ba", "ac", "ca"})
            assert transfer(rig, "b", "a", MB // 8) > 0.4
        assert_limited(rig, 2, {"ab", "ba"})
    assert_limited(rig, 4, set())


def test_faults_and_counters_outlast_a_power_cut(rig):
    transfer(rig, "a", "b", MB)
    rig.network.limit(2, "a")
    rig.network.cut(["a"], ["c"])
    rig["a"].power_off()
    rig["a"].power_on()
    assert rig["a"].traffic().sent > MB
    assert cut_paths(rig) == {"ac", "ca"}
    assert transfer(rig, "a", "b", MB // 8) > 0.4


def test_rigs_with_the_same_addresses_are_independent(rig, tmp_path_factory):
    with Rig(tmp_path_factory.mktemp("other"), ["a", "b"]) as other:
        other.network.cut(["a"])
        assert not arrivals(other, "a", "b")
        assert cut_paths(rig) == set()
    assert cut_paths(rig) == set()


def test_connections_use_cubic_whatever_the_host_uses(rig):
    with rig.network.connection("a", "b") as ends:
        for end in ends:
            assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 5) == b"cubic"


def test_dropped_connections_are_silent_and_new_ones_work(rig):
    with rig.network.connection("a", "b") as (near, far):
        with rig.network.drop_connections("a"):
            near.send(b"x")
            far.send(b"y")
            transfer(rig, "a", "b", 1)
            assert not select.select([near, far], [], [], 0.3)[0]
        assert far.recv(1) == b"x"
