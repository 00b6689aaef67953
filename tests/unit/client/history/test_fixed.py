"""A session on a restore point is read-only and never contacts the leader."""

import errno

import pytest

from dfs.client.data.quotas.quota import read_usage
from dfs.client.history.restore_points import reference
from dfs.errors import FsError, NotFound
from tests.unit.client.history.support import past

BIG = bytes(range(256)) * 1000  # is in a chunk


async def fill(volume):
    await volume.mkdir("a/b", parents=True)
    await volume.write_bytes("a/small", b"one")
    await volume.write_bytes("a/b/big", BIG)
    await volume.symlink("link", "a/small")


async def test_a_past_state_stays_as_it_was():
    async with past() as p:
        async with p.open() as volume:
            await fill(volume)
            before = [(path, attr.ino, attr.mtime) async for path, attr in volume.walk()]
        state = await p.keep()
        async with p.open() as volume:
            await volume.write_bytes("a/small", b"two")
            await volume.remove("a/b", recursive=True)
        async with p.open(at=reference(state)) as volume:
            assert [(path, attr.ino, attr.mtime) async for path, attr in volume.walk()] == before
            assert await volume.read_bytes("link") == b"one"
            assert await volume.read_bytes("a/b/big") == BIG
            assert await volume.readlink("link") == "a/small"
            assert not await volume.exists("a/none")
            assert (await volume.fs.statfs()).used == len(BIG) + 3


@pytest.mark.full
async def test_writes_are_refused():
    async with past() as p:
        async with p.open() as volume:
            await fill(volume)
        state = await p.keep()
        async with p.open(at=reference(state)) as volume:
            small = await volume.stat("a/small")
            for change in (
                volume.write_bytes("a/small", b"two"),
                volume.mkdir("c"),
                volume.remove("link"),
                volume.rename("link", "other"),
                volume.fs.setattr(small.ino, mode=0o600),
                volume.fs.setxattr(small.ino, b"user.a", b"b"),
                volume.fs.session.transact(lambda _: None),
            ):
                with pytest.raises(FsError) as refused:
                    await change
                assert refused.value.errno == errno.EROFS


async def test_the_leader_is_contacted_only_to_report_the_reader():
    async with past() as p:
        async with p.open() as volume:
            await fill(volume)
        state = await p.keep()
        async with p.open(at=reference(state)) as volume:
            asked = []
            call, request = p.cluster.rpc.call, p.cluster.rpc.request

            def noted(fn):
                def ask(address, method, *args, **options):
                    asked.append(method)
                    return fn(address, method, *args, **options)

                return ask

            p.cluster.rpc.call, p.cluster.rpc.request = noted(call), noted(request)
            assert await volume.read_bytes("a/b/big") == BIG
            assert await volume.list("a") == ["b", "small"]
        assert "chunk.get" in asked
        assert {method.partition(".")[0] for method in {*asked} - {"vol.reader"}} <= {
            "blob",
            "chunk",
        }


@pytest.mark.full
async def test_a_restore_point_that_expired_meanwhile_is_stale(monkeypatch):
    async with past() as p:
        async with p.open() as volume:
            await fill(volume)
        state = await p.keep()
        async with p.open(at=reference(state)) as volume:
            big = await volume.stat("a/b/big")
            handle = await volume.fs.open(big.ino)

            async def gone(*_, **__):
                raise NotFound("on none of their replicas")

            monkeypatch.setattr(volume.chunks, "read", gone)
            monkeypatch.setattr(p.cluster.blobs, "get_many", gone)
            with pytest.raises(FsError, match="has expired") as read:
                await volume.fs.read(handle, 0, 10)
            volume.fs.session.nodes.clear()
            with pytest.raises(FsError, match="has expired") as looked:
                await volume.stat("a")
            assert read.value.errno == looked.value.errno == errno.ESTALE


async def test_an_empty_volume_has_history_too():
    async with past() as p:
        state = await p.keep("empty")
        async with p.open(at="empty") as volume:
            assert await volume.list() == []
            assert await read_usage(volume.fs.session) == (0, 1)
        assert state.name == "empty"
