"""Mounts the in-memory cluster: `python fakemount.py MOUNTPOINT [FLAG...]`.

The process holds the fake cluster, the mounted client and a second client of the same volume. The
second client reads one command per line from standard input and prints one reply; see `obey`.

With the flag `few`, the inode table has a budget of a few hundred entries. With `deaf`, the kernel
lacks FUSE_NOTIFY_PRUNE. With `large`, directories count as large from 100 entries, and lookups are
counted. `quota` sets a quota of 1 MiB. `user=UID` mounts as that user. `holder=PID` treats that
process as the supervisor. `unwanted` requests a stop after mounting and before serving.
With `stalled`, writes outlast the wait for idleness, and with `hurried` also the whole unmount.
With `held`, the commit of a stopping mount waits for the command `resume`.
With `hard`, the mount waits out an outage. With `faulty`, the command `at NAME COMMAND` delays
another command until a LOOKUP of that name arrives. With `overtaken`, `at READ COMMAND` does the
same for the next READ, and an invalidation overtakes every READ. `unguarded` sends short replies
regardless of the kernel's size. The command `hold` waits for `resume`.

`no-xattrs`, `acls`, `no-acls`, `uids=FROM:TO`, `gids=FROM:TO`, `group=GID`, `squash` and
`folder=PATH` set mount options. The folder is created.

With `block-only`, the kernel sends neither SYNCFS nor DESTROY. With `no-loop`, there are no loop
devices. With `impatient`, a sync gives up soon. With `stepwise`, the command `pause` makes the next
sync wait for `resume` after its commit.

The command `kill PID` kills that process at its next request, after the mount has noticed the
request and before it reads it. `kill PID umount` also unmounts at that moment.
"""

import errno
import logging
import math
import os
import select
import signal
import subprocess
import sys
from functools import partial

import pyfuse3
import trio

from dfs.base.idmap import IdMap
from dfs.client.chunks.waiting import WaitingChunkStore
from dfs.client.data.writing.writeback import WriteBack
from dfs.client.filesystem import Caller, FileSystem
from dfs.client.paths import make_directories, read_path, resolve, write_path
from dfs.client.posix import acl
from dfs.client.registry import make_root
from dfs.client.session.rights import InodeRights
from dfs.client.session.session import Session
from dfs.errors import DfsError
from dfs.fuse import ending, mount, writeback
from dfs.fuse.barrier import waiting
from dfs.fuse.cache import coherence, eviction, invalidator
from dfs.fuse.cache.inodes import InodeTable
from dfs.fuse.handlers import listing, operations
from dfs.fuse.ids.squashed import SquashedOperations
from dfs.fuse.kernel.loop import RequestLoop
from dfs.fuse.kernel.requests import RequestDecoder
from dfs.fuse.kernel.transport import KernelTransport
from dfs.fuse.mount import MountOptions, serve
from dfs.fuse.pyfuse.transport import LibfuseTransport
from dfs.system import linux
from dfs.system.vfs import loop
from dfs.testing.client.fake_cluster import FakeLeader

VOLUME = b"v" * 16
FEW = 48 << 10  # bytes
tables = []
lookups = [0]
victims = []  # `kill` commands that wait for the next request
faults = {}  # name -> the command that waits for its LOOKUP


def few(prune, **more):
    """Create an inode table with a small budget, and keep it for later queries."""
    tables.append((InodeTable(FEW, prune, **more), prune.__self__))
    return tables[-1][0]


def counting(lookup):
    """LOOKUP, counted."""

    async def counted(self, *args):
        lookups[0] += 1
        return await lookup(self, *args)

    return counted


def faulty(lookup):
    """LOOKUP, after the command that waits for it.

    Linux 6.1 drops a name after nearly every error, but a recent kernel may do so only after a few,
    such as ENOTCONN. That error therefore stands for the others.
    """

    async def disturbed(self, parent, name, ctx):
        if fault := faults.pop(name, None):
            await fault()
        try:
            return await lookup(self, parent, name, ctx)
        except pyfuse3.FUSEError as e:
            if fault and e.errno != errno.ENOMEM:
                raise pyfuse3.FUSEError(errno.ENOTCONN) from None
            raise

    return disturbed


def overtaken(read):
    """READ, after the command that waits for it and after an invalidation."""

    async def late(self, handle, *args):
        if fault := faults.pop(b"READ", None):
            await fault()
            await self._fs.session.refresh()
        self.cache.invalidator.expire_attributes(self.cache.open_inodes.inode(handle))
        return await read(self, handle, *args)

    return late


def stalled(write):
    """WRITE, as with a full buffer during an outage."""

    async def late(self, *args, **more):
        args = [bytes(each) if isinstance(each, memoryview) else each for each in args]
        await trio.sleep(1)
        return await write(self, *args, **more)

    return late


def leased(session, *_inos):
    """`Session.rights`, as under a read lease."""
    until = session.cluster.clock.monotonic() + 10
    return InodeRights(
        fresh=True, current=True, protected_until=until, keeps_place=True, place_until=until
    )


resumed = trio.Event()


def held(shut_down):
    """The last commit, as during an outage."""

    async def late(self):
        await shut_down(self)
        if not resumed.is_set():
            print("committing", flush=True)
            await resumed.wait()

    return late


def deaf(_device, _inos):
    """Answer FUSE_NOTIFY_PRUNE as older kernels do."""
    raise OSError(errno.EINVAL, "Invalid argument")


def killing(mountpoint):
    """Make both transports run the commands in `victims` when a request arrives."""

    def killing(wait):
        async def waits(*args):
            there = await wait(*args)
            if victims:
                kill(mountpoint, *victims.pop())
            return there

        return waits

    pyfuse3._wait_fuse_readable = killing(pyfuse3._wait_fuse_readable)
    RequestLoop.wait_request = killing(RequestLoop.wait_request)


def kill(mountpoint, pid, *more):
    victim = linux.pidfd_open(int(pid))
    linux.pidfd_send_signal(victim, signal.SIGKILL)
    select.select([victim], [], [])  # nothing else of this process may run
    os.close(victim)
    if more:
        subprocess.run(["umount", "-c", mountpoint], check=True)


def mount_and_end(mount):
    def begin(*args):
        mount(*args)
        os.kill(os.getpid(), signal.SIGTERM)

    return begin


async def client(leader, nursery, seed, deadline=3.0, **options):
    cluster = leader.client(seed=seed, name=f"client{seed}")
    session = Session(cluster, VOLUME, name=f"c{seed}", deadline=deadline)
    await nursery.start(session.run)
    nursery.start_soon(session.keep_warm)
    await session.transact(lambda txn: make_root(txn, 1))
    chunks = leader.chunk_client()
    if session.hard:
        chunks = WaitingChunkStore(chunks, session.retrier)
    fs = FileSystem(session, chunks, **options)
    fs.rpc = cluster.rpc
    await nursery.start(fs.run)
    return fs


pauses = []


def stepwise(sync):
    async def sync_and_pause(fs):
        await sync(fs)
        if pauses == ["wanted"]:
            pauses[0] = "reached"
            await resumed.wait()

    return sync_and_pause


async def obey(line, leader, mounted, other):
    command, *args = line.split(" ")
    names = [a.encode() for a in args]
    if command == "write":
        await write_path(other, names[0], names[1])
    elif command == "append":
        attr = await resolve(other, names[0])
        handle = await other.open(attr.ino, writable=True)
        await other.write(handle, (await other.getattr(attr.ino)).size, names[1])
        await other.flush(handle)
        await other.release(handle)
    elif command == "cut":
        await other.setattr((await resolve(other, names[0])).ino, size=int(args[1]))
    elif command == "read":
        return (await read_path(other, names[0])).decode()
    elif command == "unlink":
        await other.unlink(1, names[0])
    elif command == "hear":
        await mounted.session.refresh()
    elif command == "flush":
        for step in mounted.session._state.hooks.flush_steps:
            await step()
    elif command == "sum":
        return str(sum(await read_path(other, names[0])))
    elif command == "rmdir":
        await other.rmdir(1, names[0])
    elif command == "rename":
        await other.rename(1, names[0], 1, names[1])
    elif command == "mkdir":
        await other.mkdir(1, names[0], 0o755)
    elif command == "owner":
        attr = await resolve(other, names[0])
        return f"{attr.uid}:{attr.gid}"
    elif command == "chmod":
        await other.setattr((await resolve(other, names[0])).ino, mode=int(args[1], 8))
    elif command == "chown":
        uid, gid = map(int, args[1].split(":"))
        await other.setattr((await resolve(other, names[0])).ino, uid=uid, gid=gid)
    elif command == "list":
        entries = acl.decode(await other.getxattr((await resolve(other, names[0])).ino, acl.ACCESS))
        return " ".join(f"{tag}:{permissions}:{who}" for tag, permissions, who in entries)
    elif command == "stat":
        return str((await resolve(other, names[0])).size)
    elif command == "break":
        leader.chunks.broken = True
    elif command == "hold":
        await resumed.wait()
    elif command == "durable":
        return str(not waiting.SyncBarrier(mounted).has_changes())
    elif command == "durable-close":
        return str(mounted.durable_close)
    elif command == "pause":
        pauses.append("wanted")
    elif command == "paused":
        return str(pauses == ["reached"])
    elif command == "resume":
        resumed.set()
    elif command == "repair":
        leader.chunks.broken = False
    elif command == "split":
        mounted.rpc.down = {1, 2, 3}
    elif command == "expire":  # a partition that outlasts the view
        mounted.rpc.down = {1, 2, 3}
        mounted.session._state.freshness.invalidate()
    elif command == "deny":  # as after a revoked grant, until `join`
        mounted.rpc.down = {1, 2, 3}
        mounted.session._state.freshness.deny("the grant was revoked")
    elif command == "at":
        faults[names[0]] = partial(obey, " ".join(args[1:]), leader, mounted, other)
    elif command == "armed":
        return str(len(faults))
    elif command == "join":
        mounted.rpc.down = set()
    elif command == "fence":
        leader.fence(VOLUME, mounted.session.sid)
    elif command == "fill":
        count = int(args[1])
        for first in range(0, count, 100):  # Each call's deadline includes those ahead of it.
            async with trio.open_nursery() as nursery:
                for n in range(first, min(first + 100, count)):
                    nursery.start_soon(other.mknod, 1, b"%s%d" % (names[0], n), 0o100640)
    elif command == "empty":
        for n in range(int(args[1])):
            await other.unlink(1, b"%s%d" % (names[0], n))
    elif command == "lookups":
        return str(lookups[0])
    elif command == "held":
        table, invalidator = tables[0]
        return f"{table.used} {table.budget} {invalidator.statistics()['pruned']}"
    elif command == "kill":
        victims.append(args)
    elif command == "boom":
        mounted.readlink = None  # a bug: calling it raises TypeError
    return "ok"


async def commands(leader, mounted, other):
    async for line in trio.lowlevel.FdStream(0):
        for text in line.decode().splitlines():
            try:
                answer = await obey(text, leader, mounted, other)
            except DfsError as e:
                answer = f"error {e.errno}"
            print(answer, flush=True)


async def main(mountpoint, *flags):
    leader = FakeLeader(latency=0.0002)
    params = {"salt": b"s" * 16, "class": "strict"}
    if "quota" in flags:
        params["quota_bytes"] = 1 << 20
    if "few" in flags:
        coherence.InodeTable = few
    if "deaf" in flags:
        invalidator.Invalidator.__init__.__kwdefaults__["prune"] = deaf
        eviction.INTERVAL = 1.0
    if "large" in flags:
        listing.LargeListings.__init__.__defaults__ = (100,)
        # Only a mount with a lease lists attributes, and the fake leader grants none beside `other`.
        Session.rights = leased
        operations.Operations.lookup = counting(operations.Operations.lookup)
    if "stalled" in flags:
        writeback.IDLE_TIMEOUT = ending.HAND_OVER = 0.1
        WriteBack.write = stalled(WriteBack.write)
        WriteBack.append = stalled(WriteBack.append)
        FileSystem.write_nowait = lambda *_, **__: False
    if "faulty" in flags:
        for kind in (operations.Operations, SquashedOperations):
            kind.lookup = faulty(kind.lookup)
    if "overtaken" in flags:
        operations.Operations.read = overtaken(operations.Operations.read)
    if "unguarded" in flags:
        coherence.ShortReads.opened = lambda *_: None
    if "held" in flags:
        FileSystem.shut_down = held(FileSystem.shut_down)
    if "block-only" in flags:
        RequestDecoder.syncfs = RequestDecoder.destroy = None
    if "no-loop" in flags:
        loop.CONTROL = "/absent/loop-control"
    if "impatient" in flags:
        waiting.TIMEOUT = waiting.SHORT_TIMEOUT = 0.3
    if "stepwise" in flags:
        FileSystem.sync = stepwise(FileSystem.sync)
    if "hurried" in flags:
        ending.FLUSH_TIMEOUT = 0.5
    if "unwanted" in flags:
        for kind in (KernelTransport, LibfuseTransport):
            kind.mount = mount_and_end(kind.mount)
    for flag in flags:
        if flag.startswith("holder="):
            mount.guarded = partial(mount.guarded, supervisor=int(flag[7:]))
    killing(mountpoint)
    leader.create(VOLUME, params)
    async with trio.open_nursery() as nursery:
        deadline = math.inf if "hard" in flags else 3.0
        mounted = await client(leader, nursery, 0, deadline, clear_privileges=False)
        other = await client(leader, nursery, 1)
        nursery.start_soon(commands, leader, mounted, other)
        wanted = dict.fromkeys({"acls"}.intersection(flags), True)
        wanted |= {flag[3:]: False for flag in flags if flag in ("no-xattrs", "no-acls")}
        for kind in ("uids", "gids"):
            wanted[kind] = IdMap.parse([f[5:] for f in flags if f.startswith(f"{kind}=")])
        for flag in flags:
            if flag.startswith("folder="):
                wanted["folder"] = flag[7:].encode()
                await make_directories(other, wanted["folder"])
                await mounted.session.refresh()
            elif flag.startswith("group="):
                wanted["group"] = int(flag[6:])
        if "squash" in flags:
            wanted["anonymous"] = Caller(65534, 65534)
        options = MountOptions(mountpoint, "fake", **wanted)
        await serve(mounted, options, lambda: print("ready", flush=True), then_exits=True)
        await other.session.refresh()
        if "stalled" in flags or "held" in flags:
            print(sum(await read_path(other, b"mapped")), "pages", flush=True)
        saved = (await other.statfs()).used
        print(f"saved {saved} open {len(mounted.handles)}", flush=True)
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    for flag in sys.argv[2:]:
        if flag.startswith("user="):  # after all imports, which may be readable only by root
            os.setgroups([])
            os.setresgid(*[int(flag[5:])] * 3)
            os.setresuid(*[int(flag[5:])] * 3)
    trio.run(main, *sys.argv[1:])
