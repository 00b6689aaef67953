"""One mount: checks, options, the kernel's knobs, the main loop, a clean end."""

import contextlib
import errno
import logging
import os
import signal
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from urllib.parse import quote

import trio

from dfs.base.formatting import printable
from dfs.base.idmap import IDENTITY, IdMap
from dfs.base.ids import ROOT_INO
from dfs.client.data.atimes import AccessTimes
from dfs.client.filesystem import Caller, FileSystem
from dfs.client.history.browsing import BrowsingFileSystem
from dfs.daemon.metrics import MetricsServer
from dfs.errors import ConfigError, DfsError, FsError, leaves
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.ids.grouped import GroupedOperations
from dfs.fuse.ids.mapped import MappedOperations
from dfs.fuse.ids.rooted import find_folder, rooted, rooted_invalidator
from dfs.fuse.ids.squashed import SquashedOperations
from dfs.fuse.kernel.transport import KernelTransport
from dfs.fuse.locking.barrier import LockBarrier
from dfs.fuse.locking.mount_locks import MountLocks
from dfs.fuse.metrics import measure
from dfs.fuse.mountpoint import lock_mountpoint
from dfs.fuse.processes.guard import guarded
from dfs.fuse.processes.prober import StatProber
from dfs.fuse.processes.visitor import run_visitor
from dfs.fuse.survive.recovery import MountRecovery
from dfs.fuse.transport import KERNEL, FuseTransport, default_transport
from dfs.fuse.writeback import write_back
from dfs.system.mountinfo import mounts_at
from dfs.system.python_gc import freeze_startup_objects
from dfs.system.systemd import STOPPING, notify

log = logging.getLogger(__name__)

READ_AHEAD_KB = 1024  # the kernel's default of 128 makes 128 KiB requests
MAX_BACKGROUND, CONGESTION = 64, 48
HAND_OVER = 2.0  # seconds for the answers to what the kernel hands over when all mounts flush
DIRTY_PERCENT = 10  # of memory that may wait in the writeback cache; the kernel's default here is 1
WARM_TIMEOUT = 0.2  # seconds that a mount is not ready yet because tree nodes are on their way
FLUSH_TIMEOUT = 60.0  # seconds that an unmount waits for dirty data
SOURCE = 1000  # characters of a folder's path that /proc/mounts shows
TIDY_TIMEOUT = 10.0  # seconds for what others tidy up as well, or may be lost


@dataclass(frozen=True, slots=True)
class MountOptions:
    """How to mount: `mountpoint` without symbolic links, `volume` a name for /proc/mounts."""

    mountpoint: str
    volume: str
    folder: bytes = b"/"  # of the volume, which is the mount's root
    read_only: bool = False
    exclusive: bool = False  # so is the session: the kernel keeps back what is written
    xattrs: bool = False
    acls: bool = False  # extended attributes too
    relatime: bool = False
    noexec: bool = False
    source: str = ""  # the name for /proc/mounts, if it is to be another one
    uids: IdMap = IDENTITY  # which users of the volume are others here
    gids: IdMap = IDENTITY
    group: int | None = None  # that all files are shown to have, with their owners' rights
    anonymous: Caller | None = None  # who root is taken for
    allow_other: bool = True  # only has an effect for root
    transport: str = field(default_factory=default_transport)  # one of `transport.NAMES`
    metrics: tuple[str, int] | None = None  # where to serve its numbers

    def fuse_options(self) -> set[str]:
        """Options for libfuse.  Never `max_read`: libfuse refuses it in this combination."""
        source = f"dfs:{self.volume}"
        if self.source:
            source = self.source
        elif self.folder != b"/":
            source += f":{quote(self.folder)}"[:SOURCE]
        options = {"default_permissions", f"fsname={source}", "subtype=dfs"}
        if not self.relatime:
            options.add("noatime")
        if self.noexec:
            options.add("noexec")
        if self.read_only:
            options.add("ro")
        if self.allow_other and os.geteuid() == 0:
            options.add("allow_other")
        return options


def check_system(device: str = "/dev/fuse") -> None:
    """Raise `ConfigError` when this machine cannot mount FUSE file systems."""
    if not Path(device).exists():
        raise ConfigError(
            f"{device} does not exist: load the kernel module (`modprobe fuse`), or give the"
            " container the device"
        )
    if not os.access(device, os.R_OK | os.W_OK):
        raise ConfigError(f"this user has no permission to open {device}")
    paths = os.environ.get("PATH", os.defpath).split(os.pathsep)
    if not any(os.access(Path(p, "fusermount3"), os.X_OK) for p in paths):
        raise ConfigError("fusermount3 is not installed; install the package fuse3")


def tune(real_mountpoint: str, *, writeback: bool = False) -> None:
    """Raise the kernel's read-ahead and background limits; needs root, does nothing without.

    `writeback`: its limit for dirty pages too.

    libfuse offers no option for either, but both may be set once the mount is there.  The argument
    must be resolved already: looking at the mount point now would wait for ourselves.
    """
    minors = [mount.device.split(":")[1] for mount in mounts_at(real_mountpoint)]
    if not minors:
        return
    wanted = [
        (f"/sys/class/bdi/0:{minors[-1]}/read_ahead_kb", READ_AHEAD_KB),
        (f"/sys/fs/fuse/connections/{minors[-1]}/max_background", MAX_BACKGROUND),
        (f"/sys/fs/fuse/connections/{minors[-1]}/congestion_threshold", CONGESTION),
    ]
    if writeback:
        wanted.append((f"/sys/class/bdi/0:{minors[-1]}/max_ratio", DIRTY_PERCENT))
    for path, value in wanted:
        try:
            Path(path).write_text(str(value))
        except OSError as e:
            log.debug("%s was not changed: %s", path, e)


def make_transport(name: str) -> FuseTransport:
    """A transport by its name; raises `ConfigError` if it needs what is not installed."""
    if name == KERNEL:
        return KernelTransport()
    try:
        from dfs.fuse.pyfuse.transport import LibfuseTransport
    except ImportError as e:
        raise ConfigError(
            f"--transport pyfuse3 needs pyfuse3 ({e}): `pip install 'dfs[mount]'` installs it,"
            " after `apt install python3-dev gcc pkg-config libfuse3-dev`"
        ) from e
    return LibfuseTransport()


def _handler_factory(options: MountOptions, root: int) -> Callable[..., Operations]:
    """Choose the class of the handlers, so that a mount pays only for the options that it uses."""
    maps = {"uids": options.uids, "gids": options.gids}
    if options.anonymous is not None:
        return partial(rooted(SquashedOperations, root), anonymous=options.anonymous, **maps)
    if options.group is not None:
        return partial(rooted(GroupedOperations, root), group=options.group, **maps)
    if options.uids or options.gids:
        return partial(rooted(MappedOperations, root), **maps)
    return rooted(Operations, root)


async def _find_root(fs: FileSystem, options: MountOptions) -> int:
    if options.folder == b"/":
        return ROOT_INO
    what = f"{options.volume}:{printable(os.fsdecode(options.folder))}"
    return await find_folder(fs, options.folder, what)


@contextlib.asynccontextmanager
async def mounted(
    fs: FileSystem, options: MountOptions, held: MountRecovery | None = None
) -> AsyncIterator[tuple[FuseTransport, KernelCache]]:
    """The file system in the kernel for the length of the block; `serve` must run inside.

    `held`: the mount outlives this process, and may have outlived others.
    """
    find = partial(_find_root, fs, options)
    root = await (find() if held is None else held.root(fs, find))
    transport = make_transport(options.transport) if held is None else held.transport
    invalidator = rooted_invalidator(transport, root)
    atimes = AccessTimes(fs.session) if options.relatime and not options.read_only else None
    squashed = options.anonymous is not None
    cache = KernelCache(
        fs,
        invalidator,
        root=root,
        open_inodes=None if held is None else held.handles,
        store=transport.store,
        # A successor would not know which names to expire, so `--survive` gives no long validity.
        can_expire=transport.can_expire if held is None else None,
        brief=squashed,  # the kernel shows its cache to root without asking
        hooks=None if held is None else held.hooks(),
    )
    prober = StatProber(options.mountpoint)
    locks = None
    if options.transport == KERNEL and not fs.session.exclusive:
        barrier = LockBarrier(fs, invalidator, cache.sizes, cache.inodes, prober)
        locks = MountLocks(fs, barrier) if held is None else held.locks(fs, barrier)
    operations = _handler_factory(options, root)(
        fs,
        cache,
        transport.forms,
        transport.hand_over_listener,
        locks=locks,
        xattrs=options.xattrs,
        acls=options.acls,
        atimes=atimes,
        # Root squashing awaits its permission checks first, so it would log the target too late.
        on_target=None if held is None or squashed else held.requests.note_inode,
    )
    if isinstance(fs, BrowsingFileSystem):
        fs.numbers.held = cache.inodes.__contains__
    try:
        if held is not None and held.device >= 0:
            where = held.adopt(operations, options.mountpoint)
        else:
            async with lock_mountpoint(options.mountpoint):  # nothing is mounted there yet
                transport.mount(operations, options.mountpoint, options.fuse_options())
                where = mounts_at(options.mountpoint)[-1].device
            if held is not None:
                held.mounted(where)
        if held is not None:
            await held.restore(fs, operations)
    except BaseException:
        invalidator.stop()
        raise
    invalidator.device = transport.device
    try:
        with guarded(where) if held is None else held.guarded(where):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cache.pins.run)
                nursery.start_soon(cache.lingering.run)
                nursery.start_soon(cache.validity.run)
                if atimes is not None:
                    nursery.start_soon(atimes.run)
                try:
                    yield transport, cache
                except BaseException as e:
                    if held is not None and not all(
                        isinstance(leaf, DfsError) for leaf in leaves(e)
                    ):
                        held.crashed()
                    raise
                nursery.cancel_scope.cancel()
        # Data comes after and is what an unmount must not lose: it keeps most of the time.
        with trio.move_on_after(TIDY_TIMEOUT) as limit:
            await cache.pins.unpin_all()
            await cache.lingering.release_all()
            if atimes is not None:
                try:
                    await atimes.commit()
                except DfsError as e:
                    log.warning("access times are not committed: %s", e)
        if limit.cancelled_caught:
            log.warning(
                "gave up releasing open inodes and committing access times after %g s", TIDY_TIMEOUT
            )
    finally:
        invalidator.stop()
        # It unmounts whatever stands there: another mount, after ours was detached while in use.
        there = mounts_at(options.mountpoint)
        transport.close(unmount=bool(there) and there[-1].device == where)
        prober.close()


async def serve(
    fs: FileSystem,
    options: MountOptions,
    ready: Callable[[], None],
    held: MountRecovery | None = None,
) -> None:
    """Mount, call `ready`, serve until SIGTERM, SIGINT or an unmount; then commit what is dirty.

    An exclusive mount also ends when its session is lost: the kernel holds what was written before,
    and would write it over what others did since.

    Raises `ConfigError` when it cannot mount, `FsError` when dirty data could not be committed.
    """
    # From before there is a mount until all is committed: else a signal may leave a dead one.
    expected = [signal.SIGTERM, signal.SIGINT, *([signal.SIGUSR1] if held is not None else [])]
    with trio.open_signal_receiver(*expected) as signals:
        async with mounted(fs, options, held) as (transport, cache), trio.open_nursery() as nursery:
            nursery.start_soon(_until_signal, signals, fs, options, transport, cache)
            fs.session.on_flush(partial(_hand_over, options.mountpoint, transport), first=True)
            nursery.start_soon(_when_served, fs, options, ready)
            if options.exclusive:
                nursery.start_soon(_until_lost, fs, transport)
            if options.metrics is not None:
                numbers = MetricsServer(partial(measure, fs, transport, cache), partial(_wrong, fs))
                await nursery.start(numbers.run, *options.metrics)
                log.info("metrics at http://%s/metrics", numbers.address)
            if held is not None:
                nursery.start_soon(held.exit_with_supervisor)
                held.serving()
            await transport.serve()
            nursery.cancel_scope.cancel()
        if options.exclusive and fs.session.over:
            raise FsError(_LOST, errno.EIO)
        with trio.move_on_after(FLUSH_TIMEOUT) as limit:
            await fs.shut_down()
        if limit.cancelled_caught:
            raise FsError("written data could not be committed before the unmount", errno.EIO)


def _wrong(fs: FileSystem) -> str:
    """What keeps the mount from its work, "" if nothing does."""
    return "" if fs.session.in_touch else "the volume's leader does not answer"


async def _hand_over(mountpoint: str, transport: FuseTransport) -> None:
    """Have the kernel hand over what it keeps, while programs go on: they may leave no pause."""

    async def wait() -> None:
        with trio.move_on_after(HAND_OVER):
            await transport.wait_idle()

    await write_back(mountpoint, wait)


_LOST = (
    "the exclusive session was lost, together with changes that were not yet on stable storage:"
    " mount again, and let the programs recover as after a crash"
)


async def _until_lost(fs: FileSystem, transport: FuseTransport) -> None:
    lost = trio.Event()
    fs.session.on_fenced(lambda _held, _inos: lost.set())
    if not fs.session.over:
        await lost.wait()
    log.error("unmounting: %s", _LOST)
    transport.stop()


async def _when_served(fs: FileSystem, options: MountOptions, ready: Callable[[], None]) -> None:
    """Wait until the kernel's first request was answered, then tune and say so.

    Earlier would be in vain: the answer to INIT, the very first request, resets the read-ahead.
    A moment is given to the warm-up, or whoever comes first would find it in the way.
    """
    # What it says is no matter: a volume without a quorum is mounted all the same.
    await run_visitor("stat", "--", options.mountpoint)
    tune(options.mountpoint, writeback=options.exclusive)
    with trio.move_on_after(WARM_TIMEOUT):
        await fs.session.wait_warm()
    freeze_startup_objects()
    ready()


async def _give_way(fs: FileSystem) -> None:
    """Let another process go on, perhaps of a newer version; what is left it finds on the slate."""
    log.info("handing the mount over to a new process")
    try:
        with trio.move_on_after(FLUSH_TIMEOUT):
            await fs.shut_down()
    except DfsError as e:
        log.warning("not everything is committed: %s", e)
    os.kill(os.getpid(), signal.SIGKILL)


async def _until_signal(
    signals: AsyncIterator[int],
    fs: FileSystem,
    options: MountOptions,
    transport: FuseTransport,
    cache: KernelCache,
) -> None:
    number = await anext(signals)
    if number == signal.SIGUSR1:
        await _give_way(fs)
    log.info("%s: unmounting", signal.Signals(number).name)
    notify(STOPPING)
    try:  # while the mount still serves: whatever is written from now on comes after
        with trio.move_on_after(FLUSH_TIMEOUT):
            if not options.read_only:
                await write_back(options.mountpoint, transport.wait_idle, cache.drop_open_pages)
            await fs.shut_down()
    except DfsError as e:
        log.warning("not everything is committed: %s", e)
    transport.stop()
