"""The cost of the sizes in `dfs volume list` does not grow with the number of volumes."""

import trio

from dfs.cli.volumes.held_survey import MAX_RECOUNTS, survey_held_bytes
from dfs.client.volumes.directory_sums import DirectoryTotals, SumsAnswer, SumsReader
from dfs.client.volumes.usage import VolumeUsage
from dfs.errors import NoQuorum
from dfs.volume.held import WHOLE_VOLUME

CLAIMS = {b"%d" % number: VolumeUsage(500, 2, 1000, 0) for number in range(1000)}


async def test_only_the_volumes_that_have_changed_most_are_counted_again(monkeypatch):
    ages = []

    async def read(_self, _inos, *, max_age, wait):
        ages.append(max_age)
        return SumsAnswer(True, 1, 0, "", {WHOLE_VOLUME: DirectoryTotals(400)}, {WHOLE_VOLUME: 7})

    monkeypatch.setattr(SumsReader, "read", read)
    others = {b"sparse": VolumeUsage(6000, 2, 1000, 0), b"leaderless": NoQuorum("no leader")}
    held = await survey_held_bytes(None, CLAIMS | others)
    assert (len(ages), ages.count(0)) == (1001 + MAX_RECOUNTS, MAX_RECOUNTS)
    assert (held[b"sparse"], held[b"999"]) == (7, 107)


async def test_nodes_that_hang_delay_the_list_only_once(monkeypatch):
    async def hang(*_, **__):
        await trio.sleep_forever()

    monkeypatch.setattr(SumsReader, "read", hang)
    with trio.fail_after(8):
        assert await survey_held_bytes(None, CLAIMS) == {}
