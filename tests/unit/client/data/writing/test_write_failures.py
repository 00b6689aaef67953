"""The transitions of a file's failure state, as the calls of a program cause them."""

import ast
import contextlib
import errno
import re
from pathlib import Path
from unittest import mock

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.filelocks import LockSpec
from dfs.client.data.openfile import OpenFile
from dfs.client.data.writing.write_failures import WriteFailures, WriteFate
from dfs.errors import FsError, Unreachable
from tests.unit.client.support import VOLUME, filesystem, new_leader, read_file, write_file

LARGE = 20_000  # bytes that need a chunk
FLOCK = LockSpec(1, flock=True)


class Program:
    """Has one file open, which contains "old". Each coroutine is a step of `STORIES`."""

    def __init__(self, leader, fs, handle, lock_handle):
        self.leader = leader
        self.fs = fs
        self.handle = handle
        self.lock_handle = lock_handle  # of another file
        self.file = fs.handles.file(handle).file

    def state(self):
        failures = self.file.failures
        words = {
            "dirty": self.file.buffer,
            f"base={failures.base_version}": failures.base_version is not None,
            failures.fate.name: failures.fate.name != "COMMIT",
            "error": failures.error,
            "known": failures.failure_known,
            "doubt": failures.in_doubt,
            "overdraft": failures.overdraft,
        }
        return " ".join(word for word, applies in words.items() if applies)

    async def outage(self):
        self.leader.chunks.broken = True

    async def disks_fill(self):
        self.leader.chunks.full = True

    async def replies_get_lost(self):
        self.fs.rpc.lose_answer = 1.0

    async def requests_get_lost(self):
        self.fs.rpc.lose_request = 1.0

    async def repair(self):
        self.leader.chunks.broken = self.leader.chunks.full = False
        self.fs.rpc.lose_answer = self.fs.rpc.lose_request = 0.0

    async def write(self):
        await self.fs.write(self.handle, 0, b"w" * LARGE)

    async def write_pages(self):
        await self.fs.files.writeback.write(self.file, 0, b"w" * LARGE, cached=True)

    async def append(self):
        await self.fs.append(self.handle, b"a" * LARGE)

    async def write_back(self):
        await self.fs.files.writeback.try_commit(self.file)

    async def fsync(self):
        await self.fs.fsync(self.handle)

    async def close(self):
        await self.fs.flush(self.handle)

    async def release(self):
        await self.fs.release(self.handle)

    async def shorten(self):
        await self.fs.setattr(self.file.ino, size=LARGE // 2)

    async def empty(self):
        await self.fs.setattr(self.file.ino, size=0)

    async def lock(self):
        await self.fs.lock(self.lock_handle, FLOCK)

    async def unlock(self):
        await self.fs.unlock(self.lock_handle, FLOCK)

    async def release_lock(self):
        await self.fs.release(self.lock_handle)
        await trio.sleep(0.1)  # The lock ends in the background.

    async def replay(self):
        await self.fs.files.replay_writes(self.file.ino, [(0, b"w" * LARGE)])

    async def replay_guarded(self):
        await self.fs.files.replay_writes(self.file.ino, [(0, b"w" * LARGE)], guard=1)

    async def rival_writes(self):
        async with filesystem(self.leader, seed=1) as rival:
            handle = await rival.open(self.file.ino, writable=True)
            await rival.write(handle, 0, b"new")
            await rival.release(handle)


WRITTEN = b"w" * LARGE
APPENDED = b"old" + b"a" * LARGE
# Each line has steps, and then the error of the last step and the state after it. A story ends with
# the content that another client finds.
STORIES = {
    "a background failure refuses one write and loses nothing": (
        "outage write -> dirty",
        "write_back -> dirty base=1 error",
        "write_pages -> dirty base=1 error",
        "write -> EIO dirty base=1",
        "write write_back append -> EIO dirty base=1",
        "write_back repair rival_writes fsync ->",
        WRITTEN,
    ),
    "reported writes end with the last writer": (
        "outage write write_back fsync -> EIO dirty base=1 FAILED known",
        "repair release ->",
        b"old",
    ),
    "a later write saves reported writes": (
        "outage write close -> EIO dirty base=1 FAILED known",
        "write -> dirty base=1 GUARDED known",
        "repair release ->",
        WRITTEN,
    ),
    "reported writes yield to another client": (
        "outage write fsync -> EIO dirty base=1 FAILED known",
        "repair rival_writes fsync -> EIO",
        b"new",
    ),
    "writes are not given up for lack of space": (
        "disks_fill write fsync -> ENOSPC dirty base=1 GUARDED known",
        "repair release ->",
        WRITTEN,
    ),
    "an exclusive session gives up no writes": (
        "outage write fsync -> EIO dirty base=1 GUARDED known",
        "repair release ->",
        WRITTEN,
    ),
    "an own truncation does not supersede writes": (
        "outage write fsync -> EIO dirty base=1 FAILED known",
        "shorten -> dirty base=2 FAILED known",
        "repair fsync ->",
        WRITTEN[: LARGE // 2],
    ),
    "a truncation of all writes ends their failure": (
        "outage write fsync -> EIO dirty base=1 FAILED known",
        "empty repair ->",
        b"",
    ),
    "an unlock guards the writes that it overtakes": (
        "lock outage write unlock -> EIO dirty base=1 GUARDED error known",
        "repair rival_writes fsync -> EIO",
        b"new",
    ),
    "an unlock does not guard appends": (
        "lock outage append unlock -> EIO dirty base=1 error known",
        "repair rival_writes fsync ->",
        b"new" + b"a" * LARGE,
    ),
    "a lock that ends with its handle guards appends too": (
        "lock disks_fill append release_lock -> dirty base=1 GUARDED error known",
        "repair fsync -> ENOSPC",
        APPENDED,
    ),
    "a commit without a reply is not repeated": (
        "append replies_get_lost write_back -> dirty base=1 error doubt",
        "repair fsync ->",
        APPENDED,
    ),
    "a commit that never arrived is repeated": (
        "append requests_get_lost write_back -> dirty base=1 error doubt",
        "repair fsync ->",
        APPENDED,
    ),
    "pages beyond the quota are kept and reported once": (
        "write_pages -> dirty overdraft",
        "write_back -> overdraft",
        "fsync -> EDQUOT",
        "fsync ->",
        WRITTEN,
    ),
    "replayed writes beyond the quota are not reported": (
        "replay -> dirty",
        "fsync ->",
        WRITTEN,
    ),
    "replayed writes keep their guard": (
        "replay_guarded -> dirty base=1 GUARDED",
        "rival_writes fsync -> EIO",
        b"new",
    ),
}


@pytest.mark.parametrize("story", STORIES)
async def test_the_failure_state_follows_the_calls(story, monkeypatch):
    monkeypatch.setattr("dfs.client.data.writing.writeback.MAX_AGE", 3600)
    # The fake leader has no locks. An unlock must still commit all files.
    monkeypatch.setattr("dfs.client.session.locking.lock_client.LockClient.is_local", False)
    *lines, content = STORIES[story]
    leader = new_leader(quota_bytes=LARGE // 2 if "quota" in story else 0)
    mode = "rwx" if "exclusive" in story else "rw"
    async with filesystem(leader, mode=mode, deadline=2.0, flush=False) as fs:
        ino = await write_file(fs, 1, b"file", b"old")
        _, lock_handle = await fs.create(1, b"lock", 0o644)
        program = Program(leader, fs, await fs.open(ino, writable=True), lock_handle)
        for line in lines:
            steps, expected = line.split("->")
            *earlier, last = (getattr(program, step) for step in steps.split())
            for step in earlier:
                await step()
            error = ""
            try:
                await last()
            except FsError as e:
                error = errno.errorcode[e.errno]
            assert f"{error} {program.state()}".split() == expected.split(), line
        async with filesystem(leader, seed=2, mode="ro") as reader:
            assert await read_file(reader, ino) == content


def assignments(source):
    """Return the targets in `source` that may be a file's failure state, or a field of it."""
    return [
        ast.unparse(node)
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute)
        and not isinstance(node.ctx, ast.Load)
        and node.attr in ("failures", *WriteFailures.__slots__)
        and ast.unparse(node.value) != "self"
    ]


def test_no_other_module_assigns_the_failure_state():
    root = Path(__file__).parents[5]
    mentions_field = re.compile(rf"\.(failures|{'|'.join(WriteFailures.__slots__)})\b")
    found = set()
    for package in ("dfs/client", "fuse"):  # Other packages use handles, and see no `OpenFile`.
        for path in (root / package).rglob("*.py"):
            source = path.read_text()
            if mentions_field.search(source):
                found.update(assignments(source))
    of_other_classes = {
        "claim.error",
        "fetched.error",
        "part.error",
        "request.error",
        "resend.error",
        "upload.error",
    }
    assert found == of_other_classes


@pytest.mark.parametrize(
    "line",
    [
        "file.failures.fate = None",
        "file.in_doubt, other = None, None",
        "alias.base_version += 1",
        "self.failures.error = None",
        "handle.file.failures = None",
    ],
)
def test_the_check_finds_an_assignment(line):
    assert assignments(line)


def test_the_table_lists_every_transition():
    listed = re.findall(r"^ *\| `(\w+)`", WriteFailures.__doc__, re.MULTILINE)
    methods = [name for name, member in vars(WriteFailures).items() if callable(member)]
    assert methods == ["__init__", *listed]


def test_a_failed_sync_gives_up_no_writes_whose_commit_has_not_begun():
    failures = WriteFailures()
    failures.sync_failed(may_give_up=True)
    assert failures.fate is WriteFate.COMMIT


def test_the_released_members_of_an_open_file_reach_the_same_state():
    file = OpenFile(1)
    file.base_version = 3
    file.note_own_change()
    file.guard_writes()
    assert file.fate is file.failures.fate is WriteFate.GUARDED
    assert file.failures.base_version == 4
    file.forget_failures()
    assert file.base_version is None


@pytest.mark.parametrize("case", ["reconnects", "was journaled", "has a rival"])
async def test_the_version_of_a_lost_change_guards_no_later_write(case):
    """The view keeps a lost change until the next session opens. A rival can reuse its version."""
    leader = new_leader()
    leader.delegates = True
    async with filesystem(leader, delegate=True, flush=False) as fs:
        fs.session.set_reintegrator(None)
        attr, handle = await fs.create(ROOT_INO, b"f", 0o644)
        await fs.write(handle, 0, b"old")
        await fs.fsync(handle)
        await trio.sleep(1)
        fs.rpc.lose_answer = 1.0
        fs.rpc.lose_request = float(case != "was journaled")
        await fs.write(handle, 0, b"lost")
        await fs.flush(handle)
        await trio.sleep(0.2)
        fs.rpc.lose_answer = 0.0
        fs.rpc.lose_request = 1.0
        fs.session._state.lose("the leader has revoked its lease")
        leader.revoke(VOLUME)
        leader.chunks.broken = True
        leader.chunks.delay = 20
        with pytest.raises(FsError, match="the session was lost"):
            await fs.write(handle, 0, b"refused")
        await fs.write(handle, 0, b"w" * LARGE)

        async def reconnect():
            await trio.sleep(1)
            fs.rpc.lose_request = 0.0

        async with trio.open_nursery() as nursery:
            if case == "reconnects":
                nursery.start_soon(reconnect)
            with pytest.raises(FsError):
                await fs.fsync(handle)
        leader.chunks.broken = False
        leader.chunks.delay = 0.001
        if case == "has a rival":
            async with filesystem(leader, seed=1) as rival:
                theirs = await rival.open(attr.ino, writable=True)
                await rival.write(theirs, 0, b"new")
                await rival.fsync(theirs)
        fs.rpc.lose_request = 0.0
        await trio.sleep(120)
        async with filesystem(leader, seed=2, mode="ro") as reader:
            expected = b"new" if case == "has a rival" else b"w" * LARGE
            assert await read_file(reader, attr.ino) == expected


async def fail_fsync_between_sessions(leader, fs, journaled):
    """Lose the session with two changes, of which some have arrived. Then let an `fsync` fail."""
    attr, handle = await fs.create(ROOT_INO, b"f", 0o644)
    await fs.write(handle, 0, b"old")
    await fs.fsync(handle)
    await trio.sleep(1)
    fs.rpc.lose_answer = 1.0
    for number in range(2):
        fs.rpc.lose_request = float(number >= journaled)
        await fs.write(handle, 0, b"lost%d" % number)
        await fs.flush(handle)
        await trio.sleep(0.2)
    fs.rpc.lose_answer = 0.0
    fs.rpc.lose_request = 1.0
    fs.session.lose("the leader has revoked its lease")
    leader.revoke(VOLUME)
    leader.chunks.broken = True
    with contextlib.suppress(FsError):  # It reports the loss, if the changes are not stranded.
        await fs.write(handle, 0, b"w")
    await fs.write(handle, 0, WRITTEN)
    with pytest.raises(FsError):
        await fs.fsync(handle)
    leader.chunks.broken = False
    return attr.ino


@pytest.mark.parametrize("rival_writes", [0, 1, 2])
@pytest.mark.parametrize("journaled", [0, 1])
@pytest.mark.parametrize("reintegrates", [False, True])
async def test_a_write_that_fails_between_sessions_yields_only_to_another_client(
    reintegrates, journaled, rival_writes, caplog
):
    leader = new_leader()
    leader.delegates = True
    async with filesystem(leader, delegate=True, flush=False) as fs:
        if not reintegrates:
            fs.session.set_reintegrator(None)
        ino = await fail_fsync_between_sessions(leader, fs, journaled)
        async with filesystem(leader, seed=1) as rival:
            theirs = await rival.open(ino, writable=True)
            for _ in range(rival_writes):
                await rival.write(theirs, 0, b"newer")
                await rival.fsync(theirs)
        fs.rpc.lose_request = 0.0
        await trio.sleep(120)
        async with filesystem(leader, seed=2, mode="ro") as reader:
            assert await read_file(reader, ino) == (b"newer" if rival_writes else WRITTEN)
        if rival_writes and not reintegrates:
            assert "another client may have changed the file" in caplog.text


@pytest.mark.parametrize("has_rival", [False, True])
async def test_a_write_that_fails_without_a_cached_inode_yields_only_to_another_client(has_rival):
    leader = new_leader()
    async with filesystem(leader, flush=False) as fs:
        ino = await write_file(fs, ROOT_INO, b"f", b"old")
        handle = await fs.open(ino, writable=True)
        leader.checkpoint(VOLUME)
        await fs.session.refresh()
        await trio.sleep(5)
        fs.session.view.nodes.clear()  # Other work has displaced the file's tree node.
        fs.rpc.lose_request = 1.0
        leader.chunks.broken = True
        with mock.patch.object(leader.blobs, "get_many", side_effect=Unreachable("an outage")):
            await fs.write(handle, 0, WRITTEN)
            with pytest.raises(FsError):
                await fs.fsync(handle)
        leader.chunks.broken = False
        if has_rival:
            await Program(leader, fs, handle, None).rival_writes()
        fs.rpc.lose_request = 0.0
        await trio.sleep(120)
        async with filesystem(leader, seed=2, mode="ro") as reader:
            assert await read_file(reader, ino) == (b"new" if has_rival else WRITTEN)
