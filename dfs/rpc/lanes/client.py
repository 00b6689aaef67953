"""The client's end of a lane, which the event loop serves with callbacks."""

import logging

import trio

from dfs.env import LaneReceiver
from dfs.errors import DfsError, Unreachable
from dfs.rpc.client import CONNECT_TIMEOUT, Link
from dfs.rpc.transport import Channel, explain
from dfs.system.scheduling.poller import current_poller
from dfs.wire.connection import encode_value
from dfs.wire.frame import REQUEST

log = logging.getLogger(__name__)


async def run_lane(link: Link, method: str, receiver: LaneReceiver) -> None:
    """See `dfs.env.LaneOpener.run_lane`. `link` must have no other use."""
    try:
        async with link.lend_channel() as channel:
            with trio.fail_after(CONNECT_TIMEOUT):
                await _request(channel, method)
            await _carry(channel, receiver)
    except trio.TooSlowError:
        raise Unreachable(f"{link.address} has not opened a lane in time") from None
    except EOFError:
        raise Unreachable(f"{link.address} has closed a lane") from None
    except OSError as e:
        raise Unreachable(f"a lane to {link.address} broke: {explain(e)}") from e


async def _request(channel: Channel, method: str) -> None:
    channel.connection.send(REQUEST, 1, encode_value((method, ())))
    channel.flush()
    while True:
        for *_, result, _payload in await channel.receive():
            if isinstance(result, DfsError):
                raise result
            return


async def _carry(channel: Channel, receiver: LaneReceiver) -> None:
    stream = channel.detach()

    def send(data: bytes) -> None:
        try:
            stream.send(data)
        except OSError as e:
            log.debug("cannot send on a lane: %s", e)
            channel.abort()  # `receive` then ends the lane.

    def receive() -> bool:
        try:
            data = stream.receive()
        except BlockingIOError:  # Another task has led the poller, and has taken the bytes.
            return True
        receiver.received(data)
        return True

    with stream.sock:
        receiver.opened(send)
        await current_poller().serve(stream.sock.fileno(), receive)
