"""Only a count decides whether a volume is near its quota, because its sizes include holes."""

import pytest
import trio

from dfs.client.volumes.directory_sums import DirectoryTotals, SumsAnswer, SumsReader
from dfs.errors import NoQuorum, UnknownMethod, VolumeDeleted
from dfs.monitor.held_bytes import PARALLEL, HeldBytesWatch
from dfs.monitor.report import VolumeSummary
from dfs.volume.held import WHOLE_VOLUME

HUGE = 1 << 40


def summary(sizes, number=0):
    return VolumeSummary("v", f"{number:02x}", bytes=sizes, quota_bytes=1000, seq=9)


def counted(held, sizes, **fields):
    sums = {WHOLE_VOLUME: DirectoryTotals(sizes)}
    return SumsAnswer(False, 1, 0, "", sums, {WHOLE_VOLUME: held})._replace(**fields)


def answer_with(monkeypatch, existing, recount):
    async def read(_self, _inos, *, max_age, wait):
        answer = existing if max_age else recount
        if answer is None:
            await trio.sleep_forever()
        if isinstance(answer, Exception):
            raise answer
        return answer

    monkeypatch.setattr(SumsReader, "read", read)


LOW = counted(100, 100)
FULL = counted(1000, HUGE)
FIRST = SumsAnswer(False, 0, 1, "", None)
CASES = {
    "small growth": (300, LOW, None, 300, False),
    "holes, slow recount": (HUGE, LOW, LOW, 100, False),
    "holes, hung recount": (HUGE, LOW, None, 100, False),
    "holes, failed recount": (HUGE, LOW, LOW._replace(problem="why"), 100, True),
    "holes, overdue recount": (HUGE, LOW, LOW._replace(age=3600), 100, True),
    "data": (1000, LOW, counted(1000, 1000, is_current=True), 1000, False),
    "deleted holes": (1000, FULL, FULL, 1000, False),
    "deleted data": (5, FULL, counted(5, 5, is_current=True), 5, False),
    "first count": (HUGE, FIRST, FIRST, None, False),
    "hung node": (HUGE, None, None, None, True),
    "no node": (HUGE, NoQuorum("down"), None, None, True),
    "no node, small volume": (5, NoQuorum("down"), None, None, False),
    "deleted volume": (HUGE, VolumeDeleted("gone"), None, None, False),
    "release without holes": (1000, LOW._replace(held=None), None, 1000, False),
    "release without sums": (1000, UnknownMethod("old"), UnknownMethod("old"), 1000, False),
}


@pytest.mark.parametrize("case", CASES)
async def test_near_the_quota_the_held_bytes_are_a_count(monkeypatch, case):
    sizes, existing, recount, held, is_incomplete = CASES[case]
    answer_with(monkeypatch, existing, recount)
    watch, volume = HeldBytesWatch(None), summary(sizes)
    errors = await watch.update([volume])
    watch.fill_in([volume])
    assert (volume.held_bytes, bool(errors)) == (held, is_incomplete)


async def test_counts_outlast_slow_recounts_and_an_outage(monkeypatch):
    watch = HeldBytesWatch(None)
    for existing in (LOW, NoQuorum("down")):
        answer_with(monkeypatch, existing, None)
        volumes = [summary(HUGE, number) for number in range(2 * PARALLEL)]
        await watch.update(volumes)
        watch.fill_in(volumes)
        assert {volume.held_bytes for volume in volumes} == {100}
