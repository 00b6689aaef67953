"""Another client renames a file between the two lookups of the kernel's rename(2)."""

import contextlib
import errno
from types import SimpleNamespace

import pytest
import trio

from dfs.fuse.binding import FUSEError
from dfs.fuse.cache import permission_checks
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CALLER = SimpleNamespace(pid=7, uid=0, gid=0, umask=0)
OLD, NEW = (1, b"job"), (1, b"taken")


class Kernel:
    """The requests that Linux sends outside a lease, and its single retry after ESTALE."""

    def __init__(self, operations, session):
        self.session = session
        self.operations = operations
        self.cached = set()  # names that are revalidated before they are looked up

    async def find(self, place):
        if place in self.cached:
            with contextlib.suppress(FUSEError):
                return (await self.operations.lookup(*place, CALLER)).st_ino
            self.cached.discard(place)
        try:
            return (await self.operations.lookup(*place, CALLER)).st_ino
        except FUSEError as e:
            if e.errno != errno.ENOENT:
                raise
            return 0

    async def stat(self, place):
        await self.operations.getattr(place[0], CALLER)
        return await self.find(place)

    async def rename(self, old, new, *races, flags=0):
        """Return the errno, or 0. Each attempt runs one of `races` between its lookups."""
        for race in [*races, None, None][:2]:
            try:
                await self.operations.getattr(old[0], CALLER)
                await self.operations.getattr(new[0], CALLER)
                if not (source := await self.find(old)):
                    return errno.ENOENT
                if race:
                    await race()
                    await self.session.refresh()
                if await self.find(new) != source:
                    await self.operations.rename(*old, *new, flags, CALLER)
            except FUSEError as e:
                if e.errno != errno.ESTALE:
                    return e.errno
            else:
                return 0
        return errno.ESTALE


@contextlib.asynccontextmanager
async def two_clients():
    leader = new_leader()
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        yield Kernel(handlers(fs, RecordingInvalidator()), fs.session), other


@pytest.mark.parametrize("cached", [False, True])
@pytest.mark.parametrize("across", [False, True])
@pytest.mark.parametrize("kind", ["file", "linked file", "directory", "symlink"])
async def test_a_rename_that_another_client_has_just_made_fails(kind, across, cached):
    async with two_clients() as (kernel, other):
        new = ((await other.mkdir(1, b"d", 0o755)).ino if across else 1), b"taken"
        if kind == "directory":
            await other.mkdir(*OLD, 0o755)
        elif kind == "symlink":
            await other.symlink(*OLD, b"target")
        else:
            ino = await write_file(other, *OLD, b"")
            if kind == "linked file":
                await other.link(ino, 1, b"third name")
        await kernel.stat((1, b"d"))
        if cached:
            kernel.cached.add(new)
        assert await kernel.rename(OLD, new, lambda: other.rename(*OLD, *new)) == errno.ENOENT
        assert await kernel.stat(new)


@pytest.mark.parametrize("cached", [False, True])
async def test_a_retry_that_loses_again_gets_no_second_estale(cached):
    async with two_clients() as (kernel, other):
        await write_file(other, *OLD, b"")

        async def take():
            await other.rename(*OLD, *NEW)
            if cached:
                kernel.cached.add(NEW)

        async def take_and_queue_another():
            await take()
            await write_file(other, *OLD, b"")

        assert await kernel.rename(OLD, NEW, take_and_queue_another, take) == errno.ENOENT


async def test_an_exchange_is_made_although_another_client_makes_it_during_each_attempt():
    async with two_clients() as (kernel, other):
        first = await write_file(other, *OLD, b"")
        await write_file(other, *NEW, b"")

        exchanges = []

        async def exchange():
            exchanges.append(await other.rename(*OLD, *NEW, 2))

        assert await kernel.rename(OLD, NEW, exchange, exchange, flags=2) == 0
        assert len(exchanges) == 2
        assert (await other.lookup(*NEW)).ino == first


async def test_a_rename_between_two_hard_links_succeeds_and_keeps_both():
    async with two_clients() as (kernel, other):
        ino = await write_file(other, *OLD, b"")
        await other.link(ino, *NEW)
        assert await kernel.rename(OLD, NEW) == 0
        assert await kernel.stat(OLD) == await kernel.stat(NEW) == ino


async def test_a_later_call_finds_the_file_under_its_new_name():
    async with two_clients() as (kernel, other):
        ino = await write_file(other, *OLD, b"")
        assert await kernel.stat(OLD) == ino
        await other.rename(*OLD, *NEW)
        assert await kernel.stat(NEW) == ino


@pytest.mark.parametrize(
    ("stack", "is_retried"),
    [
        (b"fuse_lookup filename_create", False),
        (b"fuse_lookup link_path_walk path_parentat filename_create", True),
        (b"fuse_lookup do_renameat2", True),
    ],
)
async def test_only_a_lookup_that_the_kernel_retries_gets_estale(monkeypatch, stack, is_retried):
    stacks = iter([b"", b"request_wait_answer " + stack])  # At first, the caller still runs.
    async with two_clients() as (kernel, other):
        ino = await write_file(other, *OLD, b"")
        await kernel.stat(OLD)
        await other.rename(*OLD, *NEW)
        await kernel.session.refresh()
        monkeypatch.setattr(permission_checks, "_stacks_are_readable", lambda: True)
        monkeypatch.setattr(permission_checks, "_read_stack", lambda _thread: next(stacks))
        if is_retried:
            with pytest.raises(FUSEError) as caught:
                await kernel.find(NEW)
            assert caught.value.errno == errno.ESTALE
        else:
            assert await kernel.find(NEW) == ino


async def test_a_rename_starts_again_if_its_old_name_was_cached_under_a_lease_that_has_ended():
    leader = new_leader()
    leader.delegates = True
    async with filesystem(leader, delegate=True) as fs:
        for name in (b"a", b"b", b"c", b"d", b"job"):
            await write_file(fs, 1, name, b"x")
        with trio.fail_after(5):
            while not fs.session.rights().writable:
                await fs.session.refresh()
        operations = handlers(fs, RecordingInvalidator())
        assert (await operations.lookup(*OLD, CALLER)).entry_timeout
        async with filesystem(leader, seed=1) as other:
            await other.rename(*OLD, *NEW)
            with pytest.raises(FUSEError) as caught:
                await operations.lookup(*NEW, CALLER)
            assert caught.value.errno == errno.ESTALE
            assert await Kernel(operations, fs.session).rename(OLD, NEW) == errno.ENOENT
