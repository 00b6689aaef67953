"""Makes a backup yield to the programs that it slows down, in whichever process they run.

The backup cannot see whether it shares a full link or disk with programs, so it tries that out.
Chunkservers count the bytes of programs. If programs were busy during a *turn* of the backup, the
backup pauses briefly. While that makes them clearly faster, it pauses after each turn, for longer
and longer. Otherwise its trials become rare. Every turn moves data, so it never starves.

The counters advance by whole chunks, and programs stall now and then. One turn or pause therefore
proves little, and the backup compares the sums of the recent ones.

If a trial pause makes the programs a fifth faster, and they take over half of the backup's rate,
the pause doubles until it is four times as long as the turn, or 2 minutes. With half that gain, the
pause shrinks to the length of a turn. With less, the backup soon stops pausing, and tries again
after 4 to 64 turns.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import NamedTuple

import trio

from dfs.client.scheduler.lane import Lane
from dfs.cluster.map import ClusterMap
from dfs.env import Buffer
from dfs.errors import DfsError
from dfs.rpc import calls
from dfs.wire.methods import node_rpc

TURN_BYTES = 4 << 20  # A turn has at least so many bytes, and so many seconds.
TURN_TIME = 1.0
MAX_PAUSES = 8  # after one turn, each half as long as the turn
UNCLEAR_PAUSES = 2  # if the first is unclear; the counters err only at the two ends of a trial
MAX_PAUSE = 15.0  # seconds; a process that was suspended must not yield for as long
BUSY_SHARE = 0.05  # of the backup's rate; programs that move less get no trial
# A pause helps if programs gain these shares of their own rate and of the backup's rate.
CLEAR_GAIN, TAKEN_OVER = 0.2, 0.5
FADING = 0.8  # the share of its weight that a measurement keeps with each turn
MIN_SPACING, MAX_SPACING = 4, 64  # turns without a trial, after one that has not helped
REPLY_WAIT = 2.0  # seconds for which the backup waits for the counters
TIMEOUT = 20.0  # seconds; longer, so that a congested link opens no circuit breaker


class _CounterReading(NamedTuple):
    time: float
    counters: dict[str, int]  # by address; late replies are added

    def bytes_since(self, earlier: _CounterReading) -> int:
        """The bytes of programs. A restart resets a server's counter."""
        known = self.counters.keys() & earlier.counters.keys()
        return sum(max(0, self.counters[address] - earlier.counters[address]) for address in known)


@dataclass(slots=True)
class _RecentTraffic:
    """What programs, or the backup, have moved in several periods."""

    size: float = 0.0
    seconds: float = 0.0

    @property
    def rate(self) -> float:
        return self.size / self.seconds

    @property
    def highest_rate(self) -> float:
        """The rate if the counters have just missed a chunk, which can be as large as a turn."""
        return (self.size + TURN_BYTES) / self.seconds

    @property
    def lowest_rate(self) -> float:
        """The rate if the counters include a chunk that had only just been asked for."""
        return max(0.0, self.size - TURN_BYTES) / self.seconds

    def add(self, start: _CounterReading, end: _CounterReading) -> None:
        self.size += end.bytes_since(start)
        self.seconds += end.time - start.time

    def fade(self) -> None:
        self.size *= FADING
        self.seconds *= FADING


def _clearly_faster(hindered: float, own_rate: float) -> float:
    """The rate that programs must reach in a pause, if they reach `hindered` beside the backup."""
    return hindered + max(CLEAR_GAIN * hindered, TAKEN_OVER * own_rate)


class BackupPacer:
    """Pauses the task that writes a stream, together with the background reads of its `lane`."""

    def __init__(self, lane: Lane, get_map: Callable[[], ClusterMap]) -> None:
        self._lane = lane
        self._get_map = get_map
        self._start = _CounterReading(trio.current_time(), {})  # of this turn
        self._bytes = 0  # of this turn
        self._free_turns = 0  # until the next trial
        self._spacing = MIN_SPACING
        self._pauses = 1  # planned for the next trial
        self._in_turns = _RecentTraffic()  # only those before a pause, so that both are as recent
        self._in_pauses = _RecentTraffic()
        self._own = _RecentTraffic()  # of the backup, in its turns
        self._latest: dict[str, int] = {}  # the counters of the latest reading

    async def pace(self, size: int) -> None:
        """Count the bytes of a chunk, and yield if they end a turn."""
        self._bytes += size
        seconds = trio.current_time() - self._start.time
        if self._bytes < TURN_BYTES or seconds < TURN_TIME:
            return
        self._own.fade()
        self._own.size += self._bytes
        self._own.seconds += seconds
        own_rate = min(self._own.rate, self._lane.rate or inf)  # Some bytes were prefetched.
        end = await self._read_counters()
        self._in_turns.fade()
        self._in_pauses.fade()
        if self._free_turns:
            self._free_turns -= 1
        elif end.bytes_since(self._start) / seconds > BUSY_SHARE * own_rate:
            async with self._lane.pausing_background():
                end = await self._pause(own_rate)
        self._start = end
        self._bytes = 0

    async def _pause(self, own_rate: float) -> _CounterReading:
        """Wait while that helps the programs, and return the last reading."""
        before = await self._read_counters()
        turn = before.time - self._start.time
        self._in_turns.add(self._start, before)
        hindered = self._in_turns.rate
        faster = _clearly_faster(hindered, own_rate)
        for count in range(1, max(self._pauses, UNCLEAR_PAUSES) + 1):
            await trio.sleep(min(turn / 2, MAX_PAUSE))
            after = await self._read_counters()
            self._in_pauses.add(before, after)
            is_reliable = count > 1 or self._rules_out_a_gain(own_rate)
            if is_reliable and self._in_pauses.rate < (hindered + faster) / 2:
                self._note_no_gain()
                return after
            if count >= self._pauses and self._in_pauses.rate >= faster:
                self._note_gain(count)
                return after
            before = after
        self._pauses = max(1, self._pauses // 2)  # An unclear result needs another trial.
        return after

    def _rules_out_a_gain(self, own_rate: float) -> bool:
        """Whether a single pause is enough to show that pauses do not help.

        It is not if one more chunk would show a gain. A pause cannot make the programs slower. If
        it seems to, a server has counted that chunk in the turn, when it was asked for, so the
        turn's rate is too high as well. If they were slower even with it, they have stalled.
        """
        turns = self._in_turns
        pauses = self._in_pauses
        hindered = turns.lowest_rate if pauses.rate < turns.rate else turns.rate
        return turns.rate <= pauses.highest_rate < _clearly_faster(hindered, own_rate)

    def _note_gain(self, pauses: int) -> None:
        """Plan a longer trial, after one in which so many pauses have helped."""
        self._pauses = min(2 * pauses, MAX_PAUSES)
        if pauses > 1:
            self._spacing = MIN_SPACING
        else:
            # One pause may have met a burst of the programs, which must not confirm itself.
            self._in_turns = _RecentTraffic()
            self._in_pauses = _RecentTraffic()

    def _note_no_gain(self) -> None:
        """Make trials rare, unless several pauses have helped: the programs may have stalled."""
        if self._pauses > UNCLEAR_PAUSES:
            self._pauses //= 2
            return
        self._pauses = 1
        self._free_turns = self._spacing
        self._spacing = min(4 * self._spacing, MAX_SPACING)

    async def _read_counters(self) -> _CounterReading:
        """Ask all chunkservers, but wait only for those that had a counter the last time."""
        reading = _CounterReading(trio.current_time(), {})
        addresses = [node.chunk_addr for node in self._get_map().nodes if node.chunk_addr]
        awaited = self._latest.keys() & addresses
        self._latest = reading.counters
        complete = trio.Event()

        def answered(
            address: str, answer: tuple[node_rpc.NodeSpaceReply, Buffer] | DfsError
        ) -> None:
            if not isinstance(answer, DfsError):
                reply, _ = answer
                if "program_bytes" in reply.space:  # COMPAT(0.5): older servers lack it.
                    reading.counters[address] = reply.space["program_bytes"]
            awaited.discard(address)
            if not awaited:
                complete.set()

        for address in addresses:
            on_reply = partial(answered, address)
            calls.call_with_callback(
                self._lane.rpc, address, node_rpc.SPACE, (), timeout=TIMEOUT, on_reply=on_reply
            )
        if awaited:
            with trio.move_on_after(REPLY_WAIT):
                await complete.wait()
        return reading
