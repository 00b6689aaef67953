"""Concurrent tasks share a few files on slow and failing storage, and no data is lost or invented.

A seed selects the tasks' programs and the faults of the network and the chunkservers.  The oracle
(`tests.property.fileoracle`) checks each read, the state after a crash, and the final totals.
"""

import contextlib
import errno
import logging
import random
from functools import partial
from unittest import mock

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data import contents, reader
from dfs.client.data.files import Files
from dfs.client.data.openfile import OpenFile
from dfs.client.data.orphans import INTERVAL
from dfs.client.data.truncation import Truncator
from dfs.client.data.writing import commits, dirty, writeback, writebuffer
from dfs.client.data.writing.commits import FileCommitter
from dfs.client.data.writing.write_errors import WriteErrors
from dfs.client.data.writing.writeback import WriteBack
from dfs.client.data.writing.writebuffer import WriteBuffer
from dfs.client.session.commit.change_recorder import ChangeRecorder
from dfs.errors import DiskFull, FsError, NoQuorum
from dfs.testing.client.fake_chunks import FakeChunks
from dfs.volume import extents, items
from tests.conftest import run_seeded
from tests.property.fileoracle import Disk, Model
from tests.support.plugins.pinned import expect_violation, violates
from tests.support.plugins.tiers import tiered
from tests.unit.client.support import VOLUME, filesystem, new_leader, read_file

WINDOW = 64 << 10
SIZES = (10, 10, 100, 4096, 20_000, WINDOW, 3 * WINDOW)
MOST = 6 * WINDOW  # greatest size of a file
NAMES = (b"a", b"b", b"c")
LIMIT = 8 * WINDOW
TASKS, STEPS = 4, 14

MODES = {
    "shared": {},
    "delegated": {"delegates": True},
    "exclusive": {"delegates": True, "mode": "rwx"},
    "recalled": {"delegates": True, "rivals": True},
    "recalled_failing": {"delegates": True, "rivals": True, "fails": True},
    "limited": {"quota": True},
    "limited_delegated": {"quota": True, "delegates": True},
    "failing": {"fails": True},
    "failing_delegated": {"fails": True, "delegates": True},
    "lost": {"fails": True, "loses": True},
    "lost_delegated": {"fails": True, "loses": True, "delegates": True},
    "lost_discarded": {"fails": True, "loses": True, "delegates": True, "discards": True},
    "lost_limited": {"fails": True, "loses": True, "delegates": True, "quota": True},
}
OPS = {
    "write": 12,
    "append": 4,
    "rewrite": 2,
    "read": 6,
    "getattr": 3,
    "truncate": 3,
    "fsync": 4,
    "flush": 2,
    "close": 2,
    "open": 2,
    "unlink": 1,
    "rename": 1,
    "link": 1,
    "times": 2,
    "mode": 1,
    "pause": 4,
    "crash": 3,
}
CHOICES = [name for name, weight in OPS.items() for _ in range(weight)]


@pytest.fixture(autouse=True)
def small(monkeypatch):
    """Shrink the limits, so that a few writes fill a window and the uncommitted budget."""
    monkeypatch.setattr(writeback, "WINDOW", WINDOW)
    monkeypatch.setattr(writebuffer, "WINDOW", WINDOW)
    monkeypatch.setattr(writeback, "MAX_DIRTY", LIMIT)
    monkeypatch.setattr(dirty, "MAX_DIRTY", LIMIT)
    monkeypatch.setattr(commits, "SCAN_EVERY", 2)
    monkeypatch.setattr(contents, "FRAGMENTED", 1)
    monkeypatch.setattr(extents, "plan_compact", partial(extents.plan_compact, limit=2))
    logging.disable(logging.WARNING)
    yield
    logging.disable(logging.NOTSET)


class Moody(FakeChunks):
    """Chunkservers that are sometimes slow, and sometimes refuse requests."""

    def __init__(self, store, rnd, fails):
        super().__init__(store)
        self.rnd = rnd
        self.fails = fails

    async def sync(self, ids=None):
        await self._mood()
        return await super().sync(ids)

    async def put_prepared(self, prepared, **options):
        await self._mood()
        return await super().put_prepared(prepared, **options)

    async def _mood(self):
        await trio.sleep(self.rnd.choice([0, 0, 0.01, 0.05, 0.3]))
        if self.rnd.random() < self.fails:
            raise self.rnd.choice([DiskFull, NoQuorum])("for a while")


class Witness(ChangeRecorder):
    """Reports the moment at which a write is accepted."""

    __slots__ = ("writing",)

    def __init__(self):
        super().__init__()
        self.writing = {}

    def data_written(self, ino, _offset, _data):
        model, at, data = self.writing.pop(trio.lowlevel.current_task())
        assert ino == model.ino
        model.write(at, data)


class Handle:
    def __init__(self, model, number):
        self.model = model
        self.number = number
        self.users = 0


class Crowd:
    """Concurrent tasks that use one client's files."""

    def __init__(self, leader, fs, rnd, **mode):
        self.leader, self.fs, self.rnd = leader, fs, rnd
        self.limited, self.fails = mode.get("quota"), mode.get("fails", False)
        self.loses, self.delegates = mode.get("loses", False), mode.get("delegates", False)
        self.rivals = mode.get("rivals", False)
        self.disk = Disk(leader)
        self.models = []
        self.handles = []
        self.names = {}
        self.naming = trio.Lock()  # the kernel has one for each directory
        self.stamp = 0
        self.witness = fs.files.dirty.recorder = Witness()
        fs.session.on_fenced(self.fenced)

    # ------------------------------------------------------------------ expected failures

    def excuse(self, e, *more):
        """Raise the error unless an injected fault explains it."""
        if e.errno in more or (self.fails and e.errno in (errno.EIO, errno.ENOSPC)):
            return
        raise AssertionError(f"nothing explains {e!r}") from e

    def fenced(self, discard, _inos):
        assert self.loses, "the session was lost for no reason"
        if self.fs.session.stranded is not None:
            return  # No other client writes, so every change must survive.
        if not discard:
            return  # Without a write lease, the next session must commit the buffered writes.
        for model in self.models:
            left = self.disk.content(model.ino)
            if all(left != c for c, _ in model.states) and model.cutting is None:
                model.owed = model.handles > 0
            if left is not None:
                model.check_disk(left, model.floor)
                model.rebase(left)

    def total(self):
        """An upper bound of the bytes in all files."""
        return sum(max(map(len, m.versions[-1])) for m in self.models if not m.gone)

    def check_limit(self):
        """The data that certainly exists does not exceed the limit. Zeros may be holes."""
        there = [m for m in self.models if m.names or m.handles]
        used = sum(min(len(v) - v.count(0) for v in m.versions[-1]) for m in there)
        assert not self.limited or used <= LIMIT, "more than the limit"

    def check_room(self, before, more):
        """Space had run out, or a running truncation has not released its space yet."""
        if all(m.cutting is None for m in self.models):
            assert max(before, self.total()) + more > LIMIT, "there is room"

    # ------------------------------------------------------------------ operations

    async def run(self):
        for name in NAMES[:2]:
            await self.open(name)
        if self.loses:
            await self.fs.session.commit_pending()
        async with trio.open_nursery() as nursery:
            for _ in range(TASKS):
                nursery.start_soon(self.task)
            if self.loses:
                nursery.start_soon(self.lose)
            if self.rivals:
                nursery.start_soon(self.look_from_elsewhere)
        await self.quiet()

    async def task(self):
        rnd = self.rnd
        for _ in range(STEPS):
            what = rnd.choice(CHOICES)
            if what in ("open", "unlink", "rename", "link"):
                if not self.loses:
                    await self.name(what, rnd.choice(NAMES), rnd.choice(NAMES))
                elif what == "open":  # a loss takes names back, and not only the last one
                    await self.open_again(rnd.choice(self.models))
                continue
            if what == "pause":
                await trio.sleep(rnd.choice([0.001, 0.01, 0.1, 1.5]))
                continue
            open_ = [h for h in self.handles if not (what == "close" and h.users)]
            if open_:
                handle = rnd.choice(open_)
                handle.users += 1
                await getattr(self, what)(handle, handle.model)
                handle.users -= 1

    async def lose(self):
        await trio.sleep(self.rnd.uniform(0, 1.5))
        v = self.leader.volumes[VOLUME]
        if v.holder:
            self.leader.revoke(VOLUME)
        else:
            self.leader.fence(VOLUME, self.fs.session.sid)

    async def look_from_elsewhere(self):
        """Other clients see the synced data, and recall the write lease."""
        for seed in range(2, 6):
            await trio.sleep(self.rnd.choice([0.01, 0.1, 0.5]))
            mode = self.rnd.choice(["ro", "rw"])
            async with filesystem(self.leader, seed=seed, mode=mode) as other:
                for model in [m for m in self.models if m.names]:
                    since = model.floor
                    try:
                        found = await read_file(other, model.ino, MOST + 1)
                    except FsError as e:
                        if model.names:
                            self.excuse(e)
                    else:
                        model.check_disk(found, since)
                await trio.sleep(self.rnd.choice([0, 0.3]))

    async def name(self, what, name, other):
        fs = self.fs
        async with self.naming:
            if what == "open":
                await self.open(name)
            elif name not in self.names:
                return
            elif what == "unlink":
                model = self.names.pop(name)
                model.names.discard(name)
                model.leaving += 1
                await fs.unlink(ROOT_INO, name)
                model.leaving -= 1
                self.left(model)
            elif what == "link" and other not in self.names:
                model = self.names[other] = self.names[name]
                model.names.add(other)
                await self.after_writes(fs.link, model.ino, ROOT_INO, other)
            elif what == "rename" and self.names.get(other) is not self.names[name]:
                victim = self.names.get(other)
                if victim is not None:
                    victim.names.discard(other)
                    victim.leaving += 1
                model = self.names[other] = self.names.pop(name)
                model.names ^= {name, other}
                await self.after_writes(fs.rename, ROOT_INO, name, ROOT_INO, other)
                if victim is not None:
                    victim.leaving -= 1
                    self.left(victim)

    async def after_writes(self, call, *arguments):
        """Repeat a call that fails, without any effect, while the file's writes cannot be stored."""
        while True:
            try:
                return await call(*arguments)
            except FsError as e:
                self.excuse(e)

    def left(self, model):
        """The file may no longer be in use."""
        model.gone = not (model.names or model.handles or model.leaving)

    async def open(self, name):
        attr, number = await self.fs.create(ROOT_INO, name, 0o644, exclusive=False)
        model = self.names.get(name)
        if model is None:
            model = self.names[name] = Model(attr.ino, certain=not self.loses)
            model.names.add(name)
            self.models.append(model)
        assert model.ino == attr.ino
        model.handles += 1
        self.handles.append(Handle(model, number))

    async def open_again(self, model):
        try:
            number = await self.fs.open(model.ino, writable=True)
        except FsError as e:
            self.excuse(e)
            return
        model.handles += 1
        self.handles.append(Handle(model, number))

    async def write(self, h, model, at=None, data=None):
        rnd = self.rnd
        size = rnd.choice(SIZES)
        if at is None:
            ends = [0, WINDOW, len(model.newest), rnd.randrange(MOST)]
            at = min(rnd.choice(ends), MOST - size)
        if data is None:
            self.stamp += 1
            data = (b"%06d;" % self.stamp * (size // 7 + 1))[:size]
        since, before = model.now, self.total()
        me = trio.lowlevel.current_task()
        self.witness.writing[me] = model, at, data
        try:
            assert await self.fs.write(h.number, at, data) == len(data)
            assert me not in self.witness.writing
            self.check_limit()
        except FsError as e:
            if e.errno == errno.EDQUOT:
                assert self.limited
                self.check_room(
                    before, max(0, at + len(data) - min(map(len, model.versions[since])))
                )
                return
            self.reported(model, e)
            self.excuse(e)
        finally:
            self.witness.writing.pop(me, None)

    async def append(self, h, model):
        if len(model.newest) < MOST:
            await self.write(h, model, at=len(model.newest))

    async def rewrite(self, h, model):
        """Overwrite a range with the bytes that it already has."""
        content = model.newest
        if content:
            at = self.rnd.randrange(len(content))
            await self.write(h, model, at, content[at : at + self.rnd.choice(SIZES)])

    async def read(self, h, model):
        at, length = self.rnd.randrange(MOST), self.rnd.choice([100, WINDOW, MOST])
        at = self.rnd.choice([0, at])
        since = model.now
        try:
            model.check_read(since, at, length, await self.fs.read(h.number, at, length))
        except FsError as e:
            self.excuse(e)

    async def getattr(self, _h, model):
        since, busy, low = model.now, model.busy, model.mtime
        attr = await self.fs.getattr(model.ino)
        model.check_size(since, attr.size)
        if self.loses or busy or model.busy:
            return
        if model.times and model.times[1] == model.now:
            assert attr.mtime == model.times[0], "the time that was set is not kept"
        assert attr.mtime >= low, "mtime went back"
        model.mtime = max(model.mtime, attr.mtime)

    async def times(self, _h, model):
        await self.change(model, mtime=self.rnd.randrange(1, 10**9))

    async def mode(self, _h, model):
        await self.change(model, mode=0o600)

    async def change(self, model, **what):
        if model.busy:
            return
        since = model.now
        model.busy += 1
        try:
            await self.fs.setattr(model.ino, **what)
            if "mtime" in what:
                model.mtime = 0
                model.times = (what["mtime"], model.now) if since == model.now else None
        except FsError as e:
            self.excuse(e)
        finally:
            model.busy -= 1

    async def truncate(self, _h, model):
        if model.cutting is not None:
            return
        content = model.newest
        size = self.rnd.choice([0, self.rnd.randrange(MOST), len(content) // 2, len(content) + 100])
        before = self.total()
        model.begin_cut(size)
        model.busy += 1
        done = None
        try:
            await self.fs.setattr(model.ino, size=size)
            done = True
            model.times = None
            self.check_limit()
        except FsError as e:
            if e.errno == errno.EDQUOT:
                assert self.limited
                model.cutting = None
                self.check_room(before, size - len(content))
                done = False
            else:
                self.excuse(e)
        finally:
            model.end_cut(done)
            model.busy -= 1

    async def fsync(self, h, model):
        since = model.now
        try:
            await self.fs.fsync(h.number)
        except FsError as e:
            model.sync_failed |= e.errno == errno.EIO
            self.reported(model, e)
            self.excuse(e)
            return
        if model.now == since:
            model.sync_failed = False
        assert not model.owed, "fsync does not tell what was lost"
        self.durable(model, since)

    async def flush(self, h, model):
        since = model.now
        try:
            await self.fs.flush(h.number)
        except FsError as e:
            model.sync_failed |= e.errno == errno.EIO
            self.reported(model, e)
            self.excuse(e)
            return
        if model.now == since:
            model.sync_failed = False
        if not self.delegates:
            self.durable(model, since)

    def durable(self, model, since):
        since = max(since, model.floor)
        model.check_disk(self.disk.content(model.ino), since)
        model.floor = since

    def reported(self, model, e):
        if e.errno == errno.EIO:
            model.owed = False

    async def close(self, h, model):
        self.handles.remove(h)
        model.handles -= 1
        model.leaving += 1
        if not model.handles:
            model.close()
        await self.fs.release(h.number)
        model.leaving -= 1
        self.left(model)
        if not model.handles:  # no handle remains that could report the error
            model.owed = False

    async def crash(self, _h, model):
        if model.names:
            model.check_disk(self.disk.content(model.ino), model.floor)

    # ------------------------------------------------------------------ when all is quiet

    async def quiet(self):
        fs = self.fs
        fs._chunks.fails = 0.0
        fs.rpc.lose_request = fs.rpc.lose_answer = 0.0
        for model in {h.model for h in self.handles}:
            for h in [h for h in self.handles if h.model is model]:
                for _ in range(2):  # the first call may report an earlier error
                    await self.fsync(h, model)
        for h in list(self.handles):
            await self.close(h, h.model)
        lost = [FsError] if self.loses else []
        with contextlib.suppress(*lost):  # of the closed handles
            await fs.files.writeback.flush_all()
        with contextlib.suppress(*lost):
            await fs.session.commit_pending()
        if self.rivals:  # they have ended without a word, and hold nothing after a while
            self.leader.silent |= self.leader.volumes[VOLUME].sessions.keys() - {fs.session.sid}
            await trio.sleep(2 * INTERVAL)
        await trio.sleep(20)  # compaction has ended too
        assert fs.session.statistics()["opens"] == 1 + self.loses
        assert fs.session.rights().writable == self.delegates or self.loses or self.rivals
        found = fs.files.statistics()
        assert [found[k] for k in ("open", "dirty", "uncommitted", "uploading")] == [0] * 4, found
        assert not fs.files.table.files, "files that nobody has open are kept"
        assert not fs.namespace.quota.reserved
        alive = [m for m in self.models if m.names]
        self.disk.look()
        for model in alive:
            for name in model.names:
                assert (await fs.lookup(ROOT_INO, name)).ino == model.ino
            content = await read_file(fs, model.ino)
            assert content in [c for c, _ in model.states]
            assert self.disk.content(model.ino) == content
            model.rebase(content)
            assert (await fs.getattr(model.ino)).size == len(content)
        async with filesystem(self.leader, seed=1, mode="ro") as other:
            for model in alive:
                assert await read_file(other, model.ino) == model.newest
        left = {k for k in self.disk.items if k[8] == items.INODE}
        wanted = {items.inode_key(i) for i in (ROOT_INO, *(m.ino for m in alive))}
        assert left == wanted, (left - wanted, wanted - left)
        usage = items.decode_usage(self.disk.items[items.USAGE_KEY])
        assert usage == (sum(len(m.newest) for m in alive), 1 + len(alive))


async def run(seed, mode):
    rnd = random.Random(seed)
    settings = MODES[mode]
    leader = new_leader(**({"quota_bytes": LIMIT} if settings.get("quota") else {}))
    leader.delegates = settings.get("delegates", False)
    leader.latency = rnd.choice([0.0005, 0.02, 0.1])
    fails = rnd.choice([0.1, 0.3]) if settings.get("fails") else 0.0
    leader.chunk_client = lambda: Moody(leader.chunks, rnd, fails)
    with trio.fail_after(2000):
        async with filesystem(
            leader,
            mode=settings.get("mode", "rw"),
            delegate=leader.delegates,
            kernel_times=False,
            flush=not settings.get("discards"),  # It would report the losses of closed files.
        ) as fs:
            if settings.get("discards"):  # as after a conflict or a rollback
                fs.session.set_reintegrator(None)
            if fails:
                fs.rpc.lose_request, fs.rpc.lose_answer = 0.05, 0.05
            await Crowd(leader, fs, rnd, **settings).run()


def run_noted(seed, mode):
    """Run one program; its exceptions identify the program."""
    try:
        run_seeded(run, seed, mode, seed=seed)
    except BaseException as e:
        e.add_note(f"seed {seed}, mode {mode}")
        raise


@pytest.mark.parametrize("first", tiered(range(0, 15, 5), default=0))
@pytest.mark.parametrize("mode", MODES)
def test_concurrent_reads_and_stored_data_match_the_writes(mode, first):
    for seed in range(first, first + 5):
        run_noted(seed, mode)


@pytest.mark.parametrize(
    ("steps", "may_lose"),
    [
        ("write fsync", True),
        ("write flush", True),
        ("write fsync truncate", True),
        ("write", False),
        ("write fsync write", False),
    ],
)
async def test_only_writes_whose_sync_has_failed_may_end_with_the_last_handle(steps, may_lose):
    leader = new_leader()
    async with filesystem(leader, deadline=2.0) as fs:
        crowd = Crowd(leader, fs, random.Random(1), fails=True)
        await crowd.open(b"a")
        (handle,) = crowd.handles
        model = handle.model
        await crowd.write(handle, model, 0, b"synced")
        await crowd.fsync(handle, model)
        leader.chunks.broken = True
        for step in steps.split():
            arguments = (0, b"w" * 20_000) if step == "write" else ()
            await getattr(crowd, step)(handle, model, *arguments)
        leader.chunks.broken = False
        await crowd.close(handle, model)
        content = await read_file(fs, model.ino)
        assert content.startswith(b"synced") == may_lose
        assert content in model.versions[-1]
        assert (len(model.states) > 1) == may_lose
        assert b"" not in model.versions[-1]


async def sync_after_losing_a_session_without_a_lease():
    leader = new_leader()
    async with filesystem(leader) as fs:
        fs.session.set_reintegrator(None)
        crowd = Crowd(leader, fs, random.Random(1), loses=True)
        await crowd.open(b"a")
        (handle,) = crowd.handles
        model = handle.model
        await crowd.write(handle, model, 0, b"buffered")
        leader.fence(VOLUME, fs.session.sid)
        await trio.sleep(0.1)
        assert fs.session.statistics()["opens"] == 2
        assert crowd.disk.content(model.ino) == b""
        await crowd.fsync(handle, model)


async def test_buffered_writes_survive_the_loss_of_a_session_without_a_lease():
    await sync_after_losing_a_session_without_a_lease()


@pytest.mark.slow
@pytest.mark.sweep([1000])
@pytest.mark.parametrize("mode", MODES)
def test_concurrent_reads_and_stored_data_match_the_writes_for_any_seed(seed, mode):
    run_noted(seed, mode)


# ------------------------------------------------------------------------------------ mutants


def forgets_later_writes(patch):
    """Data written during a commit is dropped together with the committed data."""

    def forget(self, committed):
        for segment in committed:
            self.cut(segment.start, segment.end)

    patch(WriteBuffer, "remove_committed", forget)


def commits_what_is_left(patch):
    """Uploaded data is committed only if it was not overwritten meanwhile."""
    real = FileCommitter._store_chunks

    async def store(self, ino, buffer):
        segments, oldest = await real(self, ino, buffer)
        left = set(map(id, buffer))
        return [s for s in segments if id(s) in left], oldest

    patch(FileCommitter, "_store_chunks", store)


def cuts_beside_commits(patch):
    """A truncation does not wait for a commit, nor a commit for a truncation."""

    async def truncate(self, ino, size, _check):
        file = self._table.files.get(ino) or OpenFile(ino)
        if file.truncating_to < 0:
            await self._truncate_in_turn(file, size, None, mock.Mock())

    async def poll(_file):  # The truncation is not in the queue.
        await trio.sleep(0.001)

    patch(Truncator, "truncate", truncate)
    patch(reader, "wait_for_changes", poll)


def cuts_what_is_dirty_only(patch):
    """During a truncation, the committed data is shown untruncated."""
    patch(OpenFile, "truncating_to", property(lambda _: -1, lambda *_: None))
    patch(Files, "overlay", lambda _, attr: attr)


def does_not_wait_for_cuts(patch):
    """fsync does not wait for a truncation under way."""

    async def flush(self, file):
        if file.buffer:
            await self._commits.commit(file)

    patch(WriteBack, "flush", flush)


def commits_what_was_dropped(patch):
    """Data that was discarded with a session is committed in the next session."""
    real = FileCommitter._make_operation

    def publication(self, file, _buffer, *rest, **more):
        return real(self, file, file.buffer, *rest, **more)

    patch(FileCommitter, "_make_operation", publication)


def spends_errors(patch):
    """A close consumes the error that a sync should report."""
    real = Files.close

    async def close(self, file):
        self.errors.losses.pop(file.ino, None)
        await real(self, file)

    patch(Files, "close", close)


def leaves_orphans(patch):
    """A file that was closed while it was unlinked is not purged."""
    real = Files.check_unlinked

    async def unlinked(self, ino):
        if ino in self.table.files:
            await real(self, ino)

    patch(Files, "check_unlinked", unlinked)


def syncs_nothing(patch):
    """A commit does not wait until its chunks are durable."""

    async def sync(self, ids=None):
        await trio.lowlevel.checkpoint()
        return 0

    patch(Moody, "sync", sync)


def sets_times_back(patch):
    """Setting a mode or a time does not wait for earlier writes."""

    async def only_change(self, ino, change):
        return await self._session.transact(change)

    patch(FileCommitter, "commit_and_change", only_change)


# Each mutant with the mode and the seed that expose it, and the violation.
MUTANTS = {
    forgets_later_writes: ("shared", 13, "check_read: assert bytes(got) in seen"),
    commits_what_is_left: ("shared", 9, "check_disk: assert content in possible"),
    cuts_beside_commits: ("failing", 8, "check_size: assert size in seen"),
    cuts_what_is_dirty_only: ("shared", 1, "check_size: assert size in seen"),
    does_not_wait_for_cuts: ("shared", 32, "check_disk: assert content in possible"),
    commits_what_was_dropped: ("lost_discarded", 24, "quiet: assert content in"),
    spends_errors: ("lost_discarded", 0, "assert not model.owed"),
    leaves_orphans: ("shared", 117, "quiet: assert left == wanted"),
    syncs_nothing: ("failing", 0, "is committed is not durable"),
    sets_times_back: ("shared", 79, "the time that was set is not kept"),
}


@pytest.mark.mutant
@pytest.mark.full
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda m: m.__name__)
def test_client_mutants_are_caught(monkeypatch, mutant):
    mutant(monkeypatch.setattr)
    mode, seed, violation = MUTANTS[mutant]
    expect_violation(lambda s: run_seeded(run, s, mode, seed=s), seed, violation)


@pytest.mark.mutant
async def test_silently_dropping_the_writes_of_a_session_without_a_lease_is_caught(monkeypatch):
    def record_loss(self, _drop_dirty, _inos):
        for file in list(self._dirty.files.values()):
            self._dirty.drop(file)

    monkeypatch.setattr(WriteErrors, "record_loss", record_loss)
    with violates("check_disk: assert content in possible"):
        await sync_after_losing_a_session_without_a_lease()
