"""The server's end of a lane.

Only the thread uses the server's TLS session, through a descriptor of its own. The
event loop ends a lane by shutting the socket down. A thread that waits for a hung disk notices that
later, and counts against `MAX_THREADS` until then.
"""

import socket
import struct
from collections.abc import Callable
from time import perf_counter

from dfs.env import LaneResponder
from dfs.errors import Busy
from dfs.rpc.lanes.streams import ByteStream
from dfs.rpc.transport import Channel
from dfs.system.scheduling.threads import run_on_own_thread

MAX_THREADS = 128  # of one server
STALL_TIMEOUT = 60  # seconds for which a thread waits for its client

CountReply = Callable[[int, float], None]  # gets the bytes and the seconds, on the lane's thread


class LaneThreads:
    """The threads that serve the lanes of one server."""

    def __init__(self) -> None:
        self._streams: set[ByteStream] = set()  # The event loop adds, and each thread removes.

    def require_room(self) -> None:
        """Raise `Busy` if no further lane can be served."""
        if len(self._streams) >= MAX_THREADS:
            raise Busy(f"the server already has {MAX_THREADS} lanes; send ordinary requests")

    async def serve(self, channel: Channel, responder: LaneResponder, count: CountReply) -> None:
        """Serve a lane until it ends, and raise the reason."""
        self.require_room()
        stream = channel.detach()
        self._streams.add(stream)

        def clean_up() -> None:
            self._streams.remove(stream)
            stream.sock.close()

        try:
            await run_on_own_thread(lambda: _answer(stream, responder, count), clean_up)
        finally:
            channel.abort()


def _answer(stream: ByteStream, responder: LaneResponder, count: CountReply) -> None:
    # Python's own timeouts would add a poll to each call.
    stream.sock.setblocking(True)
    for option in socket.SO_RCVTIMEO, socket.SO_SNDTIMEO:
        stream.sock.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", STALL_TIMEOUT, 0))
    try:
        while True:
            data = stream.receive()
            arrived = perf_counter()
            for reply in responder.respond(data):
                stream.send(reply)
                count(len(reply), perf_counter() - arrived)
    except BlockingIOError:
        raise TimeoutError(f"its lane has not moved for {STALL_TIMEOUT} s") from None
