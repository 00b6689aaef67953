"""`LeaderTerm` on a journal that the test controls."""

import contextlib
from functools import partial

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.errors import DiskFull, NoQuorum, NotHome
from dfs.metadata.leader.commit.requests import Open
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.term import LeaderTerm, OwnershipLost
from dfs.volume import entries


class Journal:
    """As much of a journal as a term needs; proposals wait in `launched`."""

    is_leader, members = True, (1, 2, 3)

    def __init__(self):
        self.launched = []
        self.error = None

    def propose_with_callback(self, payload, timeout, then):
        self.launched.append((payload, then))

    async def confirm(self, timeout):
        await trio.lowlevel.checkpoint()
        if self.error is not None:
            raise self.error


@contextlib.asynccontextmanager
async def term():
    """A term, its journal, and the callbacks that it made at its end."""
    core, journal, ended = LeaderCore(), Journal(), []
    core.apply_entry(1, entries.encode(entries.GENESIS, 1, {}, 1, journal.members))
    async with trio.open_nursery() as nursery:
        over = partial(ended.append, "over")
        made = LeaderTerm(b"v" * 16, core, journal, SystemClock(), nursery, print, over, seal=None)
        yield made, journal, ended
        nursery.cancel_scope.cancel()


async def outcome(made, sid, got):
    try:
        got[sid] = await made.execute(Open(sid, "ro", bytes([sid]) * 16, ""), sid)
    except (NoQuorum, NotHome, DiskFull) as e:
        got[sid] = e


def choose(made, journal):
    payload, then = journal.launched.pop(0)
    made.apply_entry(made.core.seq + 1, payload)
    then(made.core.seq)


async def test_one_batch_is_in_flight_at_a_time():
    got = {}
    async with term() as (made, journal, _), trio.open_nursery() as nursery:
        for sid in (1, 2):
            nursery.start_soon(outcome, made, sid, got)
        await trio.testing.wait_all_tasks_blocked()
        for left in (1, 0):
            assert len(journal.launched) == 1
            choose(made, journal)
            assert len(journal.launched) == left
    assert got == {1: 1, 2: 2}


async def test_each_waiter_is_notified_once_when_the_ballot_is_lost():
    got = {}
    async with term() as (made, journal, ended):
        async with trio.open_nursery() as nursery:
            for sid in (1, 2):
                nursery.start_soon(outcome, made, sid, got)
            await trio.testing.wait_all_tasks_blocked()
            journal.error = NotHome("node 2 has it")
            with pytest.raises(OwnershipLost):
                await made.confirm_leadership()
            made.end("again")
        assert ended == ["over"]
        assert [type(e) for e in got.values()] == [OwnershipLost] * 2
        with pytest.raises(OwnershipLost):
            await made.wait_may_answer(1, 0.0)


@pytest.mark.parametrize("error", [DiskFull("full"), NoQuorum("nobody answers")])
async def test_an_undecided_batch_blocks_the_next_and_an_unproposed_one_does_not(error):
    got = {}
    async with term() as (made, journal, _), trio.open_nursery() as nursery:
        nursery.start_soon(outcome, made, 1, got)
        await trio.testing.wait_all_tasks_blocked()
        payload, then = journal.launched.pop()
        then(error)
        await trio.sleep(1)
        assert got == {1: error}
        nursery.start_soon(outcome, made, 2, got)
        await trio.testing.wait_all_tasks_blocked(0.01)
        if isinstance(error, NoQuorum):
            assert not journal.launched
            made.apply_entry(2, payload)  # the journal decides it in the end
            await trio.sleep(1)
        choose(made, journal)
    assert got[2] == 2


async def test_a_request_after_the_end_of_the_term_fails():
    got = {}
    async with term() as (made, journal, _):
        made.end("node 2 has it")
        with trio.fail_after(1):
            await outcome(made, 1, got)
        assert isinstance(got[1], OwnershipLost)
        assert journal.launched == []
