"""One silent connection after heavy loss, with a model of the kernel and seeded packet loss."""

from math import inf
from random import Random

import pytest
import trio

from dfs.rpc.flow import drops
from dfs.rpc.flow.tcp_state import TcpState

IDLE = TcpState._make([0] * len(TcpState._fields))


class SilentSocket:
    """Gets no answer for so many seconds."""

    def __init__(self, seconds):
        self.began = trio.current_time()
        self.seconds = seconds

    def state(self):
        age = trio.current_time() - self.began
        if age >= self.seconds:
            return IDLE._replace(segments_received=1)
        quiet = int(1000 * age)
        return IDLE._replace(
            unanswered_probes=int(age), ms_since_data=quiet, ms_since_acknowledgement=quiet
        )

    def close(self):
        pass


async def seconds_until_dropped(monkeypatch, *, silence, round_trip, loss=0, others_lose=False):
    random = Random(1)

    async def connect(_address, *, bulk):
        while min(random.random(), random.random()) < loss:  # noqa: ASYNC110 - TCP's retransmission
            await trio.sleep(1)
        await trio.sleep(round_trip)
        if others_lose:
            detector.note_congestion()
        return SilentSocket(0)

    monkeypatch.setattr(drops, "connect", connect)
    monkeypatch.setattr(drops, "read_tcp_state", SilentSocket.state)
    monkeypatch.setattr(drops, "set_keepalive", lambda *_, **__: None)
    detector = drops.DropDetector()
    detector.note_congestion()
    sock = SilentSocket(silence)
    watch = drops.DropWatch(detector, sock, "peer")
    watch.check()
    with trio.move_on_after(20):
        await watch.wait_until_dropped()
        return trio.current_time() - sock.began
    return inf


@pytest.mark.parametrize("round_trip", [0.0002, 0.04])
async def test_a_drop_is_found_within_5_s_once_the_loss_has_ended(monkeypatch, round_trip):
    assert await seconds_until_dropped(monkeypatch, silence=inf, round_trip=round_trip) < 4.5


@pytest.mark.parametrize(
    "link",
    [
        {"round_trip": 0.1},
        {"round_trip": 0.001, "loss": 0.2},
        {"round_trip": 0.001, "others_lose": True},
    ],
    ids=["full queue", "random loss", "only long packets are lost"],
)
async def test_a_live_connection_survives_its_silence_on_a_congested_link(monkeypatch, link):
    assert await seconds_until_dropped(monkeypatch, silence=12, **link) == inf
