"""Which replica is asked next, when some do not answer."""

from random import Random

import pytest
import trio

from dfs.client.diagnosis import VolumeSilent
from dfs.client.session.requests.sessionless import ask_until_answered
from dfs.client.session.router import VolumeRouter
from dfs.cluster.map import METADATA
from dfs.errors import DeadlineExceeded, DfsError, Fenced, NoQuorum, Unreachable
from dfs.rpc.peers import AVOIDED, peers_of
from dfs.wire.message_format import NO_FIELDS
from dfs.wire.method import ANYBODY, Method, by_name

NODES = (1, 2, 3)


class Clock:
    def monotonic(self):
        return trio.current_time()


class Cluster:
    """Three replicas, some of which fail."""

    def __init__(self):
        self.clock = Clock()
        self.rpc = self
        self.random = Random(0)
        self.asked = []
        self.failing = {}
        self.hanging = set()
        self.slow = {}  # replica -> seconds

    def get_map(self):
        return self

    epoch = 1

    def volume_replicas(self, _volume):
        return NODES

    def old_replicas(self, _role, _partition):
        return ()

    def name_of(self, node):
        return f"node{node}"

    def address(self, _role, node):
        return node

    async def call(self, node, _method, _args, _data=b"", *, timeout, **_kw):
        await trio.lowlevel.checkpoint()
        self.asked.append(node)
        await trio.sleep(timeout if node in self.hanging else self.slow.get(node, 0.0))
        if node in self.hanging:
            raise DeadlineExceeded("no answer")
        if node in self.failing:
            raise self.failing[node]
        return "answer", b""

    def request(self, *args, on_reply, **options):
        async def ask():
            try:
                on_reply(await self.call(*args, **options))
            except DfsError as e:
                on_reply(e)

        trio.lowlevel.spawn_system_task(ask)


async def ask(router, times=1):
    for _ in range(times):
        try:
            return await router.ask("vol.open", (), timeout=1)
        except DfsError:
            continue
    return None


async def test_an_unresponsive_replica_is_asked_last_by_all_sessions_for_a_while():
    cluster = Cluster()
    cluster.failing = {1: Unreachable("stopped")}
    assert await ask(VolumeRouter(cluster, bytes(16)), 2) == "answer"
    assert await ask(VolumeRouter(cluster, bytes(16))) == "answer"
    assert cluster.asked == [1, 2, 2]
    await trio.sleep(AVOIDED + 0.1)
    await ask(VolumeRouter(cluster, bytes(16)), 2)
    assert cluster.asked[3:] == [1, 2]


async def test_a_replica_that_answered_no_longer_counts_as_unresponsive():
    cluster = Cluster()
    cluster.failing = {1: NoQuorum("an answer, if no good one")}
    await ask(VolumeRouter(cluster, bytes(16)), 2)
    assert not peers_of(cluster, cluster.clock)


@pytest.mark.parametrize("known", [None, 1])
async def test_all_are_asked_when_all_are_silent(known):
    cluster = Cluster()
    cluster.failing = {n: Unreachable("stopped") for n in NODES}
    router = VolumeRouter(cluster, bytes(16))
    router.note_leader(known)
    assert await ask(router, 6) is None
    assert cluster.asked[:3] == [1, 2, 3]
    cluster.failing = {}
    assert await ask(router) == "answer"
    avoids = peers_of(cluster, cluster.clock).avoids
    assert not all(avoids(METADATA, node) for node in NODES)


async def test_a_client_retries_twice_a_second_even_after_an_hour():
    cluster = Cluster()
    cluster.random = Random(1)
    began = trio.current_time()
    await VolumeRouter(cluster, b"v" * 16).back_off(10_000)
    assert 0.25 <= trio.current_time() - began <= 0.5


async def test_a_hung_replica_causes_only_a_short_delay():
    cluster = Cluster()
    cluster.hanging = {1}
    assert await VolumeRouter(cluster, bytes(16)).ask_any("vol.open", (), timeout=6) == "answer"
    assert trio.current_time() < 1
    assert await VolumeRouter(cluster, bytes(16)).ask_any("vol.open", (), timeout=6) == "answer"
    assert trio.current_time() < 1, "an unresponsive replica is asked last"
    assert cluster.asked == [1, 2, 2]


async def test_the_reply_of_a_slow_replica_is_accepted_when_the_others_hang():
    cluster = Cluster()
    cluster.hanging, cluster.slow = {2, 3}, {1: 2.0}
    assert await VolumeRouter(cluster, bytes(16)).ask_any("vol.open", (), timeout=6) == "answer"
    assert trio.current_time() == pytest.approx(2.0)
    assert cluster.asked == [1, 2, 3]


async def test_a_refusal_counts_as_an_answer_and_a_timeout_does_not():
    cluster = Cluster()
    cluster.slow, cluster.failing = {1: 0.7, 2: 0.4}, {1: Unreachable("at last"), 2: Fenced("over")}
    with pytest.raises(Fenced):
        await VolumeRouter(cluster, bytes(16)).ask_any("vol.watch", (), timeout=6)
    assert trio.current_time() == pytest.approx(0.9)


@pytest.mark.parametrize(
    "send",
    [
        lambda router, method: router.ask_any(method, (), timeout=1),
        lambda router, method: router.ask_until(method, tuple, timeout=1, hedged=False, deadline=1),
        lambda router, method: ask_until_answered(router, method, (), deadline=1, waits=0),
    ],
    ids=["hedged", "retried", "sessionless"],
)
async def test_a_method_that_is_not_repeatable_is_refused_before_it_is_sent(send):
    cluster = Cluster()
    method = Method("once", NO_FIELDS, NO_FIELDS, senders=ANYBODY, repeatable=False)
    with pytest.raises(ValueError, match="once is not declared repeatable"):
        await send(VolumeRouter(cluster, bytes(16)), method)
    assert cluster.asked == []


async def test_each_retry_builds_its_request_again_and_reports_its_failure():
    def make_request():
        events.append("request")
        return ()

    events = []
    cluster = Cluster()
    cluster.failing = {1: Unreachable("down"), 2: NoQuorum("alone")}
    router = VolumeRouter(cluster, bytes(16))
    reply = await router.ask_until(by_name("any"), make_request, timeout=1, check=events.append)
    assert reply == "answer"
    assert events[:2] == ["request", cluster.failing[1]]
    assert events.count("request") == len(cluster.asked)


@pytest.mark.parametrize(("final", "error"), [((NoQuorum,), NoQuorum), ((), VolumeSilent)])
async def test_retries_end_with_a_final_error_or_at_the_deadline(final, error):
    cluster = Cluster()
    cluster.failing = dict.fromkeys(NODES, NoQuorum("alone"))
    router = VolumeRouter(cluster, bytes(16))
    began = trio.current_time()
    with pytest.raises(error, match="alone"):
        await router.ask_until(by_name("any"), tuple, timeout=1, final=final, deadline=5)
    assert int(trio.current_time() - began) == (0 if final else 5)


async def test_a_sessionless_request_still_takes_a_name():
    router = VolumeRouter(Cluster(), bytes(16))
    assert await ask_until_answered(router, "vol.open", (), deadline=1, waits=0) == "answer"


async def test_the_replicas_take_turns_after_the_volume_has_left_its_last_known_leader():
    cluster = Cluster()
    cluster.failing = {1: NoQuorum("cut off from the other replicas")}
    router = VolumeRouter(cluster, bytes(16))
    router.note_leader(4)
    assert await ask(router, 2) == "answer"
