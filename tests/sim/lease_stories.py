"""Fixed schedules for the hazards of subtree leases, and the steps that they consist of."""

import contextlib
import errno
from unittest import mock

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.filelocks import LockSpec
from dfs.client.paths import resolve
from dfs.client.session.leases.lease_planner import Wish
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.view.freshness import FRESH_SECONDS
from dfs.cluster.map import METADATA
from dfs.errors import FsError
from dfs.metadata.leader.leases.write_lease import SESSION_TIMEOUT
from dfs.testing.client.scenario_subtrees import act_as_older_release
from dfs.volume import entries
from dfs.volume.fsck.check import check
from tests.sim.shared_mounts import mounts, round_trips, together
from tests.unit.client.support import read_file, write_file


async def mkdir(fs, name, parent=ROOT_INO):
    return (await fs.mkdir(parent, name, 0o755)).ino


def subtrees(fs):
    return fs.session._holder.subtrees


async def lease(fs, root, *, write=True):
    """Make a session request this lease now."""
    await fs.session.refresh()
    for _ in range(40):
        subtrees(fs).wish = Wish(root, write)
        subtrees(fs)._wake()
        await trio.sleep(0.1)
        if root in subtrees(fs).own:
            return
    raise AssertionError("the lease was not granted")


async def lease_volume(fs):
    """Work until a session has the write lease on `/`."""
    fs.session._holder._delegate = True
    for _ in range(100):
        await fs.setattr(ROOT_INO, mode=0o755)
        await trio.sleep(0.1)
        if fs.session.has_volume_lease:
            return
    raise AssertionError("the lease was not granted")


@contextlib.asynccontextmanager
async def two_directories(*modes):
    """Mounts that request no leases by themselves, and the directories /a and /b.

    The mounts end as in a crash, because an orderly unmount would wait for the story's faults.
    """
    failure = None
    with trio.CancelScope() as scope:
        async with mounts("rw", *(modes or ("rw",))) as (world, *found):
            for fs in found:
                subtrees(fs)._ask = fs.session._holder._delegate = False
            a, b = await mkdir(found[0], b"a"), await mkdir(found[0], b"b")
            try:
                yield world, a, b, *found
            except AssertionError as e:
                failure = e
            scope.cancel()
            await trio.lowlevel.checkpoint()
    if failure is not None:
        raise failure


@contextlib.contextmanager
def lingering():
    """Batches stay with their holder unless something needs them."""
    with (
        mock.patch("dfs.client.session.commit.write_lease.LINGER", 60),
        mock.patch("dfs.client.session.commit.write_lease.WITNESSED_LINGER", 60),
    ):
        yield


async def sync_through_witnesses(fs, directory):
    """Sync until the intent log is in use."""
    for _ in range(50):
        before = fs.session.statistics()["intents"]
        await fs.mknod(directory, b"warm%f" % trio.current_time(), 0o644)
        await fs.session.sync()
        if fs.session.statistics()["intents"] > before:
            return await fs.session.commit_pending()
        await trio.sleep(0.1)
    raise AssertionError("no witnesses")


async def mark(fs):
    args = (fs.session.volume, entries.BARRIER)
    return await fs.session._state.router.ask("vol.mark", args, timeout=5)


async def require_consistent(fs):
    await fs.session.refresh()
    await fs.session.commit_pending()
    content = await fs.session.read(lambda txn: list(txn.view.scan()))
    assert not check(content, fs.session.params["salt"]).problems, "the volume is inconsistent"


def leader_of(world, fs):
    nodes = world.nodes(METADATA)
    return next(node for node in nodes if node.homes.leads(fs.session.volume))


@contextlib.contextmanager
def deaf(fs):
    """The session's long polls pause, so its view learns only from its own requests."""
    watcher, resume = fs.session._watcher, trio.Event()
    real = watcher._poll

    async def poll(wait, **options):
        if wait:
            await resume.wait()
        return await real(wait, **options)

    with mock.patch.object(watcher, "_poll", poll):
        yield
    resume.set()


async def stat_of_a_leased_root():
    async with two_directories() as (_, a, _b, holder, other):
        await lease(holder, a)
        with lingering():
            await holder.setattr(a, mode=0o700)
            await trio.sleep(FRESH_SECONDS + 0.1)
            assert (await other.getattr(a)).mode == 0o700, "stale"
        assert a in subtrees(holder).own


async def names_that_a_holder_has_just_changed():
    async with two_directories() as (_, a, _b, holder, other):
        await holder.mknod(a, b"old", 0o644)
        await lease(holder, a)
        with lingering():
            await other.list(a)
            await holder.rename(a, b"old", a, b"new")
            assert [name for name, _, _ in await other.list(a)] == [b"new"], "stale"
            await holder.unlink(a, b"new")
            assert await other.find(a, b"new") is None, "stale"


async def path_and_listing_across_leases():
    async with two_directories() as (_, a, b, holder, other):
        file = (await holder.mknod(a, b"file", 0o644)).ino
        await holder.link(file, b, b"link")
        await lease(holder, a)
        with lingering():
            for mode in (0o600, 0o640):
                await holder.setattr(file, mode=mode)
                assert (await resolve(other, b"/b/link")).mode == mode, "stale"
                await holder.setattr(file, mode=mode + 1)
                assert [attr.mode for _, _, attr in await other.list(b)] == [mode + 1], "stale"


async def changes_above_a_lease():
    async with two_directories() as (_, a, _b, holder, other):
        inner = await mkdir(holder, b"inner", a)
        await lease(holder, inner)
        await mkdir(other, b"sibling", a)
        assert await round_trips(resolve(holder, b"/a/inner")) == 0
        await other.setattr(a, mode=0o700)
        assert (await holder.lookup(ROOT_INO, b"a")).mode == 0o700, "stale"
        await lease(holder, inner)
        await other.rename(ROOT_INO, b"a", ROOT_INO, b"archived")
        assert await holder.find(ROOT_INO, b"a") is None, "stale"


async def lookup_before_the_grant_is_known():
    async with two_directories() as (_, a, _b, holder, other):
        await lease(holder, a)
        with lingering(), deaf(other):
            await trio.sleep(0.6)
            await other.find(a, b"new")  # This flush is recent enough for a mere stat.
            holder.session._state.own_leases.release(subtrees(holder).own[a])
            await trio.sleep(0.1)
            await other.session.refresh()
            await lease(holder, a)
            await holder.mknod(a, b"new", 0o644)
            assert await other.find(a, b"new"), "stale"


async def lookup_outside_the_own_lease():
    async with two_directories() as (_, a, b, holder, other):
        await lease(holder, a)
        await lease(other, b)
        await holder.session.refresh()
        with lingering():
            await other.mknod(b, b"new", 0o644)
            assert await holder.find(b, b"new"), "stale"


async def partitioned_reader():
    async with two_directories("ro") as (world, a, _b, writer, reader):
        await lease(reader, a, write=False)
        world.network.isolate("client1")
        await writer.mknod(a, b"new", 0o644)  # waits for the revocation
        with trio.move_on_after(1):
            assert await reader.find(a, b"new"), "stale"
        world.network.heal()


async def write_below_a_read_lease():
    async with two_directories("ro") as (_, a, _b, writer, reader):
        await lease(reader, a, write=False)
        await writer.mknod(a, b"new", 0o644)
        assert await reader.find(a, b"new"), "stale"


async def deposed_leader():
    async with two_directories("ro") as (world, a, _b, writer, reader):
        await reader.session.refresh()
        number = leader_of(world, writer).homes._number
        old = f"m{number}"
        with deaf(reader):
            await trio.sleep(0.6)
            for other in {"m1", "m2", "m3", "client0"} - {old}:
                world.network.block(old, other)
                world.network.block(other, old)
            writer.session._state.router.leader = None
            await writer.mknod(a, b"new", 0o644)
            reader.session._state.router.leader = number
            assert await reader.find(a, b"new"), "stale"


async def older_client():
    async with two_directories("ro") as (_, a, _b, holder, older):
        await lease(holder, a)
        act_as_older_release(older.session)
        with lingering():
            await holder.mknod(a, b"new", 0o644)
            assert await older.find(a, b"new"), "stale"


async def replica_of_an_older_release():
    with mock.patch("dfs.metadata.leader.dispatch.lease_handlers.FEATURES", ()):
        async with two_directories() as (_, a, _b, holder, _other):
            subtrees(holder).wish = Wish(a, True)
            await trio.sleep(2)
            await holder.mknod(a, b"wakes the commit task", 0o644)
            await trio.sleep(1)
            assert subtrees(holder).wish is None
            assert not subtrees(holder).own, "granted"


async def commit_that_misses_the_grant():
    async with two_directories() as (_, a, _b, holder, other):
        with lingering(), deaf(other):
            await trio.sleep(0.6)
            await other.session.refresh()
            await lease(holder, a)
            await holder.mknod(a, b"name", 0o644)
            with contextlib.suppress(FsError):
                await other.mknod(a, b"name", 0o644)
                raise AssertionError("created twice")


async def overlapping_requests(move):
    """A session requests /a/inner from a view that predates a grant, or a move below a lease."""
    async with two_directories() as (_, a, b, holder, other):
        inner = await mkdir(holder, b"inner", a)
        if move:
            await lease(holder, inner)
        with deaf(other):
            await trio.sleep(0.6)
            await other.session.refresh()
            if move:
                await holder.rename(ROOT_INO, b"a", b, b"a")
            else:
                await lease(holder, a)
            subtrees(other).wish = Wish(b if move else inner, True)
            await subtrees(other).request()
        assert not subtrees(other).own, "the leases overlap"


async def request_that_misses_a_grant():
    await overlapping_requests(move=False)


async def request_that_misses_a_move():
    await overlapping_requests(move=True)


async def directory_that_is_leased_later():
    async with two_directories() as (_, a, b, holder, other):
        await lease(other, b)
        await other.find(a, b"new")
        await lease(holder, a)
        with lingering():
            await holder.mknod(a, b"new", 0o644)
            assert await other.find(a, b"new"), "stale"


async def directory_that_leaves_a_lease():
    async with two_directories() as (_, a, b, holder, other):
        await lease(holder, a)
        inner = await mkdir(holder, b"inner", a)
        await holder.rename(a, b"inner", b, b"inner")
        await other.session.refresh()
        with lingering():
            await holder.mknod(inner, b"new", 0o644)
            assert await other.find(inner, b"new"), "stale"


async def link_that_becomes_the_primary_name():
    async with two_directories("ro") as (_, a, b, writer, reader):
        ino = await write_file(writer, a, b"primary", b"old")
        await writer.link(ino, b, b"link")
        await lease(reader, b, write=False)
        await writer.unlink(a, b"primary")
        await trio.sleep(0.6)
        handle = await writer.open(ino, writable=True)
        with deaf(reader):
            await trio.sleep(0.6)
            await writer.write(handle, 0, b"new")
            await writer.release(handle)
            assert await read_file(reader, ino) == b"new", "stale"


async def orphan_in_a_removed_directory():
    async with two_directories() as (_, a, _b, holder, other):
        inner = await mkdir(holder, b"inner", a)
        ino = await write_file(holder, inner, b"file", b"old")
        theirs, ours = await other.open(ino), await holder.open(ino, writable=True)
        await lease(holder, a)
        await holder.unlink(inner, b"file")
        await holder.rmdir(a, b"inner")
        await holder.session.commit_pending()
        await trio.sleep(0.3)
        with lingering():
            await holder.write(ours, 0, b"new")
            await holder.flush(ours)
            await trio.sleep(FRESH_SECONDS + 0.1)
            assert bytes(await other.read(theirs, 0, 3)) == b"new", "stale"


async def crosswise_renames():
    async with two_directories() as (_, a, b, first, second):
        await lease(first, a)
        await lease(second, b)
        await first.mknod(a, b"x", 0o644)
        await second.mknod(b, b"y", 0o644)
        await together(first.session.refresh(), second.session.refresh())
        with trio.move_on_after(1) as waited:
            await together(first.rename(a, b"x", b, b"x"), second.rename(b, b"y", a, b"y"))
        assert not waited.cancelled_caught, "deadlock"
        await require_consistent(first)


async def validated_commit_after_a_local_one():
    async with two_directories() as (world, a, b, holder, other):
        await lease(holder, a)
        with lingering():
            await holder.mknod(a, b"first", 0o644)
            with mock.patch.object(holder.session._committer, "_send_batch", stall):
                with trio.move_on_after(1):
                    await holder.mknod(b, b"second", 0o644)
                world.network.isolate("client0")
                await trio.sleep(SESSION_TIMEOUT + 1)
                found = [bool(await other.find(*name)) for name in ((a, b"first"), (b, b"second"))]
        assert found != [False, True], "reordered"


async def stall(*_):
    await trio.sleep_forever()


async def sync_during_a_validated_commit():
    async with two_directories() as (_, a, b, holder, other):
        await lease(holder, a)
        await sync_through_witnesses(holder, a)
        committer, held_back = holder.session._committer, trio.Event()
        send = committer._send

        async def late(request, batch=None):
            await held_back.wait()
            return await send(request, batch)

        async def meanwhile():
            await trio.sleep(0.1)
            await holder.mknod(a, b"local", 0o644)
            with trio.move_on_after(0.5):
                await holder.session.sync()
            await mark(other)  # replays the witnesses' intents
            held_back.set()

        async def validated():
            try:
                await holder.mknod(b, b"validated", 0o644)
            except FsError as e:
                raise AssertionError("overtaken") from e

        with mock.patch.object(committer, "_send", late):
            await together(validated(), meanwhile())


async def two_holders_that_sync_and_die():
    async with two_directories("rw", "ro") as (world, a, b, first, second, reader):
        for fs, root in ((first, a), (second, b)):
            await lease(fs, root)
        for fs, root in ((first, a), (second, b), (first, a)):
            await sync_through_witnesses(fs, root)
        with lingering():
            for fs, root in ((first, a), (second, b)):
                await fs.mknod(root, b"synced", 0o644)
                await fs.session.sync()
            world.network.isolate("client0")
            world.network.isolate("client1")
            await mark(reader)
            await reader.session._holder.refresh()
            find = reader.namespace.find
            found = await reader.session.peek(lambda txn: [find(txn, d, b"synced") for d in (a, b)])
            assert all(found), "lost"


async def replay_within_a_batch():
    async with two_directories() as (_, a, _b, holder, other):
        await lease(holder, a)
        await sync_through_witnesses(holder, a)
        with lingering():
            await write_file(holder, a, b"synced", b"data")
            await holder.session.sync()
            await write_file(holder, a, b"later", b"more data")
            await mark(other)
            await holder.session.commit_pending()
        await require_consistent(other)
        assert await holder.statfs() == await other.statfs()


async def checkpoint_beside_pending_changes():
    async with two_directories() as (_, a, b, holder, other):
        await lease(holder, a)
        with lingering():
            await holder.setattr(a, mode=0o700)
            await other.mknod(b, b"foreign", 0o644)
            await mark(other)
            await trio.sleep(1)
            assert holder.session.view.root_seq > 0
            assert (await holder.getattr(a)).mode == 0o700, "lost"


async def successor_of_a_holder_with_two_leases():
    async with two_directories() as (world, a, b, holder, other):
        await lease(holder, a)
        await lease(holder, b)
        recovery = SessionRecovery()
        recovery.predecessors = (holder.session._state.nonce,)
        world.network.isolate("client0")
        async with world.filesystem(world.connect("heir"), "v", succession=recovery) as successor:
            assert subtrees(successor).own.keys() == {a, b}, "lost"
        await require_consistent(other)


async def try_lock(fs, handle):
    try:
        await fs.lock(handle, LockSpec(1), wait=False)
    except FsError as e:
        if e.errno != errno.EAGAIN:
            raise
        return False
    return True


async def lock_of_another_session_in_a_lease():
    async with two_directories() as (_, a, _b, holder, other):
        free, taken = [await write_file(holder, a, name, b"") for name in (b"free", b"taken")]
        assert await try_lock(other, await other.open(taken, writable=True))
        await lease(holder, a)
        assert await try_lock(holder, await holder.open(free, writable=True))
        assert not await try_lock(holder, await holder.open(taken, writable=True)), "two owners"


async def lock_that_only_the_holder_knows():
    async with two_directories() as (_, a, _b, holder, other):
        first, second = [await write_file(holder, a, name, b"") for name in (b"first", b"second")]
        await lease(holder, a)
        assert await try_lock(holder, await holder.open(first, writable=True))
        assert holder.session.locks.answers_locally(second)
        assert await try_lock(holder, await holder.open(second, writable=True))
        assert not await try_lock(other, await other.open(second, writable=True)), "two owners"


async def lock_that_guards_another_file():
    async with two_directories() as (_, a, b, holder, other):
        guard, data = (
            await write_file(holder, b, b"lock", b""),
            await write_file(holder, a, b"f", b"1"),
        )
        await lease(holder, a)
        ours, theirs = (
            await holder.open(guard, writable=True),
            await other.open(guard, writable=True),
        )
        reading = await other.open(data)
        with lingering():
            assert await try_lock(holder, ours)
            handle = await holder.open(data, writable=True)
            await holder.write(handle, 0, b"2")
            await holder.release(handle)
            await holder.unlock(ours, LockSpec(1))
            await other.lock(theirs, LockSpec(1))
            assert bytes(await other.read(reading, 0, 1)) == b"2", "stale"


STORIES = {
    "never_flushed": (stat_of_a_leased_root, "stale"),
    "early_echo": (stat_of_a_leased_root, "stale"),
    "checked_once": (lookup_before_the_grant_is_known, "stale"),
    "leased_everywhere": (lookup_outside_the_own_lease, "stale"),
    "never_expires": (partitioned_reader, "stale"),
    "readers_ignored": (write_below_a_read_lease, "stale"),
    "look_unconfirmed": (deposed_leader, "stale"),
    "old_watch_passes": (older_client, "stale"),
    "grant_is_no_write": (commit_that_misses_the_grant, "created twice"),
    "table_ignored": (request_that_misses_a_grant, "the leases overlap"),
    "moves_ignored": (request_that_misses_a_move, "the leases overlap"),
    "old_coverage": (directory_that_is_leased_later, "stale"),
    "own_lease_kept": (directory_that_leaves_a_lease, "stale"),
    "link_moves_unseen": (link_that_becomes_the_primary_name, "stale"),
    "stale_names": (names_that_a_holder_has_just_changed, "stale"),
    "one_flush": (path_and_listing_across_leases, "stale"),
    "path_unprotected": (changes_above_a_lease, "stale"),
    "orphans_drift": (orphan_in_a_removed_directory, "stale"),
    "recall_in_slot": (crosswise_renames, "deadlock"),
    "old_replica_ignored": (replica_of_an_older_release, "granted"),
    "overtakes": (validated_commit_after_a_local_one, "reordered"),
    "intent_past_gate": (sync_during_a_validated_commit, "overtaken"),
    "one_log": (two_holders_that_sync_and_die, "lost"),
    "one_replayed": (two_holders_that_sync_and_die, "lost"),
    "charged_twice": (replay_within_a_batch, "inconsistent"),
    "pending_dropped": (checkpoint_beside_pending_changes, "lost"),
    "heir_gets_one": (successor_of_a_holder_with_two_leases, "lost"),
    "all_lent": (lock_of_another_session_in_a_lease, "two owners"),
    "lock_without_recall": (lock_that_only_the_holder_knows, "two owners"),
    "unlock_overtakes": (lock_that_guards_another_file, "stale"),
}
