"""Restoring files and trees."""

import errno

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.quotas.quota import set_limits
from dfs.client.history import restore as module
from dfs.client.history.restore import Restore, RestoreProgress
from dfs.client.history.restore_points import reference
from dfs.client.posix import acl
from dfs.client.volumes.quota_settings import set_quota
from dfs.errors import AlreadyExists, FsError, InvalidArgument, NoQuorum
from dfs.volume import commitsize, items
from dfs.volume.items import DIR
from tests.property.access_model import NO_ID
from tests.unit.client.history.sample_tree import BIG, described, fill, sound
from tests.unit.client.history.support import past
from tests.unit.client.tiny_pages import use_tiny_pages


@pytest.fixture(autouse=True)
def tiny_pages(monkeypatch):
    use_tiny_pages(monkeypatch)


def refuse(path, error):
    """Nothing is unreadable."""
    raise AssertionError(path) from error


async def restore(p, v, state, source, target=None, *, force=False, unreadable=refuse):
    """As the command does."""
    async with p.open(at=reference(state)) as then:
        done = RestoreProgress()
        job = Restore(then.fs, v.fs, v.chunks, done, unreadable=unreadable)
        await job.run(await then.stat(source), (target or source).encode(), force=force)
        return done


@pytest.mark.parametrize(
    ("source", "target", "expected"),
    [
        ("home/f", "home/f", 0o600),
        ("home/f", "home/copy", 0o600),
        ("home/sub", "home/sub", 0o700),
        ("home/f", "home/closed/f", 0o644),  # Today's directory keeps the same users out.
        ("home/f", "outside", 0o644),  # as with cp(1)
        ("public", "home/public", 0o644),
    ],
)
async def test_entry_gets_no_readers_that_its_old_directory_kept_out(source, target, expected):
    async with past() as p, p.open() as v:
        await v.mkdir("home/sub", parents=True)
        await v.write_bytes("home/f", b"secret")
        await v.write_bytes("public", b"known")
        for path, mode in (
            ("home", 0o700),
            ("home/sub", 0o755),
            ("home/f", 0o644),
            ("public", 0o644),
        ):
            await v.chmod(path, mode)
        state = await p.keep()
        await v.remove("home", recursive=True)
        await v.mkdir("home/closed", parents=True)
        await v.chmod("home", 0o755)
        await v.chmod("home/closed", 0o700)
        await restore(p, v, state, source, target)
        assert (await v.stat(target)).mode == expected


@pytest.mark.parametrize("has_successor", [False, True])
async def test_entries_that_were_moved_into_a_private_directory_stay_private(has_successor):
    async with past() as p, p.open() as v:
        await v.mkdir("top/data", parents=True)
        for path in "top/data/f", "top/g", "top/untouched":
            await v.write_bytes(path, b"secret")
            await v.chmod(path, 0o644)
        state = await p.keep()
        await v.rename("top/data", "top/closed")
        await v.rename("top/g", "top/closed/g")
        await v.chmod("top/closed", 0o700)
        if has_successor:
            await v.mkdir("top/data")
            await v.write_bytes("top/g", b"new")
        await restore(p, v, state, "top", force=True)
        modes = [(await v.stat(f"top/{name}")).mode for name in ("data", "g", "untouched")]
        assert modes == [0o700, 0o600, 0o644]


@pytest.mark.parametrize("restored", ["team", "team/deleted"])
async def test_member_who_was_removed_from_the_acls_stays_out(restored):
    def listed(others):
        named = [(acl.USER_OBJ, 7, NO_ID), (acl.USER, 7, 13), (acl.GROUP_OBJ, 7, NO_ID)]
        return acl.encode([*named, (acl.MASK, 7, NO_ID), (acl.OTHER, others, NO_ID)])

    async with past() as p, p.open() as v:
        await v.mkdir("team")
        await v.setxattr("team", acl.ACCESS, listed(5))
        await v.setxattr("team", acl.DEFAULT, listed(0))
        await v.write_bytes("team/deleted", b"secret")
        state = await p.keep()
        await v.remove("team/deleted")
        await v.removexattr("team", acl.ACCESS)
        await v.removexattr("team", acl.DEFAULT)
        await restore(p, v, state, restored, force=True)
        assert await v.listxattr("team") == []
        assert (acl.USER, 0, 13) in acl.decode(await v.getxattr("team/deleted", acl.ACCESS))


@pytest.mark.full
async def test_a_tree_is_restored_with_all_data_and_attributes():
    async with past() as p, p.open() as v:
        await fill(v)
        before = await described(v, "a")
        state = await p.keep()
        await v.remove("a", recursive=True)
        puts = v.chunks.statistics()["puts"]
        done = await restore(p, v, state, "a")
        assert (done.files, done.directories) == (5, 3)
        assert await described(v, "a") == before
        assert v.chunks.statistics()["puts"] == puts  # no data was copied
        big = await v.stat("a/b/big")
        assert big.ino == (await v.stat("a/second name")).ino
        assert big.ctime > state.time
        await v.write_bytes("a/small", b"lives on")
        assert await sound(p, v) == []


@pytest.mark.full
async def test_every_step_leaves_a_sound_volume(monkeypatch):
    monkeypatch.setattr(module, "PAGE", 3)
    monkeypatch.setattr(module, "BATCH", 2)
    monkeypatch.setattr(module, "BATCH_BYTES", 300)
    async with past() as p, p.open() as v:
        await fill(v)
        async with v.open("a/pieces", "wb") as file:
            for i in range(20):
                await file.seek(i * 5000)
                await file.write(b"x" * 100)
                await file.flush()
        before = await described(v, "a")
        state = await p.keep()
        transact, steps = v.fs.session.transact, []

        async def checked(*args, **options):
            result = await transact(*args, **options)
            steps.append(await sound(p, v))
            return result

        monkeypatch.setattr(v.fs.session, "transact", checked)
        await restore(p, v, state, "a", "copy")
        assert len(steps) > 10
        assert not any(steps)
        assert await described(v, "copy") == before


@pytest.mark.full
async def test_an_existing_target_is_replaced_only_by_force():
    async with past() as p, p.open() as v:
        await fill(v)
        state = await p.keep()
        before = await described(v, "a")
        await v.write_bytes("a/small", b"two")
        for source in ("a", "a/small"):
            with pytest.raises(AlreadyExists, match="exists already"):
                await restore(p, v, state, source)
        await restore(p, v, state, "a/small", force=True)
        assert await v.read_bytes("a/small") == b"one"
        await v.write_bytes("a/later", b"goes")
        await restore(p, v, state, "a", force=True)
        assert await described(v, "a") == before
        await restore(p, v, state, "a/small", "a/b", force=True)  # a file for a directory
        assert await v.read_bytes("a/b") == b"one"
        assert sorted(await v.list()) == ["a"]
        assert await sound(p, v) == []


async def test_missing_parents_are_restored_as_they_were():
    async with past() as p, p.open() as v:
        await fill(v)
        then = await v.stat("a/b")
        state = await p.keep()
        await v.remove("a", recursive=True)
        async with p.open(at=reference(state)) as old:
            job = Restore(old.fs, v.fs, v.chunks, RestoreProgress(), unreadable=refuse)
            await job.restore_parents(b"a/b/big")
            await job.run(await old.stat("a/b/big"), b"a/b/big")
        now = await v.stat("a/b")
        assert (now.mode, now.btime) == (then.mode, then.btime)
        assert await v.read_bytes("a/b/big") == BIG
        assert await v.list("a") == ["b"]
        assert await sound(p, v) == []


@pytest.mark.full
async def test_chunks_are_renewed_or_put_again_before_they_are_named(monkeypatch):
    async with past() as p, p.open() as v:
        await fill(v)
        state = await p.keep()
        await v.remove("a", recursive=True)
        steps = []
        renew, put, transact = v.chunks.renew, v.chunks.put_prepared, v.fs.session.transact

        async def renewed(ids, **options):
            steps.append("renew")
            return [-1 for _ in await renew(ids, **options)]

        async def again(prepared, **options):
            steps.append("put")
            return await put(prepared, **options)

        async def commit(op, *, oldest=0, **options):
            steps.append(f"commit {'of chunks' if oldest else ''}")
            return await transact(op, oldest=oldest, **options)

        monkeypatch.setattr(v.chunks, "renew", renewed)
        monkeypatch.setattr(v.chunks, "put_prepared", again)
        monkeypatch.setattr(v.fs.session, "transact", commit)
        await restore(p, v, state, "a/b/big", "big")
        assert steps[:3] == ["renew", "put", "commit of chunks"]


async def test_a_failed_restore_leaves_nothing_behind(monkeypatch):
    monkeypatch.setattr(module, "BATCH", 2)
    async with past() as p, p.open() as v:
        await fill(v)
        state = await p.keep()

        async def fail(*_, **__):
            raise NoQuorum("nobody answers")

        async def hang(*_, **__):
            await trio.sleep_forever()

        monkeypatch.setattr(module, "renew_chunks", fail)
        with pytest.raises(FsError, match="a part of the data: nobody answers"):
            await restore(p, v, state, "a", "copy")
        with trio.move_on_after(0.5) as limit:
            monkeypatch.setattr(module, "renew_chunks", hang)
            await restore(p, v, state, "a", "copy")
        assert limit.cancelled_caught
        assert await v.list() == ["a"]
        assert await sound(p, v) == []


async def lose(p, v, path, which=0):
    """Have no server hold one of the chunks of a file."""
    ino = (await v.stat(path)).ino
    found = await v.fs.session.read(lambda txn: txn.scan(items.group(ino, items.EXTENT)))
    chunk_id = [items.decode_extent(value)[2] for _, value in found][which]
    for node in p.cluster.get_map().nodes:
        await p.cluster.rpc.call(node.chunk_addr, "chunk.delete", ((chunk_id,), 0), timeout=10)


@pytest.mark.full
async def test_a_file_whose_data_is_lost_is_reported_and_the_rest_restored():
    async with past() as p, p.open() as v:
        await fill(v)
        for i in range(3):
            await v.write_bytes(f"a/b/other{i}", BIG[i + 1 :])
        before = await described(v, "a")
        state = await p.keep()
        await lose(p, v, "a/b/big")
        reported = {}
        done = await restore(p, v, state, "a", "copy", unreadable=reported.__setitem__)
        assert sorted(reported) == [b"/b/big", b"/second name"]
        assert all("its data cannot be read" in str(e) for e in reported.values())
        for path in ("/b/big", "/second name"):
            del before[path]
        after = await described(v, "copy")
        assert after.keys() == before.keys()
        assert after["/b/other2"] == before["/b/other2"]
        assert done.files == sum(not path or x[0] != DIR for path, x in before.items()) - 1
        assert await v.read_bytes("copy/b/other1") == BIG[2:]
        assert [name for name in await v.list() if name.startswith(".")] == []
        # An incomplete tree does not replace an existing one, and a single lost file fails.
        with pytest.raises(FsError, match="unchanged, because 1 file cannot be restored"):
            await restore(p, v, state, "a", force=True, unreadable=reported.__setitem__)
        with pytest.raises(FsError, match="its data cannot be read"):
            await restore(p, v, state, "a/b/big", "alone")
        assert sorted(await v.list()) == ["a", "copy"]
        await v.remove("a", recursive=True)
        assert await sound(p, v) == []


@pytest.mark.full
async def test_a_partly_restored_file_is_removed_if_its_other_data_is_lost(monkeypatch):
    monkeypatch.setattr(module, "PAGE", 3)
    monkeypatch.setattr(module, "BATCH_BYTES", 300)
    async with past() as p, p.open() as v:
        await v.mkdir("a")
        async with v.open("a/pieces", "wb") as file:
            for i in range(12):
                await file.seek(i * len(BIG))
                await file.write(BIG[i + 1 :])
                await file.flush()
        await v.write_bytes("a/whole", BIG)
        state = await p.keep()
        await lose(p, v, "a/pieces", -1)
        reported = {}
        done = await restore(p, v, state, "a", "copy", unreadable=reported.__setitem__)
        assert list(reported) == [b"/pieces"]
        assert (done.files, done.directories, done.bytes) == (1, 1, len(BIG))
        assert await v.list("copy") == ["whole"]
        await v.remove("a", recursive=True)
        assert await sound(p, v) == []


async def test_a_restore_obeys_the_quota():
    async with past() as p, p.open() as v:
        await v.write_bytes("f", BIG)
        state = await p.keep()
        async with p.open() as other:
            await set_limits(other.fs.session, len(BIG) + 10)
        with pytest.raises(FsError) as refused:
            await restore(p, v, state, "f", "g")
        assert refused.value.errno == errno.EDQUOT
        assert await v.list() == ["f"]


@pytest.mark.full
async def test_replaced_files_do_not_count_against_the_quota():
    async def limit(size, inodes):
        async with p.open() as other:
            await set_limits(other.fs.session, size, inodes)
        await v.fs.session.refresh()

    async with past() as p, p.open() as v:
        await v.mkdir("d")
        await v.write_bytes("d/f", BIG)
        state = await p.keep()
        await v.write_bytes("d/f", BIG[::-1])
        await limit(len(BIG) - 1, 3)  # it is over its quota already
        for path in ("d", "d/f"):
            await restore(p, v, state, path, force=True)
            assert await v.read_bytes("d/f") == BIG
        await limit(len(BIG) + 10, 0)
        await v.fs.link((await v.stat("d/f")).ino, ROOT_INO, b"stays")  # so nothing is freed
        with pytest.raises(FsError) as refused:
            await restore(p, v, state, "d", force=True)
        assert refused.value.errno == errno.EDQUOT
        assert await sound(p, v) == []


@pytest.mark.full
async def test_a_restore_obeys_directory_quotas_and_replaces_no_directory_that_has_one():
    async with past() as p, p.open() as v:
        await v.mkdir("a/d", parents=True)
        await v.write_bytes("a/d/f", bytes(100))
        state = await p.keep()
        async with p.open() as other:
            await set_quota(other.fs.session, (await other.stat("a/d")).ino, 150)
        await v.fs.session.refresh()
        with pytest.raises(FsError, match="quota of a directory"):
            await restore(p, v, state, "a/d/f", "a/d/g")
        await restore(p, v, state, "a/d/f", force=True)
        for path in ("a", "a/d"):
            with pytest.raises(FsError, match="contains a directory with a quota"):
                await restore(p, v, state, path, force=True)


async def test_volumes_that_share_no_data_are_refused():
    async with past() as p:
        state = await p.keep()
        await p.world.create_volume("w")
        async with p.open(at=reference(state)) as then, p.open(volume="w") as v:
            with pytest.raises(InvalidArgument, match="share no data"):
                Restore(then.fs, v.fs, v.chunks, RestoreProgress(), unreadable=refuse)
            assert (await v.fs.getattr(ROOT_INO)).size == 0


async def test_a_file_with_more_items_than_a_commit_holds_is_restored(monkeypatch):
    monkeypatch.setattr(module, "BATCH_BYTES", 16 << 10)
    async with past() as p, p.open() as v:
        await v.mkdir("a")
        async with v.open("a/pieces", "wb") as file:
            for i in range(40):
                await file.seek(i * 5000)
                await file.write(BIG[i : i + 4000])
                await file.flush()
        ino = (await v.stat("a/pieces")).ino
        for i in range(40):
            await v.fs.setxattr(ino, b"user.%d" % i, BIG[i : i + 4000])
        state = await p.keep()
        monkeypatch.setattr(commitsize, "MAX_REQUEST", 100_000)
        await restore(p, v, state, "a", "copy")
        assert await described(v, "copy") == await described(v, "a")
