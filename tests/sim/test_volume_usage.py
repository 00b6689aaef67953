"""Usage comes from the leaders without sessions, and opens that are given up leave none behind."""

from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.quotas.quota import set_limits
from dfs.client.session.session import open_session
from dfs.client.volumes.usage import VolumeUsage, survey
from dfs.errors import Fenced, NoQuorum
from dfs.metadata.leader.routing import VolumeDispatcher
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume import entries
from tests.sim.volume_setup import leader, make_volume
from tests.unit.client.support import write_file

pytestmark = pytest.mark.full


@pytest.fixture(params=["current", "older"])
def daemons(request, monkeypatch):
    """Older daemons lack the requests for usage and for withdrawing an open."""
    if request.param == "older":
        handlers, new = VolumeDispatcher.handlers, {"vol.usage", "vol.usages", "vol.withdraw"}
        monkeypatch.setattr(
            VolumeDispatcher,
            "handlers",
            lambda self: {k: v for k, v in handlers(self).items() if k not in new},
        )
    return request.param


async def test_usage_includes_the_tree_the_journal_and_synced_intents(daemons):
    async with make_whole_cluster(Random(1)) as world:
        used, empty = await make_volume(world, "used"), await make_volume(world, "empty")
        operator, chosen = world.connect("operator"), leader(world, empty).journal.chosen
        async with world.filesystem(world.connect("writer"), "used") as fs:
            for n in range(5):
                await write_file(fs, ROOT_INO, b"%d" % n, bytes(100))
            await fs.session.commit_pending()
            await fs.session._state.router.ask("vol.mark", (used, entries.SAME), timeout=3)
            assert leader(world, used).term.core.covered > 1
            await set_limits(fs.session, 1 << 20, 50)
            for size in (600, 700):
                await write_file(fs, ROOT_INO, b"%d" % size, bytes(100))
                await fs.session.sync()
                found = await survey(operator, [used, empty])
                assert found[used] == VolumeUsage(size, size // 100 + 1, 1 << 20, 50)
                assert found[empty] == VolumeUsage(0, 1, 0, 0)
                assert fs.session.rights().writable or daemons == "older"
        assert not leader(world, used).term.core.sessions
        assert leader(world, empty).journal.chosen == chosen or daemons == "older"


async def test_usage_survives_a_silent_node_and_names_the_cause_without_a_majority():
    async with make_whole_cluster(Random(2)) as world:
        volumes = [await make_volume(world, f"v{n}") for n in range(4)]
        operator = world.connect("operator")
        before = await survey(operator, volumes)
        world.network.isolate(f"m{leader(world, volumes[0]).number}")
        assert await survey(operator, volumes) == before == dict.fromkeys(volumes, (0, 1, 0, 0, 0))
        world.network.heal()
        for machine in world.machines[:2]:
            machine.crash()
        assert {type(e) for e in (await survey(operator, volumes)).values()} == {NoQuorum}


async def test_an_open_that_is_cancelled_at_any_moment_leaves_no_session(daemons):
    async with make_whole_cluster(Random(3)) as world:
        volume, client = await make_volume(world, "v"), world.connect("client")
        async with open_session(client, volume):
            pass
        world.network.delay = (0.05, 0.05)
        for step in range(1, 8):
            with trio.move_on_after(0.035 * step):
                async with open_session(client, volume, mode="ro"):
                    await trio.sleep_forever()
            await trio.sleep(1)
            assert not leader(world, volume).term.core.sessions, step


async def test_a_copy_of_an_open_that_comes_after_the_close_makes_no_session():
    async with make_whole_cluster(Random(4)) as world:
        volume, client = await make_volume(world, "v"), world.connect("client")
        async with open_session(client, volume) as session:
            state = session._state
        with pytest.raises(Fenced):
            await state.router.ask("vol.open", (volume, "rw", state.nonce, ""), timeout=3)
        assert not leader(world, volume).term.core.sessions
