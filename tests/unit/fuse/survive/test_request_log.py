"""The requests that a killed mount process leaves in the handoff log, and their replay."""

import contextlib
import errno
import os
from types import SimpleNamespace
from unittest import mock

import pytest
import trio

from dfs.client.session.recovery import SessionRecovery
from dfs.fuse import protocol as wire
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.coherence import RecoveryHooks
from dfs.fuse.protocol import Opcode
from dfs.fuse.survive.handle_log import LoggedHandles
from dfs.fuse.survive.handoff_log import HandoffLog, HandoffLogFull
from dfs.fuse.survive.inode_log import LoggedInodes
from dfs.fuse.survive.record_kinds import RecordKind
from dfs.fuse.survive.request_log import LoggedRequestBuffer, TracedChanges
from dfs.fuse.survive.session_log import LoggedSessions
from dfs.system import linux
from tests.unit.client.support import filesystem, new_leader, read_file, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers


@pytest.fixture
def file():
    fd = linux.memfd_create("handoff")
    yield fd
    os.close(fd)


def request_buffer(handoff):
    return LoggedRequestBuffer(handoff, LoggedHandles(handoff, int, 1))


def retrying_threads(file):
    return HandoffLog(file).numbers(RecordKind.RETRYING_THREAD)


def arrive(requests, unique, opcode=Opcode.OPEN):
    """A request is read."""
    wire.HEAD.pack_into(requests.buffer, 0, wire.HEAD.size, opcode, unique, 1, 0, 0, 0, 0)


def test_only_a_mount_that_this_release_has_started_is_withheld_from_older_ones(file):
    def version():  # Releases before 0.4 accept only 1.
        return memoryview(os.pread(file, 16, 0)).cast("Q")[1]

    requests = request_buffer(HandoffLog(file))
    assert version() == 1
    requests.agreed(agreement := wire.InitAgreement(40, wire.InitFeature.DONT_MASK))
    assert version() == 2
    assert request_buffer(HandoffLog(file)).agreement == agreement


async def test_a_handle_that_never_reached_the_kernel_is_closed(file):
    handoff = HandoffLog(file)
    inodes = LoggedHandles(handoff, lambda: requests.current, 0)
    requests = LoggedRequestBuffer(handoff, inodes)
    arrive(requests, 4)
    inodes.opened(1, 77, os.O_RDWR)
    requests.answered(4)
    arrive(requests, 6)
    inodes.opened(2, 77, os.O_RDWR)  # and then it was killed

    handoff = HandoffLog(file)
    requests = request_buffer(handoff)
    closed = []

    async def release(number):
        closed.append(number)

    requests.restore(SimpleNamespace(release=release))
    (left,) = requests.inherited()

    async def handler(_head, _body):
        assert not closed  # or the file might be gone before it is opened again
        return b"answer"

    head = wire.HEAD.unpack_from(left)
    assert await requests.replay(handler, head, memoryview(b"")) == b"answer"
    assert closed == [2]


async def test_a_new_inode_is_recorded_for_its_request_after_another_was_read(file):
    handoff = HandoffLog(file)
    requests = request_buffer(handoff)
    arrive(requests, 4, Opcode.MKDIR)
    requests.park(wire.HEAD.size, trio.lowlevel.current_task())
    arrive(requests, 6)
    requests.note_inode(99)
    assert [n for n, _ in handoff.records(RecordKind.REQUEST_INODE)] == [4]
    requests.answered(4)
    requests.note_inode(100)
    assert [n for n, _ in handoff.records(RecordKind.REQUEST_INODE)] == [6]


async def test_a_task_keeps_its_request_when_it_answers_another_one(file):
    requests = request_buffer(HandoffLog(file))
    arrive(requests, 4, Opcode.WRITE)
    requests.park(wire.HEAD.size, trio.lowlevel.current_task())
    arrive(requests, 6, Opcode.FSYNC)
    requests.park(wire.HEAD.size)
    requests.answered(6)
    assert requests.current == 4


async def test_a_thread_that_got_estale_does_not_get_it_again_after_a_restart(file):
    """The kernel repeats a lookup only once, so the program would see a second ESTALE."""
    leader = new_leader()
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        ino = await write_file(fs, 1, b"f", b"x")
        caller = SimpleNamespace(pid=7, uid=0)

        async def process():
            """Serve, and find that the file was changed elsewhere."""
            requests = request_buffer(HandoffLog(file))
            operations = handlers(
                fs,
                RecordingInvalidator(),
                cache={"hooks": RecoveryHooks(on_retry=requests.note_retry)},
            )
            requests.restore(operations)
            await operations.lookup(1, b"f", caller)
            await other.setattr(ino, mode=0o600)
            await fs.session.refresh()
            return requests, operations

        requests, operations = await process()
        arrive(requests, 4)
        with pytest.raises(FUSEError) as caught:
            await operations.open(ino, os.O_RDONLY, caller)
        assert caught.value.errno == errno.ESTALE
        requests.answered(4)

        requests, operations = await process()  # the other one was killed
        arrive(requests, 6)
        assert (await operations.open(ino, os.O_RDONLY, caller)).fh
        assert retrying_threads(file) == [7]  # the process may die before it answers
        requests.answered(6)
        assert retrying_threads(file) == []


def test_a_session_with_changes_stays_a_predecessor_through_many_restarts(file):
    handoff = HandoffLog(file)
    first = LoggedSessions(handoff, SessionRecovery())
    first.before_open(b"owner")
    first.after_open([])
    for n in range(9):  # each is killed before it serves
        assert b"owner" in LoggedSessions(handoff, SessionRecovery()).predecessors
        LoggedSessions(handoff, SessionRecovery()).before_open(b"%d" % n)
    assert LoggedSessions(handoff, SessionRecovery()).predecessors[0] == b"8"


CALLER = SimpleNamespace(pid=7, uid=0, gid=0)


@contextlib.asynccontextmanager
async def process(leader, file, seed, *, delegate=False):
    """Start the successor of the processes that have written to the log."""
    handoff = HandoffLog(file)
    sessions = LoggedSessions(handoff, SessionRecovery())
    options = {"flush": False, "delegate": delegate, "succession": sessions}
    async with filesystem(leader, seed=seed, **options) as fs:
        requests = request_buffer(handoff)
        changes = TracedChanges(handoff, requests)
        fs.files.dirty.recorder = changes
        fs.session.set_change_recorder(changes)
        inodes = LoggedInodes(handoff, fs)
        hooks = RecoveryHooks(on_pin=inodes.note_pin)
        requests.restore(
            handlers(
                fs, RecordingInvalidator(), cache={"hooks": hooks}, on_target=requests.note_inode
            )
        )

        def resolved(complete):
            requests.resolve(sessions.last_commit, complete=complete, redone=changes.redone)
            sessions.take_ownership()

        await changes.restore(fs, sessions.last_commit, resolved)
        sessions.finish_recovery()
        await inodes.repin(requests.operations.cache)
        yield requests, requests.operations


@pytest.mark.parametrize("delegate", [False, True])
@pytest.mark.parametrize("arrived", [True, False])
async def test_an_unanswered_success_is_recognized_although_the_name_was_reused(
    file, arrived, delegate
):
    """Otherwise the creator of a lock file would get an error, and the lock would have no owner."""
    leader = new_leader()
    leader.delegates = delegate
    made = []

    async def make(operations):
        entry = await operations.mkdir(1, b"a", 0o755, CALLER)
        made.append(entry.st_ino)
        return b""

    async with process(leader, file, 1, delegate=delegate) as (requests, operations):
        arrive(requests, 4, Opcode.MKDIR)
        if not arrived:
            operations._fs.rpc.lose_request = 1.0
        with contextlib.suppress(FUSEError), trio.move_on_after(2):  # and it is killed
            await make(operations)
    async with process(leader, file, 2, delegate=delegate) as (requests, operations):
        if arrived:  # others have moved it, and made another one
            await operations._fs.rename(1, b"a", 1, b"moved")
            await operations._fs.mkdir(1, b"a", 0o700)
        head = wire.RequestHeader(0, Opcode.MKDIR, 4, 1, 0, 0, 7, 0)
        body = memoryview(wire.MKDIR_IN.pack(0o755, 0) + b"a\0")

        async def handler(*_):
            return await make(operations)

        answer = await requests.replay(handler, head, body)
        if arrived:
            moved = await operations.lookup(1, b"moved", CALLER)
            assert wire.ENTRY_OUT.unpack_from(answer)[0] == moved.st_ino
        else:
            assert (await operations.lookup(1, b"a", CALLER)).st_ino == made[-1]
        requests.answered(4)
        assert not [*HandoffLog(file).records(RecordKind.REQUEST_PROGRESS)]


REMOVALS = {
    Opcode.RMDIR: (b"a\0", lambda o: o.rmdir(1, b"a", CALLER)),
    Opcode.RENAME2: (
        wire.RENAME2_IN.pack(1, 0) + b"a\0b\0",
        lambda o: o.rename(1, b"a", 1, b"b", 0, CALLER),
    ),
}


@pytest.mark.parametrize("opcode", REMOVALS)
@pytest.mark.parametrize("arrived", [True, False])
async def test_only_one_of_two_racing_removals_of_a_name_succeeds(file, arrived, opcode):
    """Otherwise two programs that claim a job by a rename would both do it."""
    leader = new_leader()
    body, remove = REMOVALS[opcode]
    async with process(leader, file, 1) as (requests, operations):
        await operations.mkdir(1, b"a", 0o755, CALLER)
        arrive(requests, 4, opcode)
        if not arrived:
            operations._fs.rpc.lose_request = 1.0
        with contextlib.suppress(FUSEError), trio.move_on_after(2):  # and it is killed
            await remove(operations)
    async with process(leader, file, 2) as (requests, operations):
        if not arrived:
            await operations._fs.rename(1, b"a", 1, b"taken")  # by another client

        async def handler(*_):
            await remove(operations)
            return b""

        work = requests.replay(
            handler, wire.RequestHeader(0, opcode, 4, 1, 0, 0, 7, 0), memoryview(body)
        )
        if arrived:
            assert await work == b""
        else:
            with pytest.raises(FUSEError) as e:
                await work
            assert e.value.errno == errno.ENOENT


@pytest.mark.parametrize("opcode", REMOVALS)
@pytest.mark.parametrize("handled", [True, False])
async def test_a_removal_without_a_known_inode_succeeds_only_if_it_was_first(file, handled, opcode):
    """The process dies before it calls the handler, or has never looked the name up."""
    leader = new_leader()
    body, remove = REMOVALS[opcode]
    async with process(leader, file, 1) as (requests, operations):
        await operations._fs.mkdir(1, b"a", 0o755)
        arrive(requests, 4, opcode)
        if handled:
            await remove(operations)
    async with process(leader, file, 2) as (requests, operations):
        head = wire.RequestHeader(0, opcode, 4, 1, 0, 0, 7, 0)
        work = requests.replay(lambda *_: remove(operations), head, memoryview(body))
        if handled:
            await operations._fs.mkdir(1, b"a", 0o755)  # as another client would
            assert await work == b""
            assert await operations._fs.find(1, b"a")
        else:
            await operations._fs.rename(1, b"a", 1, b"b")
            with pytest.raises(FUSEError) as e:
                await work
            assert e.value.errno == errno.ENOENT


@pytest.mark.parametrize("delegate", [False, True])
@pytest.mark.parametrize("ours", [True, False])
async def test_a_replayed_xattr_create_fails_only_if_another_client_was_first(file, ours, delegate):
    leader = new_leader()
    leader.delegates = delegate

    async def create(operations):
        operations.xattrs = True
        await operations.setxattr(1, b"user.lock", b"held", CALLER, os.XATTR_CREATE)
        return b""

    async with process(leader, file, 1, delegate=delegate) as (requests, operations):
        if not ours:
            await operations._fs.setxattr(1, b"user.lock", b"held")
            await operations._fs.session.sync()
        arrive(requests, 4, Opcode.SETXATTR)
        with contextlib.suppress(FUSEError):  # the process is killed before it answers
            await create(operations)
    async with process(leader, file, 2, delegate=delegate) as (requests, operations):
        head = wire.RequestHeader(0, Opcode.SETXATTR, 4, 1, 0, 0, 7, 0)
        work = requests.replay(lambda *_: create(operations), head, memoryview(b""))
        if ours:
            assert await work == b""
        else:
            with pytest.raises(FUSEError) as e:
                await work
            assert e.value.errno == errno.EEXIST


async def test_a_retried_open_gets_its_file_after_a_restart(file):
    """The kernel tries once more only: if the file is gone by then, programs get ESTALE."""
    leader = new_leader()
    async with process(leader, file, 1) as (_, operations):
        await write_file(operations._fs, 1, b"f", b"content")
        operations.cache.pins.open_failed()  # an open by a program
        ino = (await operations.lookup(1, b"f", CALLER)).st_ino
    async with process(leader, file, 2) as (_, operations):  # the first one was killed
        async with filesystem(leader, seed=9) as other:
            await other.unlink(1, b"f")
        await operations._fs.session.refresh()
        info = await operations.open(ino, os.O_RDONLY, CALLER)
        assert bytes(await operations.read(info.fh, 0, 100)) == b"content"
        await operations.cache.pins.unpin_all()
        assert not [*HandoffLog(file).records(RecordKind.RETRY_PIN)]


class Killed(BaseException):
    pass


APPEND = (
    wire.RequestHeader(0, Opcode.WRITE, 4, 1, 0, 0, 7, 0),
    memoryview(wire.WRITE_IN.pack(1, 0, 4, 0, 0, os.O_WRONLY | os.O_APPEND, 0) + b"line"),
)


async def appender(operations, ino):
    """A handler for `APPEND`."""
    handle = (await operations.open(ino, os.O_WRONLY | os.O_APPEND, CALLER)).fh

    async def handler(*_):
        return wire.WRITE_OUT.pack(await operations.write(handle, 0, b"line"))

    return handler


@pytest.mark.parametrize("moment", ["read", "before the copy", "after the copy", "done"])
@pytest.mark.parametrize("kills", [1, 2])
async def test_an_interrupted_append_succeeds_once_beside_another_client(file, moment, kills):
    def put(handoff, kind, *record, put=HandoffLog.put):
        if (kind, moment) == (RecordKind.WRITE, "before the copy"):
            raise Killed
        put(handoff, kind, *record)
        if (kind, moment) == (RecordKind.WRITE, "after the copy"):
            raise Killed

    leader = new_leader()
    async with filesystem(leader, seed=9) as other:
        ino = await write_file(other, 1, b"f", b"")
        for seed in range(kills):
            async with process(leader, file, seed) as (requests, operations):
                handler = await appender(operations, ino)
                arrive(requests, 4, Opcode.WRITE)
                with pytest.MonkeyPatch.context() as patch, contextlib.suppress(Killed):
                    patch.setattr(HandoffLog, "put", put)
                    if moment != "read":
                        await (requests.replay(handler, *APPEND) if seed else handler())
        async with process(leader, file, kills) as (requests, operations):
            answer = await requests.replay(await appender(operations, ino), *APPEND)
            assert answer == wire.WRITE_OUT.pack(4)
            await operations._fs.shut_down()
        assert await read_file(other, ino) == b"line"


@pytest.mark.parametrize("earlier", [0, 1])
async def test_an_append_without_a_copy_is_not_replayed(file, earlier, monkeypatch, caplog):
    """The log refused this append, or an earlier one, so only a commit can have the data."""

    def put(handoff, kind, *record, put=HandoffLog.put):
        if kind == RecordKind.WRITE:
            raise HandoffLogFull
        put(handoff, kind, *record)

    monkeypatch.setattr(HandoffLog, "put", put)
    leader = new_leader()
    async with process(leader, file, 1) as (requests, operations):
        ino = await write_file(operations._fs, 1, b"f", b"")
        handler = await appender(operations, ino)
        for unique in (2, 4)[1 - earlier :]:
            arrive(requests, unique, Opcode.WRITE)
            await handler()
        await operations._fs.files.commits.commit_inode(ino)
    async with process(leader, file, 2) as (requests, operations):
        with pytest.raises(FUSEError) as e:
            await requests.replay(await appender(operations, ino), *APPEND)
        assert e.value.errno == errno.EIO
        assert "may have been appended already" in caplog.text


async def test_an_exchange_of_names_from_an_earlier_process_is_replayed_once(file):
    """The process has not looked these names up, because the kernel still had them."""
    leader = new_leader()
    async with process(leader, file, 1) as (requests, operations):
        for name in (b"a", b"b"):
            await operations._fs.mkdir(1, name, 0o755)
        arrive(requests, 4, Opcode.RENAME2)
        await operations.rename(1, b"a", 1, b"b", 2, CALLER)
    async with process(leader, file, 2) as (requests, operations):
        head = wire.RequestHeader(0, Opcode.RENAME2, 4, 1, 0, 0, 7, 0)
        body = memoryview(wire.RENAME2_IN.pack(1, 2) + b"a\0b\0")
        assert await requests.replay(None, head, body) == b""


@pytest.mark.parametrize("opened_again", [False, True])
async def test_a_replay_leaves_the_handle_of_a_request_with_the_same_low_bits(file, opened_again):
    handoff = HandoffLog(file)
    handles = LoggedHandles(handoff, lambda: requests.current, 0)
    requests = LoggedRequestBuffer(handoff, handles)
    arrive(requests, 4)
    handles.opened(1, 77, os.O_RDWR)
    requests.answered(4)
    arrive(requests, 4 + (1 << 33))
    if opened_again:
        handles.opened(2, 77, os.O_RDWR)

    requests, release = request_buffer(HandoffLog(file)), mock.AsyncMock()
    requests.restore(SimpleNamespace(release=release))
    (left,) = requests.inherited()
    await requests.replay(mock.AsyncMock(), wire.HEAD.unpack_from(left), memoryview(b""))
    assert release.await_args_list == [mock.call(2)] * opened_again


async def test_an_append_that_was_taken_back_is_not_confirmed_by_the_next_process(file):
    leader = new_leader()
    async with process(leader, file, 1) as (requests, operations):
        fs = operations._fs
        fs.files.writeback.rights.require()
        ino = await write_file(fs, 1, b"log", b"")
        handle = await fs.open(ino, writable=True)
        operations.cache.appends.opened(handle, ino, is_cached=False)
        arrive(requests, 4, Opcode.WRITE)
        async with fs.handles.file(handle).file.turn:
            with trio.move_on_after(2):  # The process is killed before it replies.
                await fs.append(handle, b"line")
    async with process(leader, file, 2) as (requests, operations):
        head = wire.RequestHeader(0, Opcode.WRITE, 4, ino, 0, 0, 7, 0)
        body = memoryview(wire.WRITE_IN.pack(handle, 0, 4, 0, 0, os.O_APPEND, 0) + b"line")
        with pytest.raises(FUSEError) as caught:
            await requests.replay(mock.AsyncMock(), head, body)
        assert caught.value.errno == errno.EIO
        assert await read_file(operations._fs, ino) == b""
