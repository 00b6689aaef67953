"""Bytes of replica writes under way: for the process, for each peer, until the last copy."""

import pytest
import trio

from dfs.errors import Busy
from dfs.rpc.budget import WriteBudget, WriteCharge
from tests.support.plugins.pinned import violates


def full(budget, peer=1, at=0.0):
    flight = budget.acquire_nowait(budget.per_peer)
    flight.send(peer)
    assert not budget.has_room(peer, 1, at)
    return flight


def check_the_process_is_charged_until_the_last_copy(cls):
    budget = cls(limit=100, per_peer=50)
    flight = budget.acquire_nowait(40)
    for peer in (1, 2, 3):
        flight.send(peer)
    flight.close()
    flight.ended(1)
    flight.ended(2)
    assert budget.used == 40  # the third copy is still in memory
    with pytest.raises(Busy):
        budget.acquire_nowait(61)
    budget.acquire_nowait(60).close()
    flight.ended(3)
    assert budget.used == 0
    assert budget.statistics(0.0) == {"bytes": 0, "peers": {}, "slow": (), "refused": 1}


def check_a_peer_is_slow_once_full_for_long(cls):
    budget = cls(limit=1000, per_peer=50, slow_after=5.0)
    flight = full(budget)
    assert not budget.slow(1, 4.9)
    assert not budget.has_room(1, 1, 4.9)
    assert budget.slow(1, 5.0)
    assert not budget.slow(2, 5.0)
    assert budget.statistics(5.0)["slow"] == (1,)
    assert not budget.slow(1, 10.1)  # no attempt for a long time, so try again
    assert not budget.has_room(1, 1, 10.1)
    assert not budget.slow(1, 10.2)  # its clock began anew
    flight.close()
    flight.ended(1)
    assert budget.has_room(1, 50, 11.0)
    assert not budget.slow(1, 20.0)


def check_the_peer_limit(cls):
    budget = cls(limit=1000, per_peer=50)
    flight = budget.acquire_nowait(30)
    flight.send(1)
    assert budget.has_room(1, 20, 0.0)
    assert not budget.has_room(1, 21, 0.0)
    assert budget.has_room(2, 80, 0.0)  # a large value is let through alone


CHECKS = [
    check_the_process_is_charged_until_the_last_copy,
    check_a_peer_is_slow_once_full_for_long,
    check_the_peer_limit,
]


@pytest.mark.parametrize("check", CHECKS)
def test_in_flight(check):
    check(WriteBudget)


class EarlyFlight(WriteCharge):
    __slots__ = ()

    def ended(self, peer):
        super().ended(peer)
        if self._closed and self._size >= 0:  # W of N is enough, it thinks
            size, self._size = self._size, -1
            self._budget._release(size)


class Early(WriteBudget):
    def acquire_nowait(self, size):
        super().acquire_nowait(size)
        return EarlyFlight(self, size)


class IgnoresTimeout(WriteBudget):
    def slow(self, peer, now):
        return False


class Unforgiving(WriteBudget):
    def slow(self, peer, now):
        return peer in self._full and now - self._full[peer][0] >= self.slow_after


class NoPeerLimit(WriteBudget):
    def has_room(self, peer, size, now):
        return True


class Stuck(WriteBudget):
    def has_room(self, peer, size, now):
        return self._peers.get(peer, 0) + size <= self.per_peer


@pytest.mark.parametrize(
    ("mutant", "violation"),
    [
        (Early, "assert budget.used == 40"),
        (IgnoresTimeout, "assert budget.slow(1, 5.0)"),
        (Unforgiving, "assert not budget.slow(1, 10.1)"),
        (NoPeerLimit, "assert not budget.has_room("),
        (Stuck, "assert budget.slow(1, 5.0)"),
    ],
)
def test_the_checks_find_mutants(mutant, violation):
    with violates(violation):
        for check in CHECKS:
            check(mutant)


async def test_waiting_for_the_process():
    budget = WriteBudget(limit=100, per_peer=100)
    flight = await budget.acquire(80)
    flight.close()
    assert budget.used == 0
    flight = await budget.acquire(80)
    flight.send(1)
    flight.close()
    got = []

    async def second():
        got.append(await budget.acquire(30))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(second)
        await trio.testing.wait_all_tasks_blocked()
        assert not got
        flight.ended(1)
    assert budget.used == 30
