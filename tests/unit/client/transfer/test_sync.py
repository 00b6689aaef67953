"""`TreeSync` between local directories and a volume in memory."""

import contextlib
import errno
import os
import shutil
import stat
import tempfile
from pathlib import Path
from random import Random
from unittest import mock

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.base.ids import ROOT_INO
from dfs.cli.runner import run
from dfs.client.paths import make_directories, read_path, resolve, write_path
from dfs.client.posix import acl
from dfs.client.transfer.exclusions import ExcludePatterns
from dfs.client.transfer.files import FileSync
from dfs.client.transfer.job import SyncJob, SyncOptions
from dfs.client.transfer.local import LocalTree
from dfs.client.transfer.remote import VolumeTree
from dfs.client.transfer.sync import TreeSync
from dfs.errors import FsError, InvalidArgument
from tests.support.plugins.needs import require
from tests.support.workloads.randomtrees import differences, mutate, paths
from tests.unit.client.session.lease_holders import delegating, holder
from tests.unit.client.support import filesystem, names, new_leader
from tests.unit.client.tiny_pages import use_tiny_pages

SEEDS = [1, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(2, 6))]


@pytest.fixture(autouse=True)
def tiny_pages(monkeypatch):
    use_tiny_pages(monkeypatch)


class Recorder:
    def __init__(self, on_change):
        self.changes, self.errors, self.notices = [], [], []
        self.outstanding = 0
        self.on_change = on_change

    def changed(self, action, path):
        self.changes.append((action, path))
        self.on_change()

    def failed(self, path, error):
        self.errors.append((path, error.errno))

    def notice(self, text):
        self.notices.append(text)

    def progress(self, expected, done):
        self.outstanding += expected - done


async def sync(fs, source, target, *, exclude=(), errors=(), on_change=lambda: None, **options):
    """A `Path` is local, and bytes are a path in the volume."""
    volume = fs and VolumeTree("v", fs, fs._chunks)
    trees = [volume if isinstance(p, bytes) else LocalTree(bytes(p)) for p in (source, target)]
    seen = Recorder(on_change)
    job = SyncJob(*trees, SyncOptions(exclude=ExcludePatterns(exclude), **options), seen)
    await TreeSync(job, SystemClock()).run([bytes(source)], bytes(target))
    assert seen.errors == [(str(path), code) for path, code in errors]
    return seen


def make(root, *files):
    for name in files:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(name)
    return root


def files_in(root):
    return sorted(str(p.relative_to(root)) for p in root.rglob("*") if p.is_file())


@contextlib.contextmanager
def as_nobody():
    """Yield a directory in which permission bits apply."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        os.chown(directory, 65534, 0)
        os.seteuid(65534)
        try:
            yield Path(directory)
        finally:
            os.seteuid(0)


@pytest.mark.needs("root")
@pytest.mark.realtime  # a virtual clock would race through the timers while threads wait for the disk
@pytest.mark.sweep(SEEDS)
async def test_random_trees_in_every_direction(tmp_path, seed):
    random = Random(seed)
    source, fetched, last = tmp_path / "source", tmp_path / "fetched", tmp_path / "last"
    hops = [(source, b"/one"), (b"/one", b"/two"), (b"/two", fetched), (fetched, last)]
    async with holder(delegating()) if seed % 2 else filesystem(new_leader()) as fs:

        async def state():
            await fs.session.sync()
            return fs.session.view.seq, [(p, os.lstat(p).st_ctime_ns) for p in paths(tmp_path)]

        for steps in (40, 15, 15):
            mutate(source, random, steps)
            mutate(fetched, random, 8)
            for hop in hops:
                options = {"delete": True, "checksum": random.random() < 0.3}
                before = await state()
                planned = await sync(fs, *hop, dry_run=True, **options)
                assert await state() == before
                done = await sync(fs, *hop, **options)
                assert {path for _, path in planned.changes} == {path for _, path in done.changes}
                assert done.outstanding == 0
                after = await state()
                assert after != before
                assert (await sync(fs, *hop, **options)).changes == []
                assert await state() == after
            assert differences(source, last) == []


@pytest.mark.realtime
@pytest.mark.parametrize("action", ["link", "copy"])
async def test_the_first_name_of_an_inode_keeps_its_copy_even_if_its_worker_is_late(
    tmp_path, monkeypatch, action
):
    source = make(tmp_path / "source", "a")
    target = tmp_path / "target"
    await sync(None, source, target)
    if action == "link":
        os.link(source / "a", source / "b")
    else:
        shutil.copy2(source / "a", source / "b")
        os.link(target / "a", target / "b")
    shutil.copystat(source, target)
    sync_file = FileSync.sync

    async def late(self, original, slot, *rest):
        if slot.name == b"a":
            await trio.sleep(0.05)
        await sync_file(self, original, slot, *rest)

    monkeypatch.setattr(FileSync, "sync", late)
    for dry_run in (True, False):
        seen = await sync(None, source, target, dry_run=dry_run)
        assert seen.changes == [(action, str(target / "b"))]


@pytest.mark.realtime
@pytest.mark.parametrize("delete_before", [False, True])
@pytest.mark.parametrize("is_narrowed", [False, True])
async def test_a_dry_run_lists_the_copies_that_are_narrowed_until_the_deletion(
    tmp_path, delete_before, is_narrowed
):
    source = make(tmp_path / "source", "a", "d/f", "d/extra", "single")
    target = tmp_path / "target"
    os.link(source / "a", source / "b")
    source.chmod(0o775)
    await sync(None, source, target)
    source.chmod(0o700)
    (source / "d/extra").unlink()
    if is_narrowed:
        await sync(None, source, target)
    options = {"delete": True, "delete_before": delete_before}
    planned = await sync(None, source, target, dry_run=True, **options)
    done = await sync(None, source, target, **options)
    assert {path for _, path in planned.changes} == {path for _, path in done.changes}
    assert differences(source, target) == []


@pytest.mark.needs("root")
async def test_an_unreadable_source_deletes_nothing():
    async with filesystem(new_leader()) as fs:
        with as_nobody() as leader:
            source = make(leader / "source", "d/f", "old", "turns/f")
            await sync(fs, source, b"/")
            (source / "old").rename(source / "new")
            shutil.rmtree(source / "turns")
            make(source, "turns")
            for name, mode in ("new", 0), ("d", 0), ("d", 0o400), (".", 0):
                (source / name).chmod(mode)
                await sync(fs, source, b"/", delete=True, errors=[(source / name, errno.EACCES)])
                (source / name).chmod(0o700)
            await sync(fs, leader / "no", b"/", delete=True, errors=[(leader / "no", errno.ENOENT)])
            for name in b"d/f", b"old", b"turns/f":
                assert await read_path(fs, name) == name
            await sync(fs, source, b"/", delete=True)
            assert await names(fs, ROOT_INO) == [b"d", b"new", b"turns"]


async def test_a_read_error_in_a_volume_keeps_the_old_copy(tmp_path, monkeypatch):
    async def read(*_):
        raise FsError("the chunk is lost", errno.EIO)

    async with filesystem(new_leader()) as fs:
        await write_path(fs, b"/f", b"newer")
        monkeypatch.setattr(fs, "read", read)
        make(tmp_path, "extra", "f")
        seen = await sync(fs, b"/", tmp_path, delete=True, errors=[("v:/f", errno.EIO)])
    assert seen.notices[0] == "deletion was skipped because of 1 error"
    assert files_in(tmp_path) == ["extra", "f"]
    assert (tmp_path / "f").read_text() == "f"


@pytest.mark.needs("root")
async def test_a_user_updates_read_only_directories_of_another_owner():
    async with filesystem(new_leader()) as fs:
        d = await make_directories(fs, b"/d", 0o555)
        await write_path(fs, b"/d/old", b"x", 0o4444)
        with as_nobody() as leader:
            await sync(fs, b"/", leader)
            await fs.rename(d.ino, b"old", d.ino, b"new")
            await sync(fs, b"/", leader, delete=True)
            await fs.setxattr((await resolve(fs, b"/d/new")).ino, b"user.a", b"1")
            assert (await sync(fs, b"/", leader)).changes == [("update", f"{leader}/d/new")]
            assert (await sync(fs, b"/", leader)).changes == []
            assert files_in(leader) == ["d/new"]
            assert [os.stat(p).st_mode & 0o7777 for p in paths(leader)] == [0o555, 0o444]


async def test_links_in_the_target_are_replaced_and_never_followed(tmp_path):
    source, top = make(tmp_path / "source", "d/new", "f"), make(tmp_path / "top", "outside/mine")
    (top / "target").mkdir()
    for name, to in ("d", "../outside"), ("f", "../outside/mine"), ("extra", "../outside"):
        (top / "target" / name).symlink_to(to)
    async with filesystem(new_leader()) as fs:
        await sync(fs, top, b"/")
        await sync(fs, source, b"/target", delete=True)
        await sync(fs, source, top / "target", delete=True)
        assert (await sync(fs, top, b"/", delete=True)).changes == []
    assert files_in(top) == ["outside/mine", "target/d/new", "target/f"]
    assert (top / "outside/mine").read_text() == "outside/mine"


async def test_a_link_that_appears_during_the_run_is_not_followed(tmp_path):
    source, target = make(tmp_path / "source", "d/e/new"), make(tmp_path / "target", "d/e/old")
    outside = make(tmp_path / "outside", "e/old")
    os.utime(source / "d/e", ns=(0, 0))

    def swap():
        if (target / "d/e/new").exists():
            (target / "d").rename(tmp_path / "moved")
            (target / "d").symlink_to(outside)

    with pytest.raises(AssertionError, match=f"d/e/old', {errno.ESTALE}"):
        await sync(None, source, target, delete=True, on_change=swap)
    assert files_in(outside) == ["e/old"]
    assert (outside / "e").stat().st_mtime_ns != 0


async def test_excluded_files_survive_deletion_and_type_changes(tmp_path):
    source = make(tmp_path / "source", "a.o", "cache", "turns")
    kept = ["b.o", "cache/x", "gone/deep/c.o", "turns/d.o"]
    target = make(tmp_path / "target", *kept, "gone/x", "gone/other/x")
    await sync(
        None, source, target, exclude=["*.o", "cache/"], errors=[(target / "turns", errno.EISDIR)]
    )
    errors = [(target / "turns", errno.ENOTEMPTY)]
    await sync(None, source, target, delete=True, exclude=["*.o", "cache/"], errors=errors)
    assert files_in(target) == kept
    assert not (target / "gone/other").exists()


@pytest.mark.parametrize(
    ("patterns", "copied"),
    [
        (["*.o"], ["a.c", "d/a.c"]),
        (["/a.*", "# a comment", ""], ["d/a.c", "d/a.o", "l\nf/a.o"]),
        (["*", "!*/", "!*.c"], ["a.c", "d/a.c"]),
        (["d/*", "!d/a.c"], ["a.c", "d/a.c", "l\nf/a.o"]),
        (["d/**", "!d/a.c"], ["a.c", "d/a.c", "l\nf/a.o"]),
        (["*.o", "!d"], ["a.c", "d/a.c"]),
        (["d/", "a.c/"], ["a.c", "l\nf/a.o"]),
    ],
)
async def test_patterns(tmp_path, patterns, copied):
    source = make(tmp_path / "source", "a.c", "d/a.c", "d/a.o", "l\nf/a.o")
    await sync(None, source, tmp_path / "target", exclude=patterns)
    assert files_in(tmp_path / "target") == copied


@pytest.mark.parametrize("pattern", ["a\\", "[z-a]", "!", "./build", "- *.o", "+ a"])
def test_a_pattern_that_cannot_match_is_refused(pattern):
    with pytest.raises(InvalidArgument, match="pattern"):
        ExcludePatterns([pattern])


async def test_overlapping_operands_are_refused(tmp_path):
    make(tmp_path, "a/b/f", "a/g")
    (tmp_path / "link").symlink_to("a/b")
    async with filesystem(new_leader()) as fs:
        await sync(fs, tmp_path, b"/")
        for one, other in ("a", "a"), ("a", "link/new"), ("link", "a"), ("a/g", "a"), ("a", ""):
            errors = [(f"v:/{other}", errno.EINVAL)]
            await sync(fs, f"/{one}".encode(), f"/{other}".encode(), delete=True, errors=errors)
            errors = [(tmp_path / other, errno.EINVAL)]
            await sync(fs, tmp_path / one, tmp_path / other, delete=True, errors=errors)


async def test_reserved_and_temporary_names(tmp_path):
    source = make(tmp_path / "source", ".snapshots/1", "d/.snapshots", "d/.dfs-s3")
    temporary = b".dfs-sync-0123456789abcdef"
    async with filesystem(new_leader()) as fs:
        await make_directories(fs, b"/.dfs-s3")
        await write_path(fs, b"/.dfs-s3/part", b"")
        await write_path(fs, temporary, b"")
        await fs.setattr((await resolve(fs, temporary)).ino, ctime=SystemClock().time_ns())
        assert "reserved" in (await sync(fs, source, b"/")).notices[0]
        assert temporary in await names(fs, ROOT_INO)  # another copy may be writing it
        await sync(fs, b"/", tmp_path / "back")
        await sync(fs, source, b"/.snapshots", errors=[("v:/.snapshots", errno.EINVAL)])
        await sync(fs, source, b"/", delete=True)
        assert await names(fs, ROOT_INO) == [b".dfs-s3", b"d"]
    assert files_in(tmp_path / "back") == ["d/.dfs-s3", "d/.snapshots"]


async def test_holes_are_kept_and_checksum_looks_into_them(tmp_path):
    source, back = tmp_path / "source", tmp_path / "back"
    with source.open("wb") as file:
        os.pwrite(file.fileno(), b"data", 1 << 27)
        file.truncate(1 << 28)
    async with filesystem(new_leader()) as fs:
        for hop in (source, b"/a"), (b"/a", b"/b"), (b"/b", back):
            await sync(fs, *hop)
        assert back.stat().st_size == 1 << 28
        assert 0 < back.stat().st_blocks < 10_000
        with back.open("r+b") as file:
            os.pwrite(file.fileno(), b"rot", 1 << 26)
        shutil.copystat(source, back)
        assert (await sync(fs, b"/b", back)).changes == []
        assert (await sync(fs, b"/b", back, checksum=True)).changes == [("copy", str(back))]


async def test_the_bandwidth_limit_is_shared_and_cancelling_leaves_nothing(tmp_path):
    for name in "abcd":
        (tmp_path / name).write_bytes(b"x" * 100_000)
    async with filesystem(new_leader()) as fs:
        with trio.move_on_after(5):
            await sync(fs, tmp_path / "a", b"/", bandwidth=10_000)
        assert await names(fs, ROOT_INO) == []
        began = trio.current_time()
        await sync(fs, tmp_path, b"/", bandwidth=10_000)
        assert trio.current_time() - began >= 38


@pytest.mark.parametrize("stall", ["before", "after"])
async def test_a_slow_creation_is_waited_for(tmp_path, monkeypatch, stall):
    async with filesystem(new_leader()) as fs:
        transact = fs.session.transact

        async def slow(op, **options):
            await trio.sleep(15 * (stall == "before"))
            result = await transact(op, **options)
            await trio.sleep(15 * (stall == "after"))
            return result

        monkeypatch.setattr(fs.session, "transact", slow)
        await sync(fs, make(tmp_path, "f"), b"/")
        assert await names(fs, ROOT_INO) == [b"f"]
        assert await read_path(fs, b"f") == b"f"


@pytest.mark.parametrize("size", [10, 100_000, 200_000])
async def test_a_local_file_that_changes_is_not_copied(tmp_path, size):
    source, target = make(tmp_path, "old") / "new", tmp_path / "old"
    source.write_bytes(b"a" * 100_000)
    os.utime(source, (0, 0))

    async def rewrite():
        await trio.sleep(5)
        source.write_bytes(b"b" * size)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(rewrite)
        await sync(None, source, target, bandwidth=10_000, errors=[(source, errno.EBUSY)])
    assert (files_in(tmp_path), target.read_text()) == (["new", "old"], "old")


@pytest.mark.parametrize("method", ["read", "copy"])
async def test_a_file_that_changes_in_a_volume_is_not_copied(tmp_path, monkeypatch, method):
    async with filesystem(new_leader()) as fs:
        await write_path(fs, b"/f", b"aa")
        real = getattr(fs, method)

        async def one_byte_and_a_write(*args):
            monkeypatch.setattr(fs, method, real)
            result = await real(*args[:-1], 1)
            await write_path(fs, b"/f", b"bb")
            return result

        monkeypatch.setattr(fs, method, one_byte_and_a_write)
        target = tmp_path if method == "read" else b"/g"
        await sync(fs, b"/f", target, errors=[("v:/f", errno.EBUSY)])
        assert (files_in(tmp_path), await names(fs, ROOT_INO)) == ([], [b"f"])


@pytest.mark.parametrize("kind", [stat.S_IFCHR, stat.S_IFBLK, stat.S_IFSOCK, stat.S_IFIFO])
async def test_special_files_are_copied_but_are_no_target(tmp_path, kind):
    source, back = make(tmp_path / "source", "f"), tmp_path / "back"
    if kind in (stat.S_IFCHR, stat.S_IFBLK):
        require("CAP_MKNOD")
    os.mknod(source / "node", kind | 0o640, os.makedev(240, 300))
    async with filesystem(new_leader()) as fs:
        for hop in (source, b"/a"), (b"/a", b"/b"), (b"/b", back):
            await sync(fs, *hop)
            assert (await sync(fs, *hop, checksum=True)).changes == []
        await sync(fs, b"/a/f", back / "node", errors=[(back / "node", errno.EEXIST)])
    original, copy = (source / "node").stat(), (back / "node").stat()
    assert (copy.st_mode, copy.st_rdev) == (original.st_mode, original.st_rdev)


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
def test_pattern_file_in_any_unicode_encoding_protects_files(tmp_path, encoding, newline):
    source, target = make(tmp_path / "source", "new"), make(tmp_path / "target", "a", "old", "é")
    (tmp_path / "list").write_text("a\n\n# old\né\n", encoding, newline=newline)
    status = run(["sync", "--delete", f"--exclude-from={tmp_path}/list", str(source), str(target)])
    assert (status, files_in(target)) == (0, ["a", "new", "é"])


def test_no_xattrs_neither_copies_nor_removes_attributes(tmp_path):
    source, target = make(tmp_path / "source", "f"), make(tmp_path / "target", "old")
    for path in source / "f", target:
        os.setxattr(path, "user.a", b"1")
    for flags, marked in (["--no-xattrs"], target), ([], target / "f"):
        assert run(["sync", *flags, str(source), str(target)]) == 0
        assert [p for p in (target, target / "f") if "user.a" in os.listxattr(p)] == [marked]


def test_an_error_names_a_target_that_is_a_prefix_of_the_source(tmp_path, capsys):
    assert run(["sync", str(make(tmp_path / "d", "f")), str(tmp_path)]) == 1
    assert f"{tmp_path}: it overlaps" in capsys.readouterr().err


async def test_an_extra_directory_that_is_moved_away_during_the_copy_keeps_its_files(monkeypatch):
    delete_extras = TreeSync._delete_extras

    async def move_and_delete(self, extras):
        await fs.rename((await resolve(fs, b"/target")).ino, b"old", ROOT_INO, b"saved")
        return await delete_extras(self, extras)

    monkeypatch.setattr(TreeSync, "_delete_extras", move_and_delete)
    async with filesystem(new_leader()) as fs:
        await make_directories(fs, b"/source")
        await make_directories(fs, b"/target/old")
        await write_path(fs, b"/target/old/file", b"kept")
        await sync(
            fs, b"/source", b"/target", delete=True, errors=[("v:/target/old", errno.ENOENT)]
        )
        assert await read_path(fs, b"/saved/file") == b"kept"


@pytest.mark.realtime
async def test_a_mask_does_not_outlive_an_acl_that_is_removed_during_the_copy(tmp_path):
    source = make(tmp_path / "source", "a/file", "b/file")
    entries = [*acl.from_mode(0o700), (acl.USER, 7, 1000), (acl.MASK, 7, 0)]
    for name in "ab":
        os.setxattr(source / name, acl.ACCESS, acl.encode(sorted(entries)))
    target, modes = tmp_path / "target", set()

    def remove_acls():
        copies = list(target.iterdir())
        modes.update(stat.S_IMODE(p.stat().st_mode) for p in copies if not os.listxattr(p))
        for name in "ab" if copies else "":
            os.setxattr(source / name, acl.ACCESS, acl.encode(acl.from_mode(0o700)))

    await sync(None, source, target, on_change=remove_acls)
    remove_acls()
    assert (modes, [os.listxattr(path) for path in target.iterdir()]) == ({0o700}, [[], []])


async def test_a_growing_file_leaves_no_hidden_copy(tmp_path, monkeypatch):
    async with filesystem(new_leader()) as fs:
        await write_path(fs, b"/log", b"line\n" * 40_000)
        real = fs.read

        async def read_and_grow(*args):
            monkeypatch.setattr(fs, "read", real)
            await write_path(fs, b"/log", b"line\n" * 40_001)
            return await real(*args)

        monkeypatch.setattr(fs, "read", read_and_grow)
        await sync(fs, b"/log", tmp_path, errors=[("v:/log", errno.EBUSY)])
        assert files_in(tmp_path) == []


@pytest.mark.mount
@pytest.mark.realtime
@pytest.mark.needs("root")
async def test_a_forced_download_overwrites_a_mounted_file_and_keeps_it_private(tmp_path):
    make(tmp_path, "the longer old content", "f")
    behind, target = tmp_path / "the longer old content", tmp_path / "f"
    await trio.run_process(["mount", "--bind", behind, target])
    try:
        async with filesystem(new_leader()) as fs:
            await write_path(fs, b"/f", b"new")
            await fs.setattr((await resolve(fs, b"/f")).ino, mode=0o600)
            before = behind.read_bytes(), behind.stat().st_mode, behind.stat().st_mtime_ns
            options = {"existing": "replace", "preserve": False, "lenient": True}
            with mock.patch.object(fs, "read", side_effect=FsError("no quorum", errno.EIO)):
                await sync(fs, b"/f", target, errors=[("v:/f", errno.EIO)], **options)
            assert (behind.read_bytes(), behind.stat().st_mode, behind.stat().st_mtime_ns) == before
            await sync(fs, b"/f", target, **options)
        assert (behind.read_bytes(), stat.S_IMODE(behind.stat().st_mode)) == (b"new", 0o600)
    finally:
        await trio.run_process(["umount", target])
    assert files_in(tmp_path) == ["f", behind.name]


@pytest.mark.needs("root")
@pytest.mark.parametrize(("mode", "content"), [(0o644, b"new"), (0o600, b"f")])
async def test_a_forced_download_overwrites_a_file_in_a_foreign_directory(mode, content):
    """Unless the file's readers, which the user cannot change, would see a private original."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        target = make(Path(name), "f") / "f"
        target.parent.chmod(0o755)
        target.chmod(0o666)
        async with filesystem(new_leader()) as fs:
            await write_path(fs, b"/f", b"new")
            await fs.setattr((await resolve(fs, b"/f")).ino, mode=mode)
            errors = [] if content == b"new" else [(target, errno.EPERM)]
            with as_nobody():
                options = {"existing": "replace", "preserve": False, "lenient": True}
                await sync(fs, b"/f", target, errors=errors, **options)
        assert (target.read_bytes(), files_in(target.parent)) == (content, ["f"])
