"""Simulated lanes (`dfs.rpc.lanes`).

Each send and its replies travel as one request, and so meet the links and faults of the network.
Unlike TCP, the network thus also loses, repeats, reorders and garbles records.
"""

from collections.abc import Callable
from random import Random

import trio

from dfs.env import Buffer, LaneReceiver, LaneResponder, Reply, RequestContext, Rpc
from dfs.errors import DfsError, Unreachable
from dfs.rpc.lanes.server import STALL_TIMEOUT
from dfs.wire.message_format import WireTuple

RECORDS = "lane.records"  # Its argument is the stream of the request that has opened the lane.


class SimLaneThreads:
    """The server's ends of the lanes to one address."""

    def __init__(self) -> None:
        self._lanes: dict[tuple[str, object], tuple[LaneResponder, trio.Lock]] = {}

    def add(self, peer: str, stream: int, responder: LaneResponder) -> None:
        self._lanes[peer, stream] = responder, trio.Lock()

    async def handle(self, context: RequestContext, args: WireTuple, data: memoryview) -> Reply:
        (stream,) = args
        if (context.peer, stream) not in self._lanes:
            raise Unreachable("the lane belongs to an earlier process")
        responder, thread = self._lanes[context.peer, stream]
        async with thread:
            return (), await responder.disk.run(lambda: b"".join(responder.respond(bytes(data))))


async def carry(
    endpoint: Rpc,
    to: str,
    stream: int,
    receiver: LaneReceiver,
    *,
    random: Random,
    garble: Callable[[], float],
) -> None:
    """Run the client's end of an open lane. `garble` returns the probability of a flipped bit."""
    errors: list[DfsError] = []
    ended = trio.Event()

    def garbled(data: Buffer) -> bytes:
        changed = bytearray(data)
        if changed and random.random() < garble():
            # Short prefixes are preferred, because the lengths and digests are there.
            prefix = min(len(changed), random.choice((16, 1024, len(changed))))
            changed[random.randrange(prefix)] ^= 1 << random.randrange(8)
        return bytes(changed)

    def on_reply(answer: tuple[object, Buffer] | DfsError) -> None:
        if ended.is_set():
            return
        try:
            if isinstance(answer, DfsError):
                raise answer
            _, replies = answer
            receiver.received(garbled(replies))
        except DfsError as e:
            errors.append(e)
            ended.set()

    def send(data: bytes) -> None:
        endpoint.request(
            to, RECORDS, (stream,), garbled(data), timeout=STALL_TIMEOUT, on_reply=on_reply
        )

    receiver.opened(send)
    try:
        await ended.wait()
    finally:
        ended.set()
    raise errors[0]
