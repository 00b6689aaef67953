"""Declared methods work together with callers and servers that use names and plain tuples."""

import random
from contextlib import asynccontextmanager
from functools import partial
from typing import NamedTuple

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.env import Deferred
from dfs.errors import Busy, RemoteProtocolError
from dfs.rpc import calls
from dfs.testing.simulator.network import SimNetwork
from dfs.wire.fields import Count
from dfs.wire.method import ANYBODY, Method, by_name

ADDRESS = "tcp://server:1"


class HalveRequest(NamedTuple):
    number: Count
    hops: Count | None = None


class HalveReply(NamedTuple):
    half: int
    rest: int | None = None


HALVE = Method("halve", HalveRequest, HalveReply, senders=ANYBODY, repeatable=True)


@asynccontextmanager
async def serving(handlers):
    """Yield a client of a server with these handlers."""
    async with (
        SimNetwork(random.Random(1), SystemClock()) as network,
        trio.open_nursery() as nursery,
    ):
        started = trio.Event()
        serve = partial(network.endpoint("server").serve, started=lambda _: started.set())
        nursery.start_soon(serve, ADDRESS, handlers)
        await started.wait()
        yield network.endpoint("client")
        nursery.cancel_scope.cancel()


def at_once(_ctx, request, data):
    if not request.number:
        raise Busy("not now")
    return HalveReply(request.number // 2, request.number % 2 or None), bytes(data)


async def in_a_task(*args):
    await trio.sleep(0.1)
    return at_once(*args)


def deferred(*args):
    later = Deferred()
    try:
        later.answer(at_once(*args))
    except Busy as e:
        later.answer(e)
    return later


@pytest.mark.parametrize("handler", [at_once, in_a_task, deferred])
async def test_a_declared_handler_answers_a_call_by_name_with_a_plain_tuple(handler):
    async with serving(dict([calls.serve(HALVE, handler)])) as rpc:
        assert await rpc.call(ADDRESS, "halve", (4,), b"x", timeout=1) == ((2,), b"x")
        assert await calls.call(rpc, ADDRESS, by_name("halve"), (5, 1), timeout=1) == ((2, 1), b"")
        with pytest.raises(Busy):
            await rpc.call(ADDRESS, "halve", (0,), timeout=1)


async def test_each_way_to_send_leaves_out_an_unset_field():
    received = []
    answers = []

    def older_release(_ctx, args, _data):
        received.append(args)
        return (2,), b""

    async with serving({"halve": older_release}) as rpc:
        request = rpc, ADDRESS, HALVE, HalveRequest(4)
        calls.notify(*request)
        calls.call_with_callback(*request, timeout=1, on_reply=answers.append)
        await calls.forward(*request, timeout=1)
        answers.append(await calls.call(*request, timeout=1))
    assert received == [(4,)] * 4
    assert [(reply.half, reply.rest) for reply, _ in answers] == [(2, None)] * 2


async def test_a_forwarded_reply_keeps_the_fields_of_a_later_release():
    longer = (2, None, "new", None)
    async with serving({"halve": lambda *_: (longer, b"")}) as rpc:
        _, handler = calls.serve(
            HALVE,
            lambda _ctx, request, _data: calls.forward(rpc, ADDRESS, HALVE, request, timeout=1),
        )
        assert await handler(None, (4,), b"") == (longer, b"")


async def test_a_malformed_reply_reaches_the_caller_as_an_error():
    answers = []
    async with serving({"halve": lambda *_: ((), b"")}) as rpc:
        request = rpc, ADDRESS, HALVE, HalveRequest(4)
        calls.call_with_callback(*request, timeout=1, on_reply=answers.append)
        with pytest.raises(RemoteProtocolError):
            await calls.call(*request, timeout=1)
    assert [type(answer) for answer in answers] == [RemoteProtocolError]


def test_an_overloaded_server_can_drop_a_handler_before_it_starts():
    coroutine = in_a_task()
    _, handler = calls.serve(HALVE, lambda *_: coroutine)
    handler(None, (4,), b"").close()
    assert coroutine.cr_frame is None
