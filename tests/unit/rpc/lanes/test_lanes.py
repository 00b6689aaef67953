"""Lanes on real sockets with TLS: access, limits, and the ways in which they end."""

import threading
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from dfs.auth.credentials import NODE, OPERATOR, USER
from dfs.auth.grants import Grants
from dfs.errors import Busy, DfsError, Forbidden, RemoteProtocolError, UnknownMethod, Unreachable
from tests.support.waiting import wait_until_async
from tests.unit.rpc.support import serving

pytestmark = [pytest.mark.realtime, pytest.mark.usefixtures("elsewhere")]
until = partial(wait_until_async, timeout=30, interval=0.002)
REPLY = 100_000  # bytes, which need several TLS records


class Repeater:
    """Each byte is a record. `!` is malformed, and `h` hangs."""

    stands_for = "chunk.get"

    def __init__(self):
        self.hangs = threading.Event()
        self.resumed = threading.Event()

    def respond(self, data):
        for byte in data:
            if byte == ord("!"):
                raise RemoteProtocolError("malformed")
            if byte == ord("h"):
                self.hangs.set()
                self.resumed.wait()
            yield bytes([byte]) * REPLY


class Receiver:
    def __init__(self):
        self.send = self.error = None
        self.data = b""

    def opened(self, send):
        self.send = send

    def received(self, data):
        self.data += data

    async def run(self, endpoint, address):
        try:
            await endpoint.run_lane(address, "chunk.lane", self)
        except DfsError as e:
            self.error = e

    async def works(self):
        self.data = b""
        self.send(b"ab")
        await until(lambda: self.error or len(self.data) >= 2 * REPLY)
        return self.data == b"a" * REPLY + b"b" * REPLY


class AnyUser:
    async def find(self, _name):
        pass

    def granted(self, _who):
        return Grants(b"key")


@asynccontextmanager
async def scene(credential, kind=NODE):
    responder = Repeater()
    revoked = set()

    def open_lane(context, _args, _data):
        context.lane = responder
        return (), b""

    def welcome(peer):
        return "revoked" if peer.name in revoked else ""

    async def connect():
        receiver = Receiver()
        nursery.start_soon(receiver.run, endpoint, address)
        await until(lambda: receiver.send or receiver.error)
        return receiver

    handlers = {"chunk.lane": open_lane}
    running = serving(credential(NODE, "server"), handlers, welcome=welcome, users=AnyUser())
    async with running as (server, address, client, _), trio.open_nursery() as nursery:
        endpoint = await client(kind and credential(kind, "client"))
        try:
            yield SimpleNamespace(
                server=server, connect=connect, revoked=revoked, handlers=handlers, disk=responder
            )
        finally:
            responder.resumed.set()
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("kind", [NODE, OPERATOR, USER])
async def test_a_revocation_ends_a_lane_and_refuses_the_next(credential, kind):
    async with scene(credential, kind) as s:
        lane = await s.connect()
        s.server.review()
        assert await lane.works()
        s.revoked.add("client")
        s.server.review()
        assert not await lane.works()
        assert not lane.data
        assert isinstance((await s.connect()).error, Forbidden)


async def test_a_client_without_a_credential_gets_no_lane(credential):
    async with scene(credential, None) as s:
        assert isinstance((await s.connect()).error, Forbidden)


async def test_an_older_server_refuses_a_lane(credential):
    async with scene(credential) as s:
        s.handlers.clear()
        assert isinstance((await s.connect()).error, UnknownMethod)


async def test_a_malformed_record_closes_only_its_own_connection(credential):
    async with scene(credential) as s:
        bad = await s.connect()
        good = await s.connect()
        bad.send(b"!")
        await until(lambda: bad.error)
        assert isinstance(bad.error, Unreachable)
        assert await good.works()


async def test_records_count_as_requests_of_their_client(credential):
    async with scene(credential) as s:
        assert await (await s.connect()).works()
        await until(lambda: s.server.clients()[0].sent == 2 * REPLY)
        assert s.server.statistics()["methods"]["chunk.get"][0] == 2


async def test_a_hung_thread_counts_against_the_limit_until_it_returns(credential, monkeypatch):
    monkeypatch.setattr("dfs.rpc.lanes.server.MAX_THREADS", 1)
    async with scene(credential) as s:
        lane = await s.connect()
        lane.send(b"h")
        await until(s.disk.hangs.is_set)
        s.revoked.add("client")
        s.server.review()
        s.revoked.clear()
        await until(lambda: lane.error)
        assert isinstance((await s.connect()).error, Busy)
        s.disk.resumed.set()
        await until(lambda: s.server.statistics()["closed"] == 2)
        assert await (await s.connect()).works()


@pytest.mark.full
async def test_a_silent_client_loses_its_thread(credential, monkeypatch):
    monkeypatch.setattr("dfs.rpc.lanes.server.STALL_TIMEOUT", 1)
    async with scene(credential) as s:
        lane = await s.connect()
        await until(lambda: lane.error)
        assert isinstance(lane.error, Unreachable)
