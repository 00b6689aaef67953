"""Kept states, listed in the system volume of a whole simulated cluster."""

from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO, SYSTEM_VOLUME
from dfs.client import states
from dfs.client.registry import open_volume_by_name
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.session import open_session
from dfs.client.states import State
from dfs.errors import InvalidArgument, VolumeNotFound
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume import items, validation
from dfs.volume.entries import NEXT


async def test_states_and_snapshots_are_listed_each_in_its_order():
    async with make_whole_cluster(Random(1)) as world:
        cluster = world.connect("c")
        one, other = b"1" * 16, b"2" * 16
        old = State(70, 5, b"r" * 32, made_by=("dfs put",))
        new = State(300, 6, b"", made_by=())
        named = [State(7, 5, b"s" * 32, name, ("me",)) for name in ("Ä", "z")]
        async with open_session(cluster, SYSTEM_VOLUME) as session:

            def write(txn):
                for state in (new, old):
                    states.put_history(txn, one, state)
                for state in named:
                    states.put_snapshot(txn, one, state)

            await session.transact(write)
            assert await session.read(lambda txn: states.history(txn, one)) == [old, new]
            assert await session.read(lambda txn: states.history(txn, other)) == []
            by_name = await session.read(lambda txn: states.snapshots(txn, one))
            assert by_name == sorted(named, key=lambda s: s.name.encode())
            assert await session.read(lambda txn: states.snapshot(txn, one, "z")) == named[1]
            assert await session.read(lambda txn: states.snapshot(txn, other, "z")) is None

            def drop(txn):
                states.drop_history(txn, one, old.seq)
                states.drop_snapshot(txn, one, "z")

            await session.transact(drop)
            assert await session.read(lambda txn: states.history(txn, one)) == [new]
            assert await session.read(lambda txn: states.snapshots(txn, one)) == named[:1]


async def test_a_mark_has_all_that_was_committed_and_nothing_later():
    async with make_whole_cluster(Random(2)) as world:
        await world.create_volume("v")
        cluster = world.connect("c")
        info = await open_volume_by_name(cluster, "v")
        async with world.filesystem(cluster, "v") as fs:
            await fs.mkdir(ROOT_INO, b"before", 0o755)
            await fs.session.commit_pending()
            first = await force_checkpoint(cluster, info.volume_id)
            again = await force_checkpoint(cluster, info.volume_id)
            assert (again.seq, again.root) == (first.seq, first.root)
            await fs.mkdir(ROOT_INO, b"after", 0o755)
            await fs.session.commit_pending()
            second = await force_checkpoint(cluster, info.volume_id, NEXT)
        assert first.root != second.root
        assert (first.gc_cycle, second.gc_cycle) == (0, 1)
        assert first.seq < second.seq
        assert [reports for _, reports in second.writers] == [True]


@pytest.mark.full
async def test_a_new_volume_has_no_restore_point():
    async with make_whole_cluster(Random(3)) as world:
        with trio.fail_after(1), pytest.raises(VolumeNotFound):
            await force_checkpoint(world.connect("c"), b"no journal of it", deadline=600)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (items.state_key(b"v" * 16, 1)[:-1], items.encode_state(1, b"", ())),
        (items.state_key(b"v" * 16, 1), items.encode_state(1, b"short", ())),
        (items.state_key(b"v" * 16, 1), items.encode_state(1, b"", (1,))),
        (items.snapshot_key(b"v" * 16, b""), items.encode_snapshot(1, 1, b"", "")),
        (items.snapshot_key(b"v" * 16, b"n"), items.encode_snapshot(1, 1, b"", 5)),
    ],
)
def test_malformed_states_are_refused(key, value):
    with pytest.raises(InvalidArgument):
        validation.validate(((0, key, value),), system=True)


def test_only_the_system_volume_has_states():
    effect = (0, items.state_key(b"v" * 16, 1), items.encode_state(1, b"", ()))
    validation.validate((effect,), system=True)
    with pytest.raises(InvalidArgument):
        validation.validate((effect,))
