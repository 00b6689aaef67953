"""Long journal messages on a slow link."""

from contextlib import asynccontextmanager
from functools import partial
from random import Random

import trio

from dfs.metadata.journal.messages import ACCEPT, ANNOUNCE, CONFIRM, FILL
from dfs.metadata.journal.outbox import LOST_AFTER, JournalOutbox
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.simulator.network import SimNetwork

ADDRESS = "tcp://follower:1"
VOLUME = b"v" * 16
HASH = b"h" * 32
ENTRY = bytes(70_000)  # It needs 2 s.
ACCEPT_5 = (ACCEPT, (1, 1), 5, HASH, ENTRY)
CONFIRM_4 = (CONFIRM, (1, 1), 1, 4, HASH)


@asynccontextmanager
async def connected():
    """Yield the network, an outbox, and the messages that arrive."""
    arrived = []

    def receive(_ctx, args, _data):
        *_, message = args
        arrived.append(message)
        return (), b""

    async with SimNetwork(Random(1), SimClock()) as network, trio.open_nursery() as nursery:
        network.add_link(len(ENTRY) / 2, ["leader"])
        serve = network.endpoint("follower").serve
        nursery.start_soon(partial(serve, ADDRESS, {"jrnl": receive}, started=lambda _: None))
        outbox = JournalOutbox(network.endpoint("leader"), 1)
        await trio.sleep(1)
        await send(outbox, CONFIRM_4)
        arrived.clear()
        yield network, outbox, arrived
        nursery.cancel_scope.cancel()


async def send(outbox, *messages):
    for message in messages:
        outbox.send(ADDRESS, VOLUME, message)
        await trio.sleep(0.25)


async def test_an_entry_crosses_once_and_only_confirmations_overtake_it():
    older, newer = ((ANNOUNCE, seq, HASH) for seq in (5, 6))
    async with connected() as (_, outbox, arrived):
        fill = (FILL, None, 5, HASH, (ENTRY,), 5)
        await send(outbox, ACCEPT_5, older, newer, CONFIRM_4, fill, ACCEPT_5)
        await trio.sleep(10)
        assert arrived == [CONFIRM_4, ACCEPT_5, newer]


async def test_a_replica_that_lags_gets_the_entry_again_after_its_fill():
    messages = [ACCEPT_5, (FILL, None, 4, HASH, (b"entry",), 4), ACCEPT_5]
    async with connected() as (_, outbox, arrived):
        await send(outbox, *messages)
        await trio.sleep(10)
        assert arrived == messages


async def test_a_lost_entry_is_repeated_and_counts_as_progress_until_it_has_arrived():
    async with connected() as (network, outbox, arrived):
        network.isolate("leader")
        await send(outbox, ACCEPT_5)
        await trio.sleep(LOST_AFTER)
        assert not outbox.is_sending(ADDRESS, VOLUME)
        network.heal()
        for is_new in (True, False):
            await send(outbox, ACCEPT_5)
            assert outbox.is_sending(ADDRESS, VOLUME) == is_new
            await trio.sleep(3)
        assert arrived == [ACCEPT_5, ACCEPT_5]


async def test_copies_into_a_cut_link_never_count_as_progress():
    """The leader would otherwise keep its clients from the majority that must replace it."""
    async with connected() as (network, outbox, _):
        network.isolate("leader")
        for _ in range(12):
            await send(outbox, ACCEPT_5)
            assert not outbox.is_sending(ADDRESS, VOLUME)
