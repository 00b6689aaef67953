"""The scrubber's schedule and pace, on a store of 16 TiB that takes no time to make."""

import random
from types import SimpleNamespace

import pytest
import trio

from dfs.base.codec import pack
from dfs.chunkserver.replication.scrub import FILE, Scrub
from dfs.env import Env
from dfs.testing.simulator.disk import SimDisk

HOUR = 3600
IDS = [bytes([i]) * 32 for i in range(0, 256, 4)]


class Server:
    """The store, its index and the clock."""

    stored_bytes = 16 << 40

    def __init__(self):
        self.index, self.checked, self.period, self.skew = self, [], 4 * HOUR, 1e9
        self.env = Env(self, SimDisk(random.Random(1)), None, None, random.Random(1))

    def monotonic(self):
        return trio.current_time()

    def time_ns(self):
        return int((trio.current_time() + self.skew) * 1e9)

    def after(self, cursor, limit):
        entry = SimpleNamespace(stored=self.stored_bytes // len(IDS))
        return [(i, entry) for i in IDS if i > cursor][:limit]

    async def check(self, chunk_id):
        await trio.sleep(0.5)
        self.checked.append(chunk_id)
        return 1

    def start(self):
        return Scrub(self.env, self, None, interval=lambda: self.period)

    async def run(self, hours, scrub=None):
        scrub = scrub or self.start()
        with trio.move_on_after(hours * HOUR):
            await scrub.run()
        return scrub.fields()


async def test_restarts_neither_repeat_nor_postpone_a_pass():
    server = Server()
    assert (await server.run(1.5))["fraction"] == pytest.approx(0.5, abs=0.03)
    assert server.start().share_done() == pytest.approx(0.5, abs=0.05)
    assert (await server.run(2))["passes"] == 1
    assert set(server.checked) == set(IDS)
    assert len(server.checked) <= len(IDS) + 1
    assert server.start().age() == pytest.approx(0.45 * HOUR, abs=300)
    server.checked.clear()
    await server.run(0.4)
    assert not server.checked
    await server.run(0.2)
    assert server.checked


async def test_a_new_period_and_a_pause_take_effect_during_a_pass():
    server = Server()
    scrub = server.start()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.run, 2.4, scrub)
        await trio.sleep(1.5 * HOUR)
        scrub.pause()
        await trio.sleep(0.4 * HOUR)
        assert scrub.share_done() < 0.51
        server.period = HOUR
        scrub.resume()
    assert scrub.fields()["passes"] == 1


async def test_without_a_period_a_pass_runs_only_on_request():
    server = Server()
    server.period, server.stored_bytes = 0, 1 << 20
    scrub = server.start()
    assert (await server.run(5, scrub))["passes"] == 0
    assert scrub.status()["next_in"] is None
    scrub.wake()
    assert (await server.run(1, scrub))["passes"] == 1


async def test_a_clock_that_was_years_ahead_does_not_stop_scrubbing():
    server = Server()
    await server.run(3.5)
    server.skew -= 1e8
    assert (await server.run(3.5))["passes"] == 2


@pytest.mark.parametrize(
    ("saved", "left"),
    [(pack((1, IDS[60])), 3), (pack((2, IDS[59], 5, 4, 1)), 4), (b"\xc1", 64), (pack((2, 7)), 64)],
)
async def test_saved_positions(saved, left):
    server = Server()
    server.env.disk.write_atomic(FILE, saved)
    scrub = server.start()
    assert await scrub.run_once() == left
    assert ("unreadable" in scrub.last_error) == (left == len(IDS))


@pytest.mark.parametrize(
    ("contended", "period", "seconds"), [(False, HOUR, 32), (True, HOUR, 320), (True, 200, 150)]
)
async def test_a_pass_yields_to_programs_as_far_as_its_period_allows(contended, period, seconds):
    server = Server()
    server.stored_bytes = 1 << 20
    scrub = Scrub(server.env, server, None, interval=period, contended=lambda: contended)
    began = trio.current_time()
    assert await scrub.run_once() == len(IDS)
    assert trio.current_time() - began == pytest.approx(seconds, abs=2)


@pytest.mark.parametrize(
    ("reads", "seconds"), [([3] * 64, 10 + 63 * 30), ([100] + [0.5] * 63, 109 + 63 * 5)]
)
async def test_a_pass_yields_on_a_slow_disk_but_not_for_a_single_hang(reads, seconds):
    server = Server()
    server.stored_bytes = 1 << 20
    durations = iter(reads)

    async def check(_chunk_id):
        await trio.sleep(next(durations))
        return 1

    server.check = check
    scrub = Scrub(server.env, server, None, contended=lambda: True)
    began = trio.current_time()
    await scrub.run_once()
    assert trio.current_time() - began == pytest.approx(seconds, rel=0.1)
