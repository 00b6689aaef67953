"""Fixed schedules for the hazards of oplocks in shared directories."""

import contextlib
import errno
from unittest import mock

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.filelocks import LockSpec
from dfs.client.session.leases.lease_planner import SharedWish
from dfs.client.session.view.freshness import FRESH_SECONDS
from dfs.errors import FsError
from dfs.metadata.leader.leases.write_lease import SESSION_TIMEOUT
from dfs.volume import entries
from dfs.wire.methods import watch_rpc
from tests.sim.lease_stories import (
    deaf,
    leader_of,
    lease,
    lingering,
    mark,
    mkdir,
    require_consistent,
    subtrees,
    sync_through_witnesses,
    two_directories,
)
from tests.sim.shared_mounts import together
from tests.sim.surviving_mounts import surviving
from tests.unit.client.support import read_file, write_file


async def share(fs, directory):
    """Make a session request this shared lease now."""
    await fs.session.refresh()
    subtrees(fs).wish_for(SharedWish(directory))
    await trio.sleep(0.2)
    assert subtrees(fs).shares(directory), "the lease was not granted"


@contextlib.asynccontextmanager
async def sharing(*modes):
    """`two_directories`, which the first two mounts share. Leases and batches stay until needed."""
    with (
        mock.patch("dfs.client.session.leases.subtree_leases.SHARED_IDLE_TIMEOUT", 600),
        lingering(),
    ):
        async with two_directories("rw", *modes) as (world, a, b, *found):
            await trio.sleep(1)
            for fs in found[:2]:
                await share(fs, a)
                await share(fs, b)
            yield world, a, b, *found


async def succeeds(call, otherwise=errno.EEXIST):
    try:
        await call
    except FsError as e:
        if e.errno != otherwise:
            raise
        return False
    return True


async def creates(fs, directory, name=b"name"):
    return await succeeds(fs.mknod(directory, name, 0o644))


@contextlib.contextmanager
def delayed(owner, method, *, before=0, after=0):
    real = getattr(owner, method)

    async def slow(*args):
        await trio.sleep(before)
        result = await real(*args)
        await trio.sleep(after)
        return result

    with mock.patch.object(owner, method, slow):
        yield


async def later(seconds, call):
    await trio.sleep(seconds)
    return await call


async def overwrite(fs, ino, data):
    handle = await fs.open(ino, writable=True)
    await fs.write(handle, 0, data)
    await fs.flush(handle)
    await fs.release(handle)


def crash_leader(world, fs):
    world.machines[leader_of(world, fs).homes._number - 1].crash()


# ---------------------------------------------------------------------------- one winner


async def pending_create_during_a_failover():
    async with sharing() as (world, a, _b, first, second):
        assert await creates(first, a)
        crash_leader(world, first)
        assert not await creates(second, a), "two winners"


async def grant_of_a_deposed_leader():
    async with sharing() as (world, a, _b, first, second):
        await first.find(a, b"earns trust")
        node, router = leader_of(world, first).homes._number, first.session._state.router
        request = watch_rpc.ClaimRequest(
            first.session.volume,
            first.session.sid,
            have=first.session.view.seq,
            held=(),
            serial=0,
            keys=(),
            confirm=False,
        )
        # A leader that is cut off gives this reply until it notices.
        reply = await router.ask(watch_rpc.CLAIM, request, timeout=1)
        crash_leader(world, first)
        assert await creates(second, a)
        replies, ask = [reply._replace(granted=True)], router.ask

        async def stale(method, *args, **options):
            if method is watch_rpc.CLAIM and replies:
                return replies.pop()
            return await ask(method, *args, **options)

        router.leader = node
        with mock.patch.object(router, "ask", stale):
            assert not await creates(first, a), "two winners"


async def create_long_after_its_lookup():
    async with sharing() as (_, a, _b, first, second):
        assert await first.find(a, b"name") is None
        assert await creates(second, a)
        assert not await creates(first, a), "two winners"


async def slow_batch():
    async with sharing() as (_, a, _b, first, second):
        with delayed(first.session._committer, "_send_batch", before=0.5):
            assert await creates(first, a)
            assert not await creates(second, a), "two winners"


async def slow_grant():
    async with sharing() as (_, a, _b, first, second):
        with delayed(first.session.oplocks, "_send", after=0.5):
            won = await together(creates(first, a), later(0.1, creates(second, a)))
        assert sum(won) == 1, "two winners"


async def slow_mkdir():
    async with sharing() as (_, a, _b, first, second):
        with delayed(first.session._committer, "_send", before=0.5):
            won = await together(succeeds(mkdir(first, b"name", a)), later(0.1, creates(second, a)))
        assert sum(won) == 1, "two winners"


async def interrupted_mkdir():
    async with sharing() as (_, a, _b, first, second):

        async def interrupted():
            with trio.move_on_after(0.1):
                await mkdir(first, b"name", a)

        with delayed(first.session._committer, "_send", before=0.5):
            _, won = await together(interrupted(), later(0.15, creates(second, a)))
            await trio.sleep(1)
        assert (await first.lookup(a, b"name")).is_file == won
        await require_consistent(second)


async def paused_holder():
    async with sharing() as (world, a, _b, first, second):
        with deaf(first):
            await trio.sleep(0.6)
            assert await first.find(a, b"name") is None
            world.network.isolate("client0")
            assert await creates(second, a)  # It waits for the revocation.
            with trio.move_on_after(1):
                assert not await creates(first, a), "two winners"


async def crosswise_renames():
    """Each rename learns from its first oplock that it needs a file under the other's oplock."""
    async with sharing("rw") as (_, a, b, first, second, third):
        await share(third, a)
        await share(third, b)
        x, y = await write_file(third, a, b"x", b""), await write_file(third, b, b"y", b"")
        await together(first.session.refresh(), second.session.refresh())
        with delayed(first.session._follower, "absorb", after=0.01):
            await third.link(x, a, b"also x")
            await third.link(y, b, b"also y")
            with trio.move_on_after(0.9) as waited:
                await together(
                    first.rename(a, b"x", b, b"also y"), second.rename(b, b"y", a, b"also x")
                )
        assert not waited.cancelled_caught, "deadlock"
        await require_consistent(first)


# ---------------------------------------------------------------------------- readers


async def open_after_a_close():
    async with sharing("ro") as (_, a, _b, writer, holder, reader):
        ino = await write_file(writer, a, b"file", b"0")
        for fs, data in ((holder, b"1"), (reader, b"2")):
            await fs.lookup(a, b"file")
            await overwrite(writer, ino, data)
            assert await read_file(fs, ino) == data, "stale"


async def file_that_is_already_open():
    async with sharing() as (_, a, _b, writer, reader):
        ino = await write_file(writer, a, b"file", b"0")
        handle = await reader.open((await reader.lookup(a, b"file")).ino, writable=True)
        await overwrite(writer, ino, b"1")
        await trio.sleep(FRESH_SECONDS + 0.1)
        assert bytes(await reader.read(handle, 0, 1)) == b"1"
        await overwrite(writer, ino, b"2")
        await reader.lock(handle, LockSpec(1))
        assert bytes(await reader.read(handle, 0, 1)) == b"2"


async def hard_link_below_a_read_lease():
    async with sharing("ro") as (_, a, _b, writer, _other, reader):
        ino, outside = await write_file(writer, a, b"file", b"0"), await mkdir(writer, b"outside")
        await writer.link(ino, outside, b"link")
        await lease(reader, outside, write=False)
        await overwrite(writer, ino, b"12")
        assert (await reader.lookup(outside, b"link")).size == 2
        await overwrite(writer, ino, b"123")
        assert [attr.size for _, _, attr in await reader.list(outside)] == [3]


async def listing_and_stat_of_the_directory():
    async with sharing("ro") as (_, a, _b, first, second, reader):
        for n, fs in enumerate((first, second, reader)):
            await creates(first, a, b"listed%d" % n)
            assert len(await fs.list(a)) == 3 * n + 1, "stale"
            await creates(first, a, b"counted%d" % n)
            assert (await fs.lookup(ROOT_INO, b"a")).size == 3 * n + 2, "stale"
            await creates(first, a, b"in the parent%d" % n)
            assert max(attr.size for _, _, attr in await fs.list(ROOT_INO)) == 3 * n + 3, "stale"


async def client_of_release_0_3():
    async with sharing() as (world, a, _b, first, _second):
        await creates(first, a)
        with mock.patch("dfs.client.session.watcher.entries", wraps=entries) as seen:
            seen.REPORTS_LOCKS, seen.KNOWS_OPLOCKS = entries.REPORTS_LOCKS, b"old"
            async with world.filesystem(world.connect("old"), "v") as old:
                subtrees(first).wish_for(SharedWish(a))
                await trio.sleep(1)
                shared = bool(old.session._state.lease_table.shared)
        assert not shared, "still shared"


# ---------------------------------------------------------------------------- the directory


async def replay_within_a_batch():
    async with sharing() as (_, a, _b, holder, other):
        await sync_through_witnesses(holder, a)
        await creates(holder, a, b"synced")
        await holder.session.sync()
        await creates(holder, a, b"later")
        await mark(other)
        await holder.session.commit_pending()
        await require_consistent(other)


async def batches_in_reverse_order(failover=False):
    async with sharing() as (world, a, _b, first, second):
        await creates(first, a, b"earlier")
        await trio.sleep(0.1)
        last = await second.mknod(a, b"later", 0o644)
        await second.session.commit_pending()
        if failover:
            crash_leader(world, first)
        assert (await second.lookup(ROOT_INO, b"a")).mtime >= last.mtime, "the time went back"


async def batches_in_reverse_order_around_a_failover():
    await batches_in_reverse_order(failover=True)


async def time_that_is_set_after_a_pending_create():
    async with sharing() as (_, a, _b, first, second):
        await creates(first, a)
        await second.setattr(a, mtime=7)
        await first.session.commit_pending()
        assert (await first.lookup(ROOT_INO, b"a")).mtime == 7


async def rmdir_over_a_pending_create():
    async with sharing() as (_, a, _b, first, second):
        await creates(first, a)
        assert not await succeeds(second.rmdir(ROOT_INO, b"a"), errno.ENOTEMPTY), "removed"


# ---------------------------------------------------------------------------- dead holders


async def holder_that_syncs_and_dies():
    async with sharing() as (world, a, b, holder, other):
        await sync_through_witnesses(holder, a)
        ino = await write_file(holder, a, b"mail", b"text")
        await holder.rename(a, b"mail", b, b"mail")
        await holder.session.sync()
        world.network.isolate("client0")
        with trio.fail_after(1):
            assert await creates(other, b, b"another name")
        with trio.fail_after(SESSION_TIMEOUT + 3):
            assert not await creates(other, b, b"mail")
        assert await read_file(other, ino) == b"text"
        await require_consistent(other)


async def holder_that_returns_after_its_revocation():
    async with sharing() as (world, a, _b, holder, other):
        for name in (b"free", b"taken"):
            await write_file(holder, a, name, b"stranded")
        world.network.isolate("client0")
        await write_file(other, a, b"taken", b"kept")
        world.network.heal()
        await trio.sleep(10)
        listed = await other.list(a)
        found = {name: await read_file(other, attr.ino) for name, _, attr in listed}
        assert found == {b"taken": b"kept"}
        assert holder.files.errors.report.summary().count("saved as /lost+found/") == 2
        await require_consistent(other)


async def successor_with_a_pending_create():
    async with sharing() as (world, a, _b, other, _):
        async with surviving(world, "mount") as (mount,):
            await share(mount.fs, a)
            assert await creates(mount.fs, a)
            mount.kill()
            await mount.start()
            won, _ = await together(creates(other, a), later(0.5, mount.restore()))
        assert not won, "two winners"
        await require_consistent(other)


async def successor_after_the_release_of_an_oplock():
    async with sharing() as (world, a, _b, other, _), surviving(world, "mount") as (mount,):
        await share(mount.fs, a)
        await sync_through_witnesses(mount.fs, a)
        await creates(mount.fs, a, b"removed")
        await other.unlink(a, b"removed")
        await creates(mount.fs, a, b"synced")
        await mount.fs.session.sync()
        await mount.fs.rename(a, b"synced", a, b"renamed")
        mount.kill()
        await mount.start()
        await mount.restore()
        assert [n for n, _, _ in await other.list(a) if not n.startswith(b"warm")] == [b"renamed"]
        await require_consistent(other)


STORIES = {
    "claims_forgotten": (pending_create_during_a_failover, "two winners"),
    "trusts_deposed": (grant_of_a_deposed_leader, "two winners"),
    "used_after_release": (create_long_after_its_lookup, "two winners"),
    "released_early": (slow_batch, "two winners"),
    "released_in_flight": (slow_grant, "two winners"),
    "released_in_commit": (slow_mkdir, "two winners"),
    "claims_never_expire": (paused_holder, "two winners"),
    "file_unflushed": (open_after_a_close, "stale"),
    "listing_unflushed": (listing_and_stat_of_the_directory, "stale"),
    "summed_twice": (replay_within_a_batch, "inconsistent"),
    "time_goes_back": (batches_in_reverse_order, "the time went back"),
    "directory_unprotected": (rmdir_over_a_pending_create, "removed"),
    "holds_and_waits": (crosswise_renames, "deadlock"),
    "redone_unclaimed": (successor_with_a_pending_create, "two winners"),
    "redone_without_sums": (successor_with_a_pending_create, "inconsistent"),
    "old_client_ignored": (client_of_release_0_3, "still shared"),
}
WITHOUT_MUTANT = (
    interrupted_mkdir,
    file_that_is_already_open,
    hard_link_below_a_read_lease,
    batches_in_reverse_order_around_a_failover,
    time_that_is_set_after_a_pending_create,
    holder_that_syncs_and_dies,
    holder_that_returns_after_its_revocation,
    successor_after_the_release_of_an_oplock,
)
