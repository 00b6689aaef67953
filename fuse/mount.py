"""The life cycle of a mount: assembling its parts, mounting, and serving until it ends.

With `--survive`, a mount outlives the process that serves it. The next process, the *successor*,
adopts the open FUSE device through `recovery`, which is None for all other mounts. A mount is
*fenced* when it stops working because it has lost changes or locks to another client. A new mount
can replace a fenced one at the same mount point.
"""

import contextlib
import itertools
import logging
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from urllib.parse import quote

import trio

from dfs.base.formatting import printable
from dfs.base.idmap import IDENTITY, IdMap
from dfs.base.ids import ROOT_INO
from dfs.block.stack import barrier_size_limit_for
from dfs.client.diskcache.cache import DiskCache
from dfs.client.filesystem import Caller, FileSystem
from dfs.client.history.browsing import BrowsingFileSystem
from dfs.client.opening import is_clone
from dfs.daemon.metrics import MetricsPage, MetricsServer
from dfs.daemon.metrics_socket import offer_metrics
from dfs.errors import ConfigError, DfsError, leaves
from dfs.fuse import ending
from dfs.fuse.barrier.device import BarrierDevice
from dfs.fuse.barrier.waiting import SyncBarrier, nothing
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.cache.eviction import evict_by_remounting
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.closing.last_commit import LastCommitter
from dfs.fuse.closing.saving import ChangeSaver
from dfs.fuse.conflicts import ConflictReporter
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.ids.grouped import GroupedOperations
from dfs.fuse.ids.mapped import MappedOperations
from dfs.fuse.ids.rooted import find_folder, rooted, rooted_invalidator
from dfs.fuse.ids.squashed import SquashedOperations
from dfs.fuse.image.handlers import ImageOperations
from dfs.fuse.image.raw_cache import RawDeviceCache
from dfs.fuse.image.replay import ReplayOperations
from dfs.fuse.kernel.last_sweep import drop_last_pages
from dfs.fuse.kernel.mounting import unmount
from dfs.fuse.kernel.transport import KernelTransport
from dfs.fuse.locking.barrier import LockBarrier
from dfs.fuse.locking.claims import DatabaseClaims
from dfs.fuse.locking.mount_locks import MountLocks
from dfs.fuse.metrics import measure
from dfs.fuse.mount_barrier import inherited_device, open_device, serving_barrier
from dfs.fuse.mountpoint import mount_at
from dfs.fuse.processes.guard import abort_connection, guarded
from dfs.fuse.processes.prober import StatProber
from dfs.fuse.processes.visitor import run_visitor
from dfs.fuse.protocol import InitFeature
from dfs.fuse.survive.recovery import MountRecovery
from dfs.fuse.transport import KERNEL, FuseTransport, default_transport
from dfs.fuse.upload_waits import showing_uploads
from dfs.mounts.local_daemons import LocalDaemons
from dfs.system.extras import extra_advice
from dfs.system.linux import is_disconnected
from dfs.system.memory.python_gc import freeze_startup_objects
from dfs.system.vfs.mountinfo import fuse_connection, has_block_device, mounts, mounts_at
from dfs.system.vfs.namespace_pin import pin_mount_namespace
from dfs.volume.block import RAW, fs_type_of

log = logging.getLogger(__name__)

# This is also the size of the kernel's requests, which cost less if they are large. But the kernel
# asks for up to twice as much beyond a program's last read. A single read of more than 256 pages
# gets windows of 1 MiB instead, even with a lower value.
READ_AHEAD_KB = 768
MAX_BACKGROUND, CONGESTION = 64, 48  # numbers of background requests; see `tune`
DIRTY_PERCENT = 10  # of memory that may wait in the writeback cache; the kernel's default here is 1
WARM_TIMEOUT = 0.2  # seconds that readiness waits for the warm-up to fetch tree nodes
PORT_RETRY = 1.0  # seconds between the attempts of a successor to get the metrics port
SOURCE = 1000  # characters of a folder's path that /proc/mounts shows
TIDY_TIMEOUT = 10.0  # seconds for cleanup that is optional or that other clients also do


@dataclass(frozen=True, slots=True)
class MountOptions:
    """The settings of one mount, parsed from the options in `dfs.mounts.mount_options`."""

    mountpoint: str  # without symbolic links
    volume: str
    folder: bytes = b"/"  # the directory of the volume that becomes the mount's root
    read_only: bool = False
    exclusive: bool = False  # needs an exclusive session
    xattrs: bool | None = None  # see `serves_xattrs`
    acls: bool | None = None  # whether ACLs can be set; None leaves that to the volume's setting
    relatime: bool = True
    noexec: bool = False
    dev: bool = False
    suid: bool = False
    source: str = ""  # the name in /proc/mounts; the default is dfs:VOLUME
    uids: IdMap = IDENTITY  # translates between local IDs and the volume's IDs
    gids: IdMap = IDENTITY
    group: int | None = None  # shown for all files, with the permissions of their owners
    anonymous: Caller | None = None  # the user that root is squashed to
    allow_other: bool = True  # only has an effect for root
    transport: str = field(default_factory=default_transport)  # "kernel" or "pyfuse3"
    metrics: tuple[str, int] | None = None  # host and port of the metrics endpoint
    metrics_socket: str = ""  # the path at which the mount service collects the metrics
    image: bool = False  # whether this is the image mount of a block volume; see `dfs.block`
    device: bool = False  # whether the image becomes a raw device, even with a file system
    trust_page_cache: bool = False  # see `dfs.fuse.cache.pages.trusted_pages`

    def sets_acls(self, volume_params: Mapping[str, object]) -> bool:
        """Whether programs can set ACLs. The option `acls` overrides `xattrs` and the volume."""
        if self.acls is not None:
            return self.acls
        return self.xattrs is not False and self.group is None and volume_params.get("acls") is True

    def serves_xattrs(self, features: InitFeature) -> bool:
        """Whether a mount with these features of the kernel has extended attributes."""
        # COMPAT(0.3): its default was off, and its mounts do not ask for ACLs by default.
        return InitFeature.POSIX_ACL in features if self.xattrs is None else self.xattrs

    def fuse_options(self) -> set[str]:
        """Return the options for libfuse, which would refuse `max_read` in this combination."""
        source = f"dfs:{self.volume}"
        if self.source:
            source = self.source
        elif self.folder != b"/":
            source += f":{quote(self.folder)}"[:SOURCE]
        options = {"default_permissions", f"fsname={source}", "subtype=dfs"}
        if not self.relatime:
            options.add("noatime")
        options.update(name for name in ("noexec", "dev", "suid") if getattr(self, name))
        if self.read_only and not self.image:  # see `dfs.fuse.image.replay`
            options.add("ro")
        if self.allow_other and os.geteuid() == 0:
            options.add("allow_other")
        return options


def tune(real_mountpoint: str, *, writeback: bool = False) -> None:
    """Raise the kernel's limits for read-ahead, background requests and optionally dirty pages.

    These are not mount options, so they are set in sysfs afterwards, which needs root. The path
    must already be resolved, because accessing the mount point would wait for this process.
    """
    there = mounts_at(real_mountpoint)
    if not there:
        return
    device = there[-1].device
    backing = f"/sys/class/bdi/{device}{'-fuseblk' if has_block_device(device) else ''}"
    connection = f"/sys/fs/fuse/connections/{fuse_connection(device)}"
    wanted = [
        (f"{backing}/read_ahead_kb", READ_AHEAD_KB),
        (f"{connection}/max_background", MAX_BACKGROUND),
        (f"{connection}/congestion_threshold", CONGESTION),
    ]
    if writeback:
        wanted.append((f"{backing}/max_ratio", DIRTY_PERCENT))
    for path, value in wanted:
        try:
            Path(path).write_text(str(value))
        except OSError as e:
            log.debug("%s was not changed: %s", path, e)


def make_transport(name: str) -> FuseTransport:
    """Return the transport with this name. Raises `ConfigError` if its library is missing."""
    if name == KERNEL:
        return KernelTransport()
    try:
        from dfs.fuse.pyfuse.transport import LibfuseTransport
    except ImportError as e:
        raise ConfigError(
            f"--transport pyfuse3 needs pyfuse3 ({e}): {extra_advice('mount')}"
        ) from e
    return LibfuseTransport()


def _handler_factory(options: MountOptions, root: int) -> Callable[..., Operations]:
    """Choose the class of the handlers, so that a mount pays only for the options that it uses."""
    if options.image and options.exclusive:
        return ImageOperations
    if options.image and options.read_only:
        return partial(ReplayOperations, mountpoint=options.mountpoint)
    if options.anonymous is not None:
        return partial(
            rooted(SquashedOperations, root),
            anonymous=options.anonymous,
            uids=options.uids,
            gids=options.gids,
        )
    if options.group is not None:
        return partial(
            rooted(GroupedOperations, root),
            group=options.group,
            uids=options.uids,
            gids=options.gids,
        )
    if options.uids or options.gids:
        return partial(rooted(MappedOperations, root), uids=options.uids, gids=options.gids)
    return rooted(Operations, root)


async def _find_root(fs: FileSystem, options: MountOptions) -> int:
    if options.folder == b"/":
        return ROOT_INO
    what = f"{options.volume}:{printable(os.fsdecode(options.folder))}"
    return await find_folder(fs, options.folder, what)


def _drop_revoked_pages(cache: KernelCache) -> None:
    """Keep mappings from reading on. The inode table lacks files that an earlier process opened."""
    for ino in cache.open_inodes.all():
        cache.invalidator.queue_inode(ino)


@dataclass(frozen=True, slots=True)
class RunningMount:
    """What `mounted` has assembled."""

    transport: FuseTransport
    cache: KernelCache
    conflicts: ConflictReporter
    has_predecessor: bool  # It continues the mount of another process, or replaces a fenced one.
    device: str = ""  # major:minor, as in the mount table
    barrier_device: BarrierDevice | None = None

    def __iter__(self) -> Iterator[FuseTransport | KernelCache]:
        """COMPAT(0.4): `mounted` yielded this pair."""
        return iter((self.transport, self.cache))


@contextlib.asynccontextmanager
async def mounted(
    fs: FileSystem,
    options: MountOptions,
    recovery: MountRecovery | None = None,
    last_commit: Callable[[], Awaitable[object]] = nothing,
) -> AsyncIterator[RunningMount]:
    """Keep `fs` mounted for the duration of the block, which must run the transport's `serve`.

    With `recovery`, the mount outlives this process, and may be taken over from a previous one.
    umount(2) waits for `last_commit` if the mount has a sync barrier.
    """
    pin_mount_namespace()
    find = partial(_find_root, fs, options)
    root = await (find() if recovery is None else recovery.root(fs, find))
    transport = make_transport(options.transport) if recovery is None else recovery.transport
    invalidator = rooted_invalidator(transport, root)
    cache_prober = StatProber(options.mountpoint)
    cache = _make_cache(fs, options, recovery, root, transport, invalidator, cache_prober)
    lock_prober = StatProber(options.mountpoint)
    locks = _make_locks(fs, options, recovery, cache, lock_prober)
    raw_cache = RawDeviceCache() if _is_raw_device(fs, options) else None
    collect = transport.wait_page_writes if raw_cache is None else raw_cache.write_out

    def is_attached() -> bool:
        return any(mount.device == where for mount in mounts())

    barrier = SyncBarrier(fs, collect, is_attached, last_commit)
    device = await _barrier_device(fs, options, recovery)
    operations = _make_handlers(fs, options, recovery, root, transport, cache, locks, barrier)
    if device is not None:
        operations.idle_commits.disable()
    if isinstance(fs, BrowsingFileSystem):
        fs.numbers.held = cache.inodes.__contains__
        fs.mount_root = root
    try:
        attachment = await _attach(fs, options, recovery, transport, operations, device)
    except BaseException:
        invalidator.stop()
        if device is not None:
            device.close()
        raise
    where = attachment.device
    if raw_cache is not None:
        raw_cache.image_device = where
        if recovery is not None and attachment.adopted:
            device = inherited_device(recovery)
        else:  # The front end finds it by its mark, and puts the target on it.
            device = await open_device(recovery, barrier_size_limit_for(where))
    invalidator.device = transport.device
    operations.history_access.device = where
    conflicts = ConflictReporter(fs, options.mountpoint, where)
    if not options.exclusive:  # An exclusive mount ends instead.
        fs.crashes.listeners.append(partial(_drop_revoked_pages, cache))
    try:
        with guarded(where) if recovery is None else recovery.guarded(where):
            async with (
                _last_sweep(cache, transport, where),
                serving_barrier(barrier, device, recovery, options.mountpoint) as nursery,
            ):
                _start_tasks(nursery, fs, operations, options.mountpoint, where)
                if recovery is not None and not fs.session.exclusive:
                    nursery.start_soon(recovery.page_versions.run)
                try:
                    yield RunningMount(
                        transport, cache, conflicts, attachment.has_predecessor, where, device
                    )
                except BaseException as e:
                    if recovery is not None and not all(
                        isinstance(leaf, DfsError) for leaf in leaves(e)
                    ):
                        # This call kills the process, because unwinding would unmount.
                        recovery.crashed()
                    raise
                nursery.cancel_scope.cancel()
        await _tidy(fs, cache)
        invalidator.stop()
        if invalidator.is_running() and not is_disconnected(transport.device):
            abort_connection(where)  # The thread would keep the device open, and wait for ever.
    finally:
        invalidator.stop()
        _detach(transport, options.mountpoint, attachment)
        conflicts.close()
        lock_prober.close()
        cache_prober.close()


def _is_raw_device(fs: FileSystem, options: MountOptions) -> bool:
    """Whether programs write to the image directly. A file system in it sends its own flushes."""
    is_writable_image = options.image and not options.read_only
    return is_writable_image and (options.device or fs_type_of(fs.session.params) == RAW)


async def _barrier_device(
    fs: FileSystem, options: MountOptions, recovery: MountRecovery | None
) -> BarrierDevice | None:
    """Return the device that makes sync(2) wait. A mount without one makes `close` durable."""
    if fs.read_only or options.read_only or options.image:
        return None
    if recovery is not None and recovery.device >= 0:
        device = inherited_device(recovery)
    else:
        device = await open_device(recovery) if options.transport == KERNEL else None
    if device is not None:
        return device
    # COMPAT(0.7): its exclusive mounts have told the kernel to send no FLUSH, which is final.
    if recovery is None or recovery.continue_durable_close() or not fs.session.exclusive:
        log.info("the mount has no sync barrier, so close waits until a file is durable")
        fs.durable_close = True
    return None


@contextlib.asynccontextmanager
async def _last_sweep(
    cache: KernelCache, transport: FuseTransport, where: str
) -> AsyncIterator[None]:
    """Leave no trusted pages behind, however the block ends."""
    try:
        yield
    finally:
        if cache.trusted is not None:
            inos = cache.open_inodes.all()
            await drop_last_pages(transport.device, where, inos, cache.trusted.sweeps)


def _make_cache(
    fs: FileSystem,
    options: MountOptions,
    recovery: MountRecovery | None,
    root: int,
    transport: FuseTransport,
    invalidator: Invalidator,
    prober: StatProber,
) -> KernelCache:
    return KernelCache(
        fs,
        invalidator,
        root=root,
        open_inodes=None if recovery is None else recovery.handles,
        store=transport.store,
        can_expire=transport.can_expire,
        brief=options.anonymous is not None,  # The kernel shows its cache to root without asking.
        hooks=None if recovery is None else recovery.hooks(),
        prober=prober,
        trusts_pages=options.trust_page_cache,
        features=transport.agreed if isinstance(transport, KernelTransport) else None,
        relatime=options.relatime and not (options.read_only or options.image),
    )


def _make_locks(
    fs: FileSystem,
    options: MountOptions,
    recovery: MountRecovery | None,
    cache: KernelCache,
    prober: StatProber,
) -> MountLocks | None:
    """Return the locks that other mounts see, or None if the kernel keeps this mount's locks."""
    if options.transport != KERNEL or fs.session.exclusive:
        fs.session.lock_survey.gap = "its kernel keeps the locks: run `lslocks` on its host"
        return None
    barrier = LockBarrier(
        fs, cache.invalidator, cache.sizes, cache.inodes, prober, cache.short_reads.raising
    )
    return MountLocks(fs, barrier) if recovery is None else recovery.locks(fs, barrier)


def _make_handlers(
    fs: FileSystem,
    options: MountOptions,
    recovery: MountRecovery | None,
    root: int,
    transport: FuseTransport,
    cache: KernelCache,
    locks: MountLocks | None,
    barrier: SyncBarrier,
) -> Operations:
    # COMPAT(0.3): INIT is not repeated for an upgrade, so a mount keeps the features that it has.
    inherited = recovery and recovery.requests.agreement
    features = inherited.features if inherited else ~InitFeature(0)  # or else all features
    squashed = options.anonymous is not None
    misses_locks = (locks is None or fs.read_only) and not fs.session.locks.is_local
    return _handler_factory(options, root)(
        fs,
        cache,
        transport.forms,
        locks=locks,
        claims=DatabaseClaims(fs, cache) if misses_locks else None,
        xattrs=options.serves_xattrs(features),
        acls=options.sets_acls(fs.session.params) and InitFeature.POSIX_ACL in features,
        enforce_acls=InitFeature.POSIX_ACL in features,
        barrier=barrier,
        # Root squashing awaits its permission checks first, so it would log the target too late.
        on_target=None if recovery is None or squashed else recovery.requests.note_inode,
    )


@dataclass(frozen=True, slots=True)
class _Attachment:
    """How this process came to serve the mount point."""

    device: str  # the device number of the mount, as /proc/self/mountinfo shows it
    adopted: bool = False
    replaces_fenced: bool = False

    @property
    def has_predecessor(self) -> bool:
        return self.adopted or self.replaces_fenced


async def _attach(
    fs: FileSystem,
    options: MountOptions,
    recovery: MountRecovery | None,
    transport: FuseTransport,
    operations: Operations,
    device: BarrierDevice | None,
) -> _Attachment:
    """Mount, or adopt the mount of the previous process and restore its state."""
    if recovery is not None and recovery.device >= 0:  # -1 means that nothing is mounted yet.
        attachment = _Attachment(recovery.adopt(operations, options.mountpoint), adopted=True)
    else:
        words = options.fuse_options() | ({f"blkdev={device.number}"} if device else set())
        where, replaces_fenced = await mount_at(
            options.mountpoint, lambda directory: transport.mount(operations, directory, words)
        )
        attachment = _Attachment(where, replaces_fenced=replaces_fenced)
        if recovery is not None:
            recovery.mounted(where)
    if recovery is not None:
        await recovery.restore(fs, operations)
    return attachment


def _start_tasks(
    nursery: trio.Nursery,
    fs: FileSystem,
    operations: Operations,
    mountpoint: str,
    where: str,
) -> None:
    """Start the background tasks of the mount with the device number `where`."""
    cache = operations.cache
    if not fs.read_only and (fs.session.exclusive or fs.chunk_store.encrypts):
        nursery.start_soon(fs.files.cleaner.look_later)
        nursery.start_soon(fs.files.defragmenter.look_later, lambda: is_clone(fs.session))
    nursery.start_soon(operations.directory_locks.run, where)
    nursery.start_soon(operations.programs.run)
    nursery.start_soon(cache.pins.run)
    nursery.start_soon(cache.lingering.run)
    nursery.start_soon(cache.validity.run)
    nursery.start_soon(cache.grown.run)
    nursery.start_soon(cache.kept.run, StatProber(mountpoint), where)
    nursery.start_soon(cache.short_reads.run, StatProber(mountpoint), where)
    nursery.start_soon(cache.append_ends.run, StatProber(mountpoint), where)
    nursery.start_soon(cache.sizes.clock.run, cache.is_held_up)
    nursery.start_soon(operations.idle_commits.run)
    nursery.start_soon(evict_by_remounting, cache.inodes, cache.invalidator, mountpoint, where)
    if cache.trusted is not None:
        nursery.start_soon(cache.trusted.run)
    if isinstance(operations, ImageOperations):
        nursery.start_soon(operations.space.run)
        nursery.start_soon(operations.limit_refusals)
    if operations.killed_callers is not None:
        nursery.start_soon(operations.killed_callers.run)
    nursery.start_soon(cache.readers.run)


async def _tidy(fs: FileSystem, cache: KernelCache) -> None:
    """Release the open inodes, and commit the access times."""
    # Committing dirty data follows and matters more, so this cleanup has a short limit.
    with trio.move_on_after(TIDY_TIMEOUT) as limit:
        await cache.pins.unpin_all()
        await cache.lingering.release_all()
    if limit.cancelled_caught:
        log.warning("gave up releasing open inodes after %g s", TIDY_TIMEOUT)
    await fs.atimes.finish()


def _detach(transport: FuseTransport, mountpoint: str, attachment: _Attachment) -> None:
    """Close the device, and unmount if the mount is still at its path."""
    # Another mount may be at this path if ours was lazily detached; leave that one alone.
    mounts_at_path = mounts_at(mountpoint)
    attached = bool(mounts_at_path) and mounts_at_path[-1].device == attachment.device
    transport.close(unmount=attached and not attachment.replaces_fenced)
    if attached and attachment.replaces_fenced:
        unmount(mountpoint)  # The transport may know only a temporary directory.


async def _resume_metrics(server: MetricsServer, host: str, port: int) -> None:
    """Serve the metrics in a successor. A port that was taken meanwhile must not end the mount."""
    for attempt in itertools.count():
        try:
            await server.run(host, port)
        except ConfigError as e:
            if not attempt:
                log.warning("the mount continues, and waits for its metrics port: %s", e)
        await trio.sleep(PORT_RETRY)


async def _serve_metrics(
    fs: FileSystem,
    options: MountOptions,
    mount: RunningMount,
    fill: Callable[[MetricsPage], None],
    task_status: trio.TaskStatus[trio.CancelScope] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve the metrics until the scope that is passed to `started` is cancelled."""
    async with trio.open_nursery() as nursery:
        if path := options.metrics_socket:
            nursery.start_soon(offer_metrics, Path(path), fs.session.volume.hex(), fill)
        if options.metrics is not None:
            server = MetricsServer(fill, partial(_health_problem, fs))
            if mount.has_predecessor:
                nursery.start_soon(_resume_metrics, server, *options.metrics)
            else:
                await nursery.start(server.run, *options.metrics)
                log.info("metrics at http://%s/metrics", server.address)
        task_status.started(nursery.cancel_scope)


async def serve(
    fs: FileSystem,
    options: MountOptions,
    ready: Callable[[], None],
    recovery: MountRecovery | None = None,
    governor: Callable[[FuseTransport, KernelCache], Awaitable[None]] | None = None,
    disk_cache: DiskCache | None = None,
    on_unmounted: Callable[[], None] = lambda: None,
    *,
    saver: ChangeSaver | None = None,
    then_exits: bool = False,
) -> None:
    """Mount, call `ready`, and serve until a stop signal or an unmount; then commit dirty data.

    An exclusive mount also ends when it loses its session, because it does not invalidate the
    kernel's caches, and their pages would overwrite the later changes of other clients.

    `saver` gets the changes that the cluster does not take in time. The timeouts for the last
    writes pause while a local daemon of the cluster is starved.

    `governor` runs beside the mount and limits its memory. `on_unmounted` precedes the last commit.
    With `then_exits`, stop signals are ignored afterwards. Otherwise the caller's handlers return.

    Raises `ConfigError` if mounting fails, and `FsError` unless all changes are in the cluster.
    """
    # Catch signals from before mounting until the last commit, or one could leave a dead mount.
    expected = [signal.SIGTERM, signal.SIGINT, *([signal.SIGUSR1] if recovery is not None else [])]
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # a login session ends with this one
        expected.append(signal.SIGHUP)
    receiver = ending.last_signal_receiver if then_exits else trio.open_signal_receiver
    daemons = LocalDaemons(fs.session.cluster.get_map().cluster_id)
    with (
        receiver(*expected) as signals,
        showing_uploads(fs.files.uploads),
        contextlib.closing(LastCommitter(fs, daemons, saver)) as last_commit,
    ):
        async with (
            mounted(fs, options, recovery, last_commit.make) as mount,
            trio.open_nursery() as nursery,
        ):
            transport = mount.transport
            cache = mount.cache
            nursery.start_soon(
                ending.until_signal,
                signals,
                fs,
                options.mountpoint,
                transport,
                cache,
                daemons,
                options.image,
                None if recovery is None else recovery.log,
                saver is not None and saver.in_foreground and not options.image,
            )
            if options.image:
                _start_image_duties(nursery, fs, options, mount)
            else:
                collect = partial(ending.collect_dirty_pages, options.mountpoint, transport, cache)
                fs.session.on_flush(collect, first=True)
            start_governor = (
                None
                if governor is None
                else partial(nursery.start_soon, governor, transport, cache)
            )
            nursery.start_soon(_report_ready, fs, options, ready, start_governor)
            if options.exclusive:
                nursery.start_soon(ending.until_lost, fs, transport)
            fill_metrics = partial(measure, fs, transport, cache, disk_cache=disk_cache)
            # The mount that replaces a fenced one needs its port and its socket.
            metrics = trio.CancelScope()
            if (options.metrics or options.metrics_socket) and not mount.conflicts.is_replaced():
                metrics = await nursery.start(_serve_metrics, fs, options, mount, fill_metrics)
            nursery.start_soon(mount.conflicts.run, metrics.cancel)
            if recovery is not None:
                nursery.start_soon(recovery.exit_with_supervisor)
                recovery.serving()
            with trio.CancelScope() as serving:
                if fs.session.hard:
                    nursery.start_soon(ending.end_hard_mount, fs, transport, serving, daemons)
                await transport.serve()
            last_commit.begin()
            on_unmounted()
            nursery.cancel_scope.cancel()
        await last_commit.finish()


def _start_image_duties(
    nursery: trio.Nursery, fs: FileSystem, options: MountOptions, mount: RunningMount
) -> None:
    from dfs.fuse.image.duties import ImageDuties  # Other mounts need not load `dfs.block`.

    duties = ImageDuties(fs, options.mountpoint, mount.device, mount.conflicts.keep_report)
    run = partial(duties.run, has_predecessor=mount.has_predecessor)

    async def stop() -> None:
        if mount.barrier_device is not None:
            await mount.barrier_device.wait_idle()  # The unmount of the target may still wait.
        mount.transport.stop()

    nursery.start_soon(run, stop)


def _health_problem(fs: FileSystem) -> str:
    """Return the problem for the health endpoint, or "" if the mount is healthy."""
    if fs.session.fence_reason:  # The reason names files, and the endpoint has no authentication.
        return (
            "the mount is fenced, because it has lost changes or locks to another client: see its"
            " log, stop its programs, and mount the volume again"
        )
    return "" if fs.session.in_touch else "the volume's leader does not answer"


async def _report_ready(
    fs: FileSystem,
    options: MountOptions,
    ready: Callable[[], None],
    on_tuned: Callable[[], None] | None = None,
) -> None:
    """Wait for the first answered request, tune the kernel, and report readiness.

    Tuning earlier would have no effect, because the reply to INIT resets the read-ahead. The cache
    warm-up gets a short head start, so that it does not slow down the first program.
    """
    # The result is ignored: a volume without a quorum is mounted all the same.
    await run_visitor("stat", "--", options.mountpoint)
    tune(options.mountpoint, writeback=fs.kernel_times)
    if on_tuned is not None:
        on_tuned()
    with trio.move_on_after(WARM_TIMEOUT):
        await fs.session.wait_warm()
    freeze_startup_objects()
    ready()
