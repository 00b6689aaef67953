"""Purging the restore points that contain a given file."""

import pytest

from dfs.client.history.purge import purge
from dfs.client.history.restore_points import current_state, read_restore_points
from dfs.client.registry import open_registry, open_volume_by_name
from dfs.errors import InUse, NotFound
from dfs.metadata.gc.history import history_transaction
from tests.unit.client.history.support import past


async def purged(p, path):
    info = await open_volume_by_name(p.cluster, "v")
    async with open_registry(p.cluster) as volumes:
        done = await purge(volumes, info, path)
        left = await volumes.read(lambda txn: read_restore_points(txn, info))
    return done, left.history


@pytest.mark.full
async def test_exactly_the_restore_points_that_have_the_file_under_any_name_are_purged():
    async with past() as p, p.open() as v:
        await v.write_bytes("other", b"o" * 9000)
        before = await p.keep()
        await v.write_bytes("draft", b"s" * 9000)
        with_draft = await p.keep()
        await v.rename("draft", "secret")
        with_secret = await p.keep()
        with pytest.raises(InUse, match="still exists as /secret:"):
            await purged(p, b"draft")
        named = await p.keep("release")
        await v.remove("secret")
        after = await p.keep()
        done, left = await purged(p, b"secret")
        assert [s.seq for s in done.given_up] == [with_draft.seq, with_secret.seq]
        assert done.snapshots == [named.name]
        assert [s.seq for s in left[:2]] == [before.seq, after.seq]


async def test_a_path_that_never_existed_is_reported():
    async with past() as p, p.open() as v:
        await v.write_bytes("a", b"a")
        await p.keep()
        with pytest.raises(NotFound, match="no restore point of the volume contains"):
            await purged(p, b"b")


async def test_an_open_file_counts_as_still_present():
    async with past() as p, p.open() as v:
        await v.write_bytes("secret", b"s" * 9000)
        with_secret = await p.keep()
        async with v.open("secret"):
            await v.remove("secret")
            with pytest.raises(InUse, match="a program still has it open"):
                await purged(p, b"secret")
        done, _ = await purged(p, b"secret")
        assert [s.seq for s in done.given_up] == [with_secret.seq]


async def test_a_gc_cycle_that_started_earlier_does_not_list_the_file_again():
    async with past() as p, p.open() as v:
        await v.write_bytes("secret", b"s" * 9000)
        info = await open_volume_by_name(p.cluster, "v")
        first = await p.keep()
        await v.write_bytes("other", b"o")
        seen = await current_state(p.cluster, info.volume_id)
        await v.remove("secret")
        await purged(p, b"secret")
        async with open_registry(p.cluster) as volumes:
            await volumes.session.transact(
                history_transaction(info.volume_id, [seen, first], [], [], lambda: True)
            )
            left = await volumes.read(lambda txn: read_restore_points(txn, info))
        for state in left.history:
            assert b"secret" not in await p.names(state.root)
