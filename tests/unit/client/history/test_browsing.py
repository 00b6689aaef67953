"""`.snapshots`: past states as directories of the root, which a listing does not show."""

import contextlib
import errno
import inspect
import stat

import pytest
import trio

from dfs.base.ids import HISTORY_INO, ROOT_INO
from dfs.client.data.filelocks import LockSpec
from dfs.client.filesystem import FileSystem
from dfs.client.history import inode_numbers as numbers_module
from dfs.client.history import pool
from dfs.client.history.browsing import TOP, BrowsingFileSystem, UnreachableHistoryFileSystem
from dfs.client.history.inode_numbers import HistoryInode, HistoryInodeNumbers
from dfs.client.history.timespec import parse, utc_name
from dfs.client.registry import open_registry, open_volume_by_name
from dfs.client.snapshots import list_snapshots
from dfs.client.states import State, put_history
from dfs.errors import FsError
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from tests.unit.client.history.support import keep, past

pytestmark = pytest.mark.full

BIG = bytes(range(256)) * 1000


async def test_states_are_found_by_name_and_by_time():
    async with past() as p, p.open(make=BrowsingFileSystem) as v:
        await v.mkdir("a")
        await v.write_bytes("a/big", BIG)
        await v.symlink("link", "a/big")
        first = await p.keep()
        await v.write_bytes("a/big", b"small now")
        await p.keep("release")
        await v.remove("a", recursive=True)
        time = utc_name(first.time)
        assert parse(time, first.time) // 10**9 == first.time // 10**9
        assert await v.list() == ["link"]  # as before
        assert await v.list(".snapshots") == sorted([time, "release"])
        assert await v.read_bytes(f".snapshots/{time}/a/big") == BIG
        assert await v.read_bytes(".snapshots/release/a/big") == b"small now"
        assert await v.readlink(".snapshots/release/link") == "a/big"
        assert not await v.exists(".snapshots/none")
        assert not await v.exists(".snapshots/release/none")
        numbers = [(await v.stat(f".snapshots/{s}/a/big")).ino for s in (time, "release", time)]
        assert numbers[0] == numbers[2] != numbers[1]
        assert min(numbers) > HISTORY_INO
        found = [path async for path, attr in v.walk(".snapshots/release")]
        assert found == [f".snapshots/release{path}" for path in ("", "/a", "/a/big", "/link")]
        names = await v.fs.readdir_names(
            await v.fs.opendir((await v.stat(".snapshots/release")).ino)
        )
        assert all(ino > HISTORY_INO for _, _, ino, _ in names)
        fs = v.fs
        for path, above in (
            (".snapshots/release/a", ".snapshots/release"),
            (".snapshots/release", ".snapshots"),
        ):
            ino = (await v.stat(path)).ino
            assert (await fs.lookup(ino, b"..")).ino == (await v.stat(above)).ino
        assert (await fs.lookup(TOP, b"..")).ino == ROOT_INO


async def test_a_subdirectory_mount_shows_the_past_of_its_own_directory():
    async with past() as p, p.open(make=BrowsingFileSystem) as v:
        await v.mkdir("team")  # another directory with the same path
        await v.write_bytes("team/secret", b"1")
        for n in range(3):
            await p.keep(f"before{n}")
        await v.rename("team", "other")
        await v.mkdir("draft")
        await v.write_bytes("draft/f", b"old")
        await p.keep("s")
        await v.rename("draft", "team")
        await v.remove("team/f")
        fs = v.fs
        fs.mount_root = (await v.stat("team")).ino
        assert [name for name, *_ in await fs.list(TOP, limit=1)] == [b"s"]
        assert await v.list("team/.snapshots") == ["s"]
        assert not await v.exists("team/.snapshots/before0")
        assert await v.list("team/.snapshots/s") == ["f"]
        assert await v.read_bytes("team/.snapshots/s/f") == b"old"
        assert (await fs.lookup((await v.stat("team/.snapshots/s")).ino, b"..")).ino == TOP
        assert (await fs.lookup(TOP, b"..")).ino == fs.mount_root


async def test_the_snapshots_directory_is_read_only():
    async with past() as p, p.open(make=BrowsingFileSystem) as v:
        await v.write_bytes("f", b"1")
        await v.mkdir("d")
        await p.keep("s")
        ino, above = (await v.stat(".snapshots/s/f")).ino, (await v.stat(".snapshots/s")).ino
        for change in (
            v.write_bytes(".snapshots/s/f", b"2"),
            v.write_bytes(".snapshots/s/new", b"2"),
            v.mkdir(".snapshots/new"),
            v.rename("f", ".snapshots/s/g"),
            v.rename(".snapshots/s/f", "g"),
            v.remove(".snapshots/s/f"),
            v.fs.rmdir(TOP, b"s"),
            v.fs.rmdir(ROOT_INO, b".snapshots"),
            v.rename("d", ".snapshots"),
            v.rename(".snapshots", "d"),
            v.fs.link(ino, ROOT_INO, b"g"),
            v.fs.symlink(above, b"g", b"f"),
            v.fs.mknod(above, b"g", stat.S_IFIFO),
            v.fs.setattr(ino, mode=0),
            v.fs.setxattr(ino, b"user.a", b"1"),
            v.fs.removexattr(ino, b"user.a"),
        ):
            with pytest.raises(FsError) as refused:
                await change
            assert refused.value.errno == errno.EROFS
        assert await v.list() == ["d", "f"]


async def test_a_real_entry_takes_precedence_over_the_snapshots_directory():
    async with past() as p:
        async with p.open() as v:
            await v.write_bytes(".snapshots", b"mine")
        async with p.open(make=BrowsingFileSystem) as v:
            assert await v.read_bytes(".snapshots") == b"mine"
            await v.rename(".snapshots", "mine")
            assert ".snapshots" not in await v.list()


async def test_an_upgraded_mount_loses_the_directory_but_not_the_files_that_are_open_in_it():
    async with past() as p:
        async with p.open(make=BrowsingFileSystem) as v:
            await v.write_bytes("f", b"old")
            await p.keep("s")
            place = v.fs.numbers.resolve((await v.stat(".snapshots/s/f")).ino)
        async with p.open(make=UnreachableHistoryFileSystem) as v:
            await v.fs.resume(TOP | 99, place, directory=False)
            assert bytes(await v.fs.read(TOP | 99, 0, 9)) == b"old"
            assert not await v.exists(".snapshots")
            await v.rename("f", ".snapshots")


async def test_file_systems_that_are_not_used_are_closed(monkeypatch):
    monkeypatch.setattr(pool, "MAX_IDLE", 2)
    async with past() as p, p.open(make=BrowsingFileSystem) as v:
        for i in range(5):
            await v.write_bytes("f", BIG + b"%d" % i)
            await p.keep(f"s{i}")
        handle = await v.fs.open((await v.stat(".snapshots/s0/f")).ino)
        for i in range(5):
            assert (await v.read_bytes(f".snapshots/s{i}/f"))[-1:] == b"%d" % i
        opened = v.fs.restore_points._opened
        assert [state.name for state in opened] == ["s0", "s3", "s4"]
        assert bytes(await v.fs.read(handle, len(BIG), 9)) == b"0"
        await v.fs.release(handle)
        assert len(opened) == 2
        with pytest.raises(FsError) as closed:
            await v.fs.read(handle, 0, 1)
        assert closed.value.errno == errno.EBADF


async def test_a_restore_point_is_kept_while_it_is_browsed():
    async with past() as p, p.open(make=BrowsingFileSystem) as v:
        await v.write_bytes("f", BIG)
        state = await p.keep()
        await v.remove("f")
        place = f".snapshots/{utc_name(state.time)}/f"
        ino = (await v.stat(place)).ino
        info = await open_volume_by_name(p.cluster, "v")
        # as when the previous restore point expires
        async with open_registry(p.cluster) as volumes:
            successor = state._replace(made_by=("client",))
            await volumes.session.transact(lambda txn: put_history(txn, info.volume_id, successor))
        await trio.sleep(pool.LIST_TTL + 1)
        assert (await v.stat(place)).ino == ino
        counts = RefCounts(":memory:")
        for _ in range(6):  # the policy asks for no history at all
            await trio.sleep(11)
            await GcCycle(p.cluster, counts, urgent=True).run()
        assert await v.read_bytes(place) == BIG
        await trio.sleep(2 * pool.IDLE_TIMEOUT)
        async with open_registry(p.cluster) as volumes:
            assert await list_snapshots(volumes, "v") == []


async def listed(fs):
    """Names, as the kernel asks for them; and how long that took."""
    began = trio.current_time()
    handle = await fs.opendir(TOP)
    names = {name.decode() for name, *_ in await fs.readdir(handle)}
    await fs.releasedir(handle)
    return names, trio.current_time() - began


async def test_without_a_quorum_the_last_known_listing_is_used():
    async with past() as p, p.open(make=BrowsingFileSystem) as v:
        await p.keep("one")
        assert (await listed(v.fs))[0] == {"one"}
        await trio.sleep(pool.LIST_TTL + 1)
        for machine in p.world.machines:
            machine.crash()
        names, took = await listed(v.fs)
        assert names == {"one"}
        assert took == pytest.approx(pool.LIST_TIMEOUT, abs=0.1)
        assert (await listed(v.fs))[1] < 0.1  # the request is still pending
        assert (await v.fs.lookup(TOP, b"one")).is_dir
        began = trio.current_time()
        with pytest.raises(FsError) as unknown:  # it may have been made meanwhile
            await v.fs.lookup(TOP, b"two")
        assert unknown.value.errno == errno.EIO
        assert trio.current_time() - began > 10
        for machine in p.world.machines:
            await machine.start()
        await p.keep("two")
        await trio.sleep(pool.LIST_TTL + 30)
        assert (await listed(v.fs))[0] == {"one", "two"}


async def test_a_lookup_of_an_unknown_name_waits_for_a_slow_reply(monkeypatch):
    real = pool.open_session

    @contextlib.asynccontextmanager
    async def slow(*args, **options):
        await trio.sleep(3 * pool.LIST_TIMEOUT)
        async with real(*args, **options) as session:
            yield session

    async with past() as p, p.open(make=BrowsingFileSystem) as v:
        monkeypatch.setattr(pool, "open_session", slow)
        await p.keep("one")
        assert (await listed(v.fs))[0] == {"one"}  # nothing was known
        await trio.sleep(pool.LIST_TTL + 1)
        await p.keep("two")
        assert (await listed(v.fs))[0] == {"one"}
        assert (await v.fs.lookup(TOP, b"two")).is_dir
        assert (await listed(v.fs))[0] == {"one", "two"}


async def test_a_cached_list_hides_no_new_snapshot():
    async with past() as p, p.open(make=BrowsingFileSystem) as v:
        assert await v.fs.find(TOP, b"one") is None
        await keep(p.cluster, "v", "one")
        assert await v.fs.find(TOP, b"one") is not None
        await keep(p.cluster, "v", "two")
        assert (await listed(v.fs))[0] == {"one", "two"}


async def test_an_earlier_request_for_the_list_hides_no_new_snapshot(monkeypatch):
    real = pool.RestorePointPool._read_list

    async def slow_reply(self):
        found = await real(self)
        await trio.sleep(1)
        return found

    async with past() as p, p.open(make=BrowsingFileSystem) as v, trio.open_nursery() as nursery:
        monkeypatch.setattr(pool.RestorePointPool, "_read_list", slow_reply)
        nursery.start_soon(v.fs.find, TOP, b"other")
        await trio.sleep(0.5)
        await keep(p.cluster, "v", "one")
        assert await v.fs.find(TOP, b"one") is not None


def test_numbers_are_remembered_as_long_as_the_kernel_holds_them(monkeypatch):
    monkeypatch.setattr(numbers_module, "PRUNE_THRESHOLD", 10)
    monkeypatch.setattr(numbers_module, "hash64", lambda _, data: data[-1] // 50)  # they collide
    numbers = HistoryInodeNumbers(b"salt", errno.ESTALE)
    numbers._look_at = 10
    places = [HistoryInode(b"s", State(1, 1, b"r"), ino) for ino in range(200)]
    given = [numbers.of(place) for place in places]
    assert len({*given}) == 200
    assert min(given) > HISTORY_INO
    assert [numbers.resolve(number) for number in given] == places
    numbers.held = {*given[::2]}.__contains__
    numbers.prune()
    assert len(numbers) == 100
    assert [numbers.resolve(number) for number in given[::2]] == places[::2]
    with pytest.raises(FsError):
        numbers.resolve(given[1])


def test_every_handle_operation_supports_snapshot_files():
    """A new fast path that is not overridden would answer EBADF in `.snapshots`."""
    on_handles = {
        name
        for name, method in inspect.getmembers(FileSystem, inspect.isfunction)
        if not name.startswith("_") and "handle" in inspect.signature(method).parameters
    }
    # For these, EBADF is right.
    writing = {"write", "write_nowait", "append", "allocate", "clear", "require_room"}
    aliases = {"fsync_soon", "unlock_here", "whole_nowait"}  # these call the overridden methods
    assert on_handles - vars(BrowsingFileSystem).keys() == writing | aliases


async def test_a_snapshot_file_can_be_locked_and_unlocked():
    async with past() as p, p.open(make=BrowsingFileSystem) as v:
        await v.write_bytes("file", b"x")
        await p.keep("then")
        fs, root = v.fs, (await v.stat(".snapshots/then")).ino
        ((name, _, attr),) = await fs.list(root)
        assert (name, attr.ino) == (b"file", (await v.stat(".snapshots/then/file")).ino)
        first, second = await fs.open(attr.ino), await fs.open(attr.ino)
        await fs.lock(first, LockSpec(1, flock=True))
        assert await fs.find_lock(second, LockSpec(2, flock=True)) is not None
        assert fs.unlock_here(first, LockSpec(1, flock=True))
        await fs.lock(second, LockSpec(2, flock=True), wait=False)
