"""Large frames cross TLS on threads, whatever happens to the request, the link or the peer."""

import random
import threading
import time
from contextlib import asynccontextmanager
from functools import partial
from zlib import crc32

import pytest
import trio
import trio.testing

from dfs.auth.credentials import NODE
from dfs.base.clock import SystemClock
from dfs.env import Priority
from dfs.errors import DeadlineExceeded, Unreachable
from dfs.rpc.bulk_tls import INLINE, LARGE_REST, BulkTlsChannel
from dfs.rpc.endpoint import RpcEndpoint
from dfs.system.scheduling.poller import current_poller
from tests.support.waiting import wait_until_async
from tests.unit.rpc.support import ID, serving

pytestmark = [pytest.mark.realtime, pytest.mark.usefixtures("elsewhere")]

CHUNK = random.Random(1).randbytes(4 << 20)
TIMEOUT = 60
CORES = 2
RECORDS = len(CHUNK) // (16 << 10)
either_side = pytest.mark.parametrize("watch", ["client", "server"], indirect=True)


class SslWatch:
    """Notices concurrent calls on a TLS channel, and holds threads in theirs while `go` is clear."""

    def __init__(self):
        self.go = threading.Event()
        self.go.set()
        self.threads, self.busy, self.overlaps, self.thread_calls = set(), set(), [], 0
        self.loop_calls = 0
        self._loop = threading.current_thread()

    def wrap(self, channel, method):
        def watched(*args):
            if channel in self.busy:
                self.overlaps.append(method.__name__)
            self.busy.add(channel)
            try:
                if threading.current_thread() is not self._loop:
                    self.threads.add(threading.current_thread())
                    self.thread_calls += 1
                    assert self.go.wait(TIMEOUT)
                else:
                    self.loop_calls += 1
                return method(*args)
            finally:
                self.busy.discard(channel)

        return watched

    @asynccontextmanager
    async def holding(self, send):
        """Run the body while a thread is inside the call that `send` causes."""
        self.go.clear()
        async with trio.open_nursery() as nursery:
            try:
                nursery.start_soon(send)
                await until(lambda: self.busy)
                yield nursery
                await trio.testing.wait_all_tasks_blocked(0.01)  # so nothing spins meanwhile
            finally:
                self.go.set()


@pytest.fixture(autouse=True)
def watch(monkeypatch, request):
    watch = SslWatch()

    class WatchedChannel(BulkTlsChannel):
        def __init__(self, *args, **kw):
            super().__init__(*args, **kw)
            for name in ("_read", "_write", "_fill", "close"):
                setattr(self, name, watch.wrap(self, getattr(self, name)))

    side = getattr(request, "param", "client")
    monkeypatch.setattr(f"dfs.rpc.{side}.BulkTlsChannel", WatchedChannel)
    monkeypatch.setattr("dfs.rpc.pool.usable_cores", lambda: CORES)
    monkeypatch.setattr("dfs.rpc.client.CONNECT_TIMEOUT", TIMEOUT)
    yield watch
    assert not watch.overlaps
    for thread in watch.threads:
        thread.join(TIMEOUT)
        assert not thread.is_alive()


until = partial(wait_until_async, timeout=TIMEOUT, interval=0.002)


class Peer:
    """A server that records checksums, and the client's bulk link to it."""

    def __init__(self, client):
        self.client, self.address, self.received = client, "", []
        self.scope, self.answer = trio.CancelScope(), trio.Event()

    async def run(self, credential, task_status):
        def take(_context, args, data):
            self.received.append(crc32(data))
            return self.received[-1], CHUNK[: args[0]]

        async def wait(*_):
            await self.answer.wait()
            return 0, CHUNK[:20_000]

        handlers = {"take": take, "wait": wait, "echo": lambda _context, _args, data: (0, data)}
        with self.scope:
            async with serving(credential, handlers) as (_, self.address, _, _):
                task_status.started(self)
                await trio.sleep_forever()

    async def call(self, method, args=(), data=b"", timeout=TIMEOUT):
        return await self.client.call(
            self.address, method, args, data, timeout=timeout, priority=Priority.BULK
        )

    async def put(self, parts=(CHUNK,), back=0, timeout=TIMEOUT):
        checksum, data = await self.call("take", (back,), parts, timeout)
        assert (checksum, crc32(data)) == (crc32(b"".join(parts)), crc32(CHUNK[:back]))

    async def put_in_vain(self, parts=(CHUNK,)):
        with pytest.raises(Unreachable):
            await self.put(parts)

    @property
    def channel(self):
        return self.client._pool.link(self.address, Priority.BULK, 0)._channel


@asynccontextmanager
async def connected(credential, count=1):
    """Yield the cancel scope of a client, followed by its connected peers."""
    mine, scope = credential(NODE, "n"), trio.CancelScope()
    client = RpcEndpoint(
        cluster_id=ID, name="c", clock=SystemClock(), random=random.Random(1), credential=mine
    )

    async def run(task_status):
        with scope:
            await client.run(task_status=task_status)

    async with trio.open_nursery() as nursery:
        await nursery.start(run)
        peers = [await nursery.start(Peer(client).run, mine) for _ in range(count)]
        for peer in peers:
            await peer.put(())
        yield scope, *peers
        nursery.cancel_scope.cancel()


async def test_only_large_frames_start_a_thread(credential, watch):
    before = set(threading.enumerate())
    async with connected(credential) as (_, peer):
        await peer.put([CHUNK[: LARGE_REST // 2]], back=LARGE_REST // 2)
        assert set(threading.enumerate()) <= before
        await peer.put()
        assert len(watch.threads) == 1


@either_side
async def test_the_event_loop_does_no_work_for_each_record(credential, watch, monkeypatch):
    monkeypatch.setattr("dfs.rpc.bulk_tls.SLOW_READ", TIMEOUT)
    async with connected(credential) as (_, peer):
        await peer.put(back=len(CHUNK))
    assert watch.loop_calls < RECORDS / 3


async def test_the_event_loop_takes_over_from_a_starved_thread(credential, watch, monkeypatch):
    monkeypatch.setattr("dfs.rpc.bulk_tls.SLOW_READ", 0)
    monkeypatch.setattr("dfs.rpc.tls._PIECE", 16 << 10)
    async with connected(credential) as (_, peer):
        await peer.put((), back=len(CHUNK))
    assert 0 < watch.thread_calls < watch.loop_calls


@either_side
async def test_small_frames_wait_for_a_thread_of_the_other_direction(credential, watch):
    async with (
        connected(credential) as (_, peer),
        watch.holding(lambda: peer.put((), back=len(CHUNK))) as nursery,
    ):
        nursery.start_soon(peer.put, [b"small"])
    assert peer.received[-1] == crc32(b"small")


async def test_a_cancelled_download_leaves_no_bytes_in_the_next_one(credential, watch):
    async with connected(credential) as (_, peer):
        async with watch.holding(lambda: peer.put((), back=len(CHUNK))) as nursery:
            nursery.cancel_scope.cancel()
        _, data = await peer.call("echo", data=CHUNK[::-1])
        await peer.put((), back=len(CHUNK))
        assert data == CHUNK[::-1]


@either_side
async def test_a_server_at_its_reply_limit_goes_on_sending(credential, watch, monkeypatch):
    monkeypatch.setattr("dfs.rpc.server.REPLY_LIMIT", INLINE)
    async with connected(credential) as (_, peer), trio.open_nursery() as nursery:
        for _ in range(12):
            nursery.start_soon(peer.put, [CHUNK[:100_000]], len(CHUNK))
    assert len(peer.received) == 13


@either_side
@pytest.mark.parametrize("poller", [False, True])
async def test_frames_of_all_shapes_cross_in_both_directions(credential, watch, poller):
    if poller:
        await current_poller().enable()
    rng = random.Random(2)
    shapes = [(0, 0), (1, 9), (1, 16384), (700, 2000), (40, 65552), (3, 1 << 20), (1, INLINE - 1)]
    async with connected(credential, 2) as (_, *peers), trio.open_nursery() as nursery:
        for count, size in rng.sample(shapes * 4, 4 * len(shapes)):
            parts = [memoryview(CHUNK)[i : i + size] for i in range(count)]
            nursery.start_soon(
                rng.choice(peers).put, parts, rng.choice([0, 16384, 70_000, 1 << 20])
            )
    assert watch.threads


async def test_replies_wait_for_the_thread_but_not_for_the_next_job(credential, watch):
    async def ask():
        await peer.call("wait")
        queued.append(peer.channel.connection.queue.size)

    queued = []
    async with connected(credential) as (_, peer), trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        await trio.testing.wait_all_tasks_blocked()
        await peer.put(())
        async with watch.holding(peer.put):
            for parts in [(), *[(CHUNK,)] * 3]:
                nursery.start_soon(peer.put, parts)
            peer.answer.set()
            await until(lambda: peer.channel._turn.statistics().tasks_waiting)
    assert queued[0] > 2 * len(CHUNK)


async def test_a_cancelled_request_is_sent_whole_and_keeps_its_buffer(credential, watch):
    buffer = bytearray(CHUNK)
    async with connected(credential) as (_, peer):
        async with watch.holding(lambda: peer.put([buffer])) as nursery:
            (caller,) = nursery.child_tasks
            nursery.cancel_scope.cancel()
            with trio.CancelScope(shield=True):
                await until(lambda: caller not in nursery.child_tasks)
            with pytest.raises(BufferError):
                buffer.clear()
        await peer.put(())
        assert peer.received == [0, crc32(CHUNK), 0]


async def test_a_request_times_out_during_its_send(credential, watch):
    async def put():
        with pytest.raises(DeadlineExceeded):
            await peer.put(timeout=0.05)

    async with connected(credential) as (_, peer):
        async with watch.holding(put) as nursery:
            await until(lambda: not nursery.child_tasks)
        await peer.put(())
        assert peer.received == [0, crc32(CHUNK), 0]


@pytest.mark.parametrize("watch", ["server"], indirect=True)
async def test_a_server_closes_its_socket_only_after_the_receive(credential, watch):
    async with connected(credential) as (_, peer):
        async with watch.holding(lambda: peer.put_in_vain([CHUNK] * 4)):
            (channel,) = watch.busy
            peer.scope.cancel()
        assert channel.sock.fileno() == -1


@pytest.mark.parametrize("ended", ["client", "link", "server"])
async def test_the_socket_is_closed_only_after_the_send(credential, watch, ended):
    async with connected(credential) as (client, peer):
        channel = peer.channel
        async with watch.holding(peer.put_in_vain):
            {"client": client.cancel, "link": channel.abort, "server": peer.scope.cancel}[ended]()
        assert channel.sock.fileno() == -1
        if ended == "link":
            await peer.put()


@pytest.mark.full
async def test_stopped_peers_occupy_no_threads(credential, watch, monkeypatch):
    resumed, receive = trio.Event(), BulkTlsChannel.receive

    async def receive_unless_stopped(channel):
        if any(peer.address.endswith(f":{channel.sock.getsockname()[1]}") for peer in stopped):
            await resumed.wait()
        return await receive(channel)

    async with connected(credential, 2 * CORES + 1) as (_, healthy, *stopped):
        monkeypatch.setattr(BulkTlsChannel, "receive", receive_unless_stopped)
        async with trio.open_nursery() as nursery:
            for peer in stopped * 3:
                nursery.start_soon(peer.put)
            for _ in range(3):
                await healthy.put()
            assert all(peer.channel._rest for peer in stopped)
            resumed.set()
    assert len(watch.threads) <= CORES


async def test_a_saturated_loop_is_not_asked_for_the_gil_for_each_block(credential, watch):
    async def saturate():
        while True:
            end = time.monotonic() + 0.002
            while time.monotonic() < end:
                pass
            await trio.lowlevel.checkpoint()

    blocks = [CHUNK[i : i + (16 << 10)] for i in range(0, len(CHUNK), 16 << 10)]
    async with connected(credential) as (_, peer), trio.open_nursery() as nursery:
        nursery.start_soon(saturate)
        await peer.put(blocks)
        nursery.cancel_scope.cancel()
    assert 0 < watch.thread_calls < len(blocks) / 4


async def test_a_message_of_several_records_keeps_its_receiver_on_the_short_path(credential):
    """A database's intents have this size, and leaving `deliver` costs passes of the scheduler."""
    async with connected(credential) as (_, peer):
        await peer.put((), back=24_000)
        assert peer.channel.trickles
