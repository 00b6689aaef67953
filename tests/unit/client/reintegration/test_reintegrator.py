"""A client that loses its write lease applies every acknowledged change, or none."""

import contextlib
import errno
import itertools
import struct

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.contents import scan_extents
from dfs.client.posix import acl
from dfs.client.posix.namespace import Caller
from dfs.client.reintegration import conflict_copies, reintegrator, replay
from dfs.client.reintegration.crash import AfterConflict
from dfs.client.session.commit import write_lease
from dfs.client.session.commit.write_lease import WriteLease
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.fuse.closing.last_commit import commit_last_writes
from dfs.system.progress import ProgressDeadline
from dfs.volume import entries, extents, items
from dfs.volume.fsck.check import check
from tests.property.fileoracle import Disk
from tests.unit.client.session.lease_holders import delegating, holder
from tests.unit.client.support import (
    PARAMS,
    VOLUME,
    filesystem,
    names,
    new_leader,
    read_file,
    write_file,
)

LARGE = b"x" * 50_000  # needs a chunk


class Outage:
    """A holder that cannot reach the leader. It has committed the file /top/old."""

    def __init__(self, leader, fs, top, old):
        self.leader, self.fs, self.top, self.old = leader, fs, top, old

    @contextlib.asynccontextmanager
    async def takeover(self):
        """Revoke the lease and yield another client. The holder returns afterwards."""
        self.leader.revoke(VOLUME)
        async with filesystem(self.leader, seed=2) as other:
            yield other
            await other.session.close()
        self.fs.rpc.down = set()
        await trio.sleep(5)

    async def files(self, top=None):
        """The contents by name."""
        found = {}
        for name, _, attr in await self.fs.list(top or self.top):
            if attr.is_symlink:
                content = await self.fs.readlink(attr.ino)
            else:
                content = await (
                    self.files(attr.ino) if attr.is_dir else read_file(self.fs, attr.ino)
                )
            found[name.decode()] = content
        return found

    async def folders(self):
        """The directories in lost+found, by their owners."""
        found = await self.fs.find(ROOT_INO, b"lost+found")
        return {a.uid: a for _, _, a in await self.fs.list(found.ino)} if found else {}

    async def saved(self, uid=0):
        """The saved contents of /top."""
        folder = (await self.folders()).get(uid)
        return (await self.files(folder.ino))["top"] if folder else {}


@contextlib.asynccontextmanager
async def outage(**options):
    leader = delegating()
    async with holder(leader, flush=False, **options) as fs:
        top = (await fs.mkdir(ROOT_INO, b"top", 0o750, Caller(7, 8))).ino
        old = await write_file(fs, top, b"old", b"old")
        await disconnect(fs)
        yield Outage(leader, fs, top, old)
        disk = Disk(leader)
        disk.look()
        assert not check(sorted(disk.items.items()), PARAMS["salt"]).problems


async def disconnect(fs):
    fs.rpc.down = set()
    await fs.session.commit_pending()
    fs.rpc.down = {1, 2, 3}


async def put(fs, ino, data, at=None):
    handle = await fs.open(ino, writable=True)
    try:
        await (fs.append(handle, data) if at is None else fs.write(handle, at, data))
        await fs.flush(handle)
    finally:
        await fs.release(handle)


async def test_closed_and_open_files_survive_beside_the_files_of_another_client():
    async with outage() as o:
        await write_file(o.fs, o.top, b"new", LARGE)
        await put(o.fs, o.old, b"er")
        _, handle = await o.fs.create(o.top, b"open", 0o644)
        await trio.sleep(13)
        await o.fs.write(handle, 0, b"buffered")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(o.fs.fsync, handle)
            async with o.takeover() as other:
                await write_file(other, o.top, b"b", b"b")
        assert await o.files() == {"old": b"older", "new": LARGE, "open": b"buffered", "b": b"b"}
        await o.fs.shut_down()


async def test_one_conflict_keeps_all_changes_out_and_all_files_are_saved(caplog):
    async with outage() as o:
        await write_file(o.fs, o.top, b"before", LARGE)
        await put(o.fs, o.old, b" ours")
        _, handle = await o.fs.create(o.top, b"open", 0o644)
        await trio.sleep(13)
        await o.fs.write(handle, 0, b"buffered")
        async with o.takeover() as other:
            await put(other, o.old, b" theirs")
        assert await o.files() == {"old": b"old theirs"}
        assert await o.saved() == {"before": LARGE, "old": b"old ours", "open": b"buffered"}
        assert "lost changes to /top/old (saved as /lost+found/" in caplog.text
        assert "another client has changed /top/old" in o.fs.crashes.message
        with pytest.raises(FsError, match="open it again"):
            await o.fs.fsync(handle)
        await put(o.fs, o.old, b"!")
        with pytest.raises(FsError, match="changes were lost in /top/old"):
            await o.fs.shut_down()


async def test_a_conflict_in_a_later_transaction_keeps_the_earlier_ones_out(monkeypatch):
    monkeypatch.setattr(replay, "GROUP", 1)
    async with outage() as o:
        await write_file(o.fs, o.top, b"journal", b"hot")
        await put(o.fs, o.old, b" ours")
        async with o.takeover() as other:
            await put(other, o.old, b" theirs")
        assert await o.files() == {"old": b"old theirs"}


async def test_a_fenced_client_refuses_every_call_and_says_what_to_do():
    async with outage(after_conflict=AfterConflict.FENCE) as o:
        await o.fs.mkdir(o.top, b"today", 0o755)
        async with o.takeover() as other:
            await other.mkdir(o.top, b"today", 0o755)
        for call in (o.fs.getattr(o.top), o.fs.opendir(o.top), o.fs.open(o.old), o.fs.statfs()):
            with pytest.raises(FsError, match=r"changed /top/today.*fenced: stop") as caught:
                await call
            assert caught.value.errno == errno.EIO
        assert not o.leader.volumes[VOLUME].sessions


async def test_a_lock_file_that_another_client_has_created_and_removed_is_a_conflict():
    async with outage() as o:
        await write_file(o.fs, o.top, b"job.lock", b"")
        async with o.takeover() as other:
            await write_file(other, o.top, b"job.lock", b"")
            await other.unlink(o.top, b"job.lock")
        assert "the same name in /top" in o.fs.crashes.message
        assert await o.files() == {"old": b"old"}


@pytest.mark.parametrize("same_directory", [False, True])
async def test_without_the_journal_any_change_of_the_directory_is_a_conflict(
    same_directory, monkeypatch
):
    async with outage() as o:
        # The holder must not send its batch, whose unknown outcome would be another conflict.
        monkeypatch.setattr(write_lease, "LINGER", 60)
        await write_file(o.fs, o.top, b"job.lock", b"")
        async with o.takeover() as other:
            directory = o.top if same_directory else ROOT_INO
            await write_file(other, directory, b"job.lock", b"")
            await other.unlink(directory, b"job.lock")
            await other.session.commit_pending()
            o.leader.checkpoint(VOLUME)
        assert ("may have used the same name in /top" in o.fs.crashes.message) == same_directory
        assert ("job.lock" in await o.files()) != same_directory


async def test_without_the_journal_a_sent_creation_that_may_have_been_consumed_is_a_conflict():
    async with outage() as o:
        await write_file(o.fs, o.top, b"job.lock", b"")
        await trio.sleep(2 * write_lease.LINGER)
        async with o.takeover() as other:
            await write_file(other, o.top, b"job.lock", b"")
            await other.unlink(o.top, b"job.lock")
            await other.session.commit_pending()
            o.leader.checkpoint(VOLUME)
        assert "whether it has received the change of /top/job.lock" in o.fs.crashes.message
        assert await o.files() == {"old": b"old"}


@pytest.mark.parametrize(
    ("mode", "uid", "name"),
    [
        (None, 0, "lost+found~"),
        (0o755, 0, "lost+found"),
        (0o700, 0, "lost+found~"),
        (0o757, 0, "lost+found~"),
        (0o775, 0, "lost+found~"),
        (0o755, 5, "lost+found~"),
    ],
)
async def test_a_lost_and_found_that_is_closed_or_unsafe_is_passed_over(mode, uid, name):
    async with outage() as o:
        await put(o.fs, o.old, b" ours")
        async with o.takeover() as other:
            await put(other, o.old, b" theirs")
            if mode is None:
                await write_file(other, ROOT_INO, b"lost+found", b"mine")
            else:
                await other.mkdir(ROOT_INO, b"lost+found", mode, Caller(uid, uid))
        assert [*(await o.files(ROOT_INO))[name].values()] == [{"top": {"old": b"old ours"}}]


async def test_a_name_that_both_created_is_saved_under_that_name():
    async with outage() as o:
        name = "x" + "é" * 127
        await write_file(o.fs, o.top, name.encode(), b"ours")
        async with o.takeover() as other:
            await write_file(other, o.top, name.encode(), b"theirs")
        assert await o.files() == {"old": b"old", name: b"theirs"}
        assert await o.saved() == {name: b"ours"}


async def test_copies_from_a_removed_directory_are_open_to_no_further_user():
    async with outage() as o:
        ino = await write_file(o.fs, o.top, b"new", b"secret")
        await o.fs.setattr(ino, uid=9, mode=0o4755)
        rules = [(1, 7, -1), (2, 4, 5), (4, 4, -1), (16, 4, -1), (32, 4, -1)]
        shared = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *rule) for rule in rules)
        await o.fs.setxattr(ino, acl.ACCESS, shared)
        await o.fs.setxattr(ino, b"user.note", b"kept")
        await o.fs.symlink(o.top, b"link", b"new")
        async with o.takeover() as other:
            await other.unlink(o.top, b"old")
            await other.rmdir(ROOT_INO, b"top")
        folders = await o.folders()
        assert {uid: folder.mode for uid, folder in folders.items()} == {0: 0o700, 9: 0o700}
        top = await o.fs.lookup(folders[9].ino, b"top")
        copy = await o.fs.lookup(top.ino, b"new")
        assert (copy.mode, copy.uid, await o.fs.listxattr(copy.ino)) == (0o700, 9, [b"user.note"])
        assert (await o.saved(9), await o.saved(0)) == ({"new": b"secret"}, {"link": b"new"})


@pytest.mark.parametrize(
    ("mode", "owner", "has_acl", "expected"),
    [
        (0o750, 9, False, (0o750, 7, 8)),
        (0o755, 9, True, (0o755, 7, 8)),
        (0o755, 9, False, (0o700, 9, 0)),
        (0o750, 7, False, (0o700, 7, 0)),
    ],
)
async def test_a_directory_that_keeps_out_the_owner_does_so_for_the_copy(
    mode, owner, has_acl, expected
):
    rules = [(1, 7, -1), (2, 0, 9), (4, 5, -1), (16, 5, -1), (32, 5, -1)]
    denial = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *rule) for rule in rules)
    async with outage() as o:
        await o.fs.setattr(o.top, mode=mode)
        if has_acl:
            await o.fs.setxattr(o.top, acl.ACCESS, denial)
        await o.fs.setattr(o.old, uid=owner)
        await put(o.fs, o.old, b" ours")
        async with o.takeover() as other:
            await put(other, o.old, b" theirs")
        top = await o.fs.lookup((await o.folders())[owner].ino, b"top")
        assert (top.mode, top.uid, top.gid) == expected
        assert await o.fs.listxattr(top.ino) == [acl.ACCESS] * has_acl
        assert await o.saved(owner) == {"old": b"old ours"}


async def test_a_file_is_not_created_below_a_directory_whose_chmod_was_rejected():
    async with outage() as o:
        inner = (await o.fs.mkdir(o.top, b"inner", 0o755)).ino
        await o.fs.setattr(o.top, mode=0o700)
        await write_file(o.fs, inner, b"key", b"secret")
        async with o.takeover() as other:
            await other.setattr(o.top, mode=0o755)
        assert await o.files() == {"old": b"old"}
        assert await o.saved() == {"inner": {"key": b"secret"}}


async def test_opposite_moves_of_two_directories_make_no_loop():
    async with outage() as o:
        a, b = [(await o.fs.mkdir(o.top, name, 0o755)).ino for name in (b"a", b"b")]
        await disconnect(o.fs)
        await o.fs.rename(o.top, b"a", b, b"a")
        async with o.takeover() as other:
            await other.rename(o.top, b"b", a, b"b")
        assert await o.files() == {"old": b"old", "a": {"b": {}}}


async def test_writes_and_holes_apply_to_a_file_that_another_client_has_compacted():
    async with outage() as o:
        for at, letter in enumerate(b"abc"):
            await put(o.fs, o.old, bytes([letter]) * 3000, 3000 * at)
        await disconnect(o.fs)
        await put(o.fs, o.old, b"!", 0)
        await o.fs.clear(await o.fs.open(o.old, writable=True), 3000, 6000)
        async with o.takeover() as other:
            seen = await other.session.read(lambda txn: scan_extents(txn, o.old, 0, 9000))
            new = [extents.inline(0, await read_file(other, o.old))]
            replace = other.files.contents.replace
            assert await other.session.transact(lambda txn: replace(txn, o.old, seen, new))
        assert await o.files() == {"old": b"!" + b"a" * 2999 + bytes(3000) + b"c" * 3000}


async def test_a_removed_file_stays_readable_for_a_client_that_has_opened_it_meanwhile():
    async with outage() as o:
        await o.fs.unlink(o.top, b"old")
        async with o.takeover() as other:
            handle = await other.open(o.old)
            o.fs.rpc.down = set()
            await trio.sleep(20)
            assert await names(other, o.top) == []
            assert await other.read(handle, 0, 9) == b"old"
        await trio.sleep(20)
        with pytest.raises(FsError, match="Stale"):
            await o.fs.getattr(o.old)


async def test_a_sparse_file_is_saved_in_several_steps(monkeypatch):
    monkeypatch.setattr(conflict_copies, "PAGE", 2)
    async with outage() as o:
        for at in range(1, 6):
            await put(o.fs, o.old, LARGE, at * 60_000)
        await o.fs.setattr(o.old, size=500_000)
        content = await read_file(o.fs, o.old)
        async with o.takeover() as other:
            await other.unlink(o.top, b"old")
        assert (await o.files(), await o.saved()) == ({}, {"old": content})


@pytest.mark.parametrize("has_conflict", [False, True])
async def test_collected_chunks_are_put_again(has_conflict):
    async with outage() as o:
        await put(o.fs, o.old, LARGE, 0)
        async with o.takeover() as other:
            o.leader.chunks.stored.clear()
            o.leader.chunks.durable.clear()
            if has_conflict:
                await other.unlink(o.top, b"old")
        assert await o.files() == ({} if has_conflict else {"old": LARGE})
        assert await o.saved() == ({"old": LARGE} if has_conflict else {})


async def test_collected_chunks_are_reported_and_the_source_of_their_data_is_kept(
    caplog, monkeypatch
):
    monkeypatch.setattr(WriteLease, "retained", lambda _: {})  # as for the chunks of a copy
    async with outage() as o:
        await write_file(o.fs, o.top, b"old.gz", LARGE)
        await o.fs.unlink(o.top, b"old")
        await put(o.fs, await write_file(o.fs, o.top, b"log", b"start"), LARGE)
        await write_file(o.fs, o.top, b"small", b"inline")
        async with o.takeover():
            o.leader.chunks.stored.clear()
            o.leader.chunks.durable.clear()
        partly = b"start" + bytes(len(LARGE))
        assert await o.files() == {"old": b"old"}
        assert await o.saved() == {"small": b"inline", "log": partly}
        assert "lost changes to /top/old.gz:" in caplog.text
        assert "lost changes to /top/log (partly saved as" in caplog.text


@pytest.mark.parametrize("returns", [True, False])
async def test_unreachable_chunkservers_delay_the_client_for_a_limited_time(returns, monkeypatch):
    monkeypatch.setattr(reintegrator, "MAX_FAILURES", 20)
    async with outage() as o:
        await write_file(o.fs, o.top, b"new", LARGE)
        async with o.takeover():
            o.leader.chunks.durable.clear()
            o.leader.chunks.broken = True
        o.leader.chunks.broken = not returns
        assert ("new" in await o.files()) == returns
        assert ("/top/new" in o.fs.files.errors.report.summary()) != returns


async def test_a_hard_client_waits_for_space_for_its_collected_chunks(monkeypatch):
    monkeypatch.setattr(reintegrator, "MAX_FAILURES", 2)
    async with outage() as o:
        o.fs.session.hard = True
        await write_file(o.fs, o.top, b"new", LARGE)
        async with o.takeover():
            o.leader.chunks.stored.clear()
            o.leader.chunks.durable.clear()
            o.leader.chunks.full = True
        await trio.sleep(60)
        o.leader.chunks.full = False
        assert await o.files() == {"old": b"old", "new": LARGE}


async def test_nothing_is_written_into_a_volume_that_was_rolled_back(caplog):
    async with outage() as o:
        await write_file(o.fs, o.top, b"new", b"new")
        async with o.takeover():
            o.leader.volumes[VOLUME].params[entries.TIMELINE] = 9
        assert await o.files() == {"old": b"old"}
        assert "lost changes to /top/new:" in caplog.text
        assert "the volume was rolled back" in o.fs.crashes.message
        assert not await o.folders()


async def test_a_sync_reports_an_abandoned_operation_that_changes_no_inode():
    async with outage() as o:
        key, value = items.xattr_key(o.old, b"user.a"), items.encode_xattr(b"a")
        await o.fs.session.transact(lambda txn: txn.put(key, value))
        async with o.takeover():
            o.leader.volumes[VOLUME].params[entries.TIMELINE] = 9
        with pytest.raises(FsError, match="changes were lost in /top/old"):
            await o.fs.sync()


async def test_the_last_commit_of_a_mount_goes_on_while_its_lost_session_is_replaced():
    async with outage() as o:
        await write_file(o.fs, o.top, b"new", b"new")
        o.fs.session.lose("the lease was revoked")
        async with trio.open_nursery() as nursery:
            give_up = ProgressDeadline(600, tuple, trio.current_time)
            nursery.start_soon(commit_last_writes, o.fs, give_up)
            await trio.sleep(100)  # Several attempts fail.
            async with o.takeover():
                assert o.fs.session.over
        assert await o.files() == {"old": b"old", "new": b"new"}


async def test_a_client_that_stops_without_a_quorum_logs_its_files(caplog):
    async with outage() as o:
        await write_file(o.fs, o.top, b"new", b"new")
        with pytest.raises(FsError):
            await o.fs.shut_down()
    assert "lost changes to /top/new: the client stopped" in caplog.text


async def test_a_durable_close_waits_for_the_cluster_unless_the_file_was_only_read():
    async with outage(durable_close=True) as o:
        await o.fs.mkdir(o.top, b"pending", 0o755)
        await o.fs.flush(await o.fs.open(o.old))
        with pytest.raises(FsError, match="did not reach a quorum"):
            await put(o.fs, o.old, b"er")
        o.fs.rpc.down = set()
        ino = await write_file(o.fs, o.top, b"new", b"durable")
        assert Disk(o.leader).content(ino) == b"durable"


@pytest.mark.parametrize("staging", ["none", "kept", "removed"])
async def test_a_file_that_was_published_by_a_hard_link_is_saved_under_its_last_name(staging):
    async with outage() as o:
        stage = o.top if staging == "none" else (await o.fs.mkdir(o.top, b"stage", 0o700)).ino
        ino = await write_file(o.fs, stage, b"temporary", b"ours")
        await o.fs.link(ino, o.top, b"new")
        await o.fs.unlink(stage, b"temporary")
        if staging == "removed":
            await o.fs.rmdir(o.top, b"stage")
        async with o.takeover() as other:
            await other.mkdir(o.top, b"stage", 0o700)
            await write_file(other, o.top, b"new", b"theirs")
        assert (await o.files())["new"] == b"theirs"
        assert await o.saved() == {"new": b"ours"}


@pytest.mark.parametrize("mover", ["other", "holder"])
async def test_nothing_is_destroyed_below_a_directory_that_another_client_has_renamed(mover):
    async with outage() as o:
        tree = (await o.fs.mkdir(o.top, b"tree", 0o755)).ino
        await o.fs.mkdir(tree, b"empty", 0o755)
        await write_file(o.fs, tree, b"file", b"file")
        log, cut = [await write_file(o.fs, o.top, name, name) for name in (b"log", b"cut")]
        await disconnect(o.fs)
        await o.fs.unlink(tree, b"file")
        await o.fs.rmdir(tree, b"empty")
        await o.fs.rmdir(o.top, b"tree")
        await put(o.fs, o.old, b"new", 0)
        await o.fs.setattr(cut, size=1)
        await put(o.fs, log, LARGE)
        await write_file(o.fs, o.top, b"added", b"added")
        if mover == "holder":
            await o.fs.rename(ROOT_INO, b"top", ROOT_INO, b"kept")
        async with o.takeover() as other:
            if mover == "other":
                await other.rename(ROOT_INO, b"top", ROOT_INO, b"kept")
        expected = {"added": b"added", "log": b"log" + LARGE, "old": b"new", "cut": b"c"}
        if mover == "other":
            assert await o.saved() == expected
            expected = {"old": b"old", "cut": b"cut", "log": b"log"}
            expected["tree"] = {"empty": {}, "file": b"file"}
        assert await o.files() == expected
        assert bool(o.fs.files.errors.report.count) == (mover == "other")


@pytest.mark.parametrize("commits", [0, 1])
async def test_a_directory_that_is_renamed_during_the_replay_keeps_its_files(commits, monkeypatch):
    async with outage() as o:
        await write_file(o.fs, o.top, b"second", b"second")
        await disconnect(o.fs)
        await o.fs.unlink(o.top, b"old")
        await o.fs.unlink(o.top, b"second")
        await write_file(o.fs, o.top, b"temporary", b"temporary")
        await o.fs.unlink(o.top, b"temporary")
        transact, calls = Session.transact, itertools.count()

        async def rename_first(session, *args, **options):
            if next(calls) == commits:
                async with filesystem(o.leader, seed=3) as other:
                    await other.rename(ROOT_INO, b"top", ROOT_INO, b"kept")
                    await other.session.close()
            return await transact(session, *args, **options)

        async with o.takeover():
            monkeypatch.setattr(replay, "GROUP", 1)
            monkeypatch.setattr(Session, "transact", rename_first)
        assert sorted(await o.files()) == ["old", "second"][commits:]
        assert o.fs.files.errors.report.count == 2 - commits


@pytest.mark.parametrize("arrived", [False, True])
async def test_a_commit_in_flight_at_the_loss_of_the_session_takes_effect_once(arrived):
    leader = new_leader()
    async with filesystem(leader) as fs, trio.open_nursery() as nursery:
        await write_file(fs, ROOT_INO, b"job", b"")
        if arrived:
            fs.rpc.lose_answer = 1.0
        else:
            fs.rpc.lose_request = 1.0
        nursery.start_soon(fs.rename, ROOT_INO, b"job", ROOT_INO, b"running")
        await trio.sleep(20)
        leader.fence(VOLUME, fs.session.sid)
        fs.rpc.lose_answer = fs.rpc.lose_request = 0.0
        await trio.sleep(5)
        assert await names(fs, ROOT_INO) == [b"running"]
