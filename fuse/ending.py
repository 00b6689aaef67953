"""The end of a mount: what stops it, and how the kernel's last writes reach it.

During an outage of the cluster, a *hard* mount waits, whereas a *soft* mount fails calls after a
deadline. An *exclusive* mount is the volume's only writer. `daemons` gives the cluster's processes
on this machine. A daemon is *starved* while it waits for a CPU or a busy disk, and that time does
not count towards the timeouts of an unmount (`dfs.system.progress`). Neither does the time in
which the last writes move over a slow link.
"""

import contextlib
import logging
import os
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from functools import partial
from math import inf

import trio

from dfs.base.disk_limits import LAST_WRITES_SHARE
from dfs.block.stack import stack_over
from dfs.client.chunks.store import using_reserve
from dfs.client.filesystem import FileSystem
from dfs.client.hard.outage_watch import KERNEL_HOLDS_WRITES
from dfs.client.hard.outages import DEADLINE
from dfs.errors import DfsError
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.closing.last_commit import eviction_of
from dfs.fuse.processes.visitor import run_visitor
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.fuse.transport import FuseTransport
from dfs.fuse.writeback import write_back
from dfs.mounts.local_waits import move_on_unless_starved
from dfs.mounts.mount_users import namespace_of
from dfs.mounts.stop_order import waits_for_containers
from dfs.mounts.upload_note import is_self_uploading
from dfs.mountservice.holders import containers_with, containers_with_stack
from dfs.system.linux import is_disconnected
from dfs.system.progress import Pids
from dfs.system.shutdown_phase import (
    POLL,
    ShutdownPhase,
    control_group,
    current_phase,
    must_outlive_programs,
)
from dfs.system.systemd import STOPPING, notify
from dfs.system.vfs.mountinfo import mounts_at

log = logging.getLogger(__name__)

HAND_OVER = 2.0  # seconds for the mount to become idle when all mounts are asked to flush
FLUSH_TIMEOUT = 60.0  # seconds that an unmount waits for dirty data
UNMOUNT_POLL = 1.0  # seconds between the checks whether a hard mount was unmounted
CONTAINER_POLL = 2.0  # seconds between the checks of a container, after SIGTERM


@contextlib.contextmanager
def last_signal_receiver(*numbers: int) -> Iterator[AsyncIterator[int]]:
    """Receive these signals, and ignore them afterwards, when the process is ending anyway.

    Stop signals often come in pairs, and trio passes unread ones on to the previous handler. The
    default handler would kill the process before it closes its session and reports lost writes.
    """
    early: list[int] = []  # signals that arrive before trio's receiver is open
    for number in numbers:
        signal.signal(number, lambda received, _frame: early.append(received))
    try:
        with trio.open_signal_receiver(*numbers) as signals:
            for received in early:
                signal.raise_signal(received)
            yield signals
    finally:
        for number in numbers:
            signal.signal(number, signal.SIG_IGN)


async def until_signal(
    signals: AsyncIterator[int],
    fs: FileSystem,
    mountpoint: str,
    transport: FuseTransport,
    cache: KernelCache,
    daemons: Pids,
    is_image: bool = False,
    handoff: HandoffLog | None = None,
    is_hurried: bool = False,
) -> None:
    """Wait for a signal, and then commit and stop the mount, or exit for an upgrade.

    If it `is_hurried`, it saves its changes after the first seconds of an outage.
    """
    group = control_group()  # a shutdown moves the process
    number = await anext(signals)
    if waits_for_containers(number):
        number = await _outlive_containers(signals, mountpoint, transport, cache)
    if number == signal.SIGUSR1:
        await _exit_for_upgrade(fs, handoff)
    if await trio.to_thread.run_sync(must_outlive_programs, group, abandon_on_cancel=True):
        log.info("the machine is shutting down: serving until its programs have stopped")
        while current_phase() in (ShutdownPhase.ARMED, ShutdownPhase.PROGRAMS):  # noqa: ASYNC110 - another process sets it
            await trio.sleep(POLL)
    log.info("%s: unmounting", signal.Signals(number).name)
    notify(STOPPING)
    if fs.session.fence_reason:  # It can commit nothing, and its path may lead to another mount.
        transport.stop()
        return
    fs.outages.collect_pages = cache.dirty_pages.collect_without_cluster
    fs.outages.is_hurried = is_hurried
    fs.outages.limit_waiting()
    if is_image:
        # This flushes the image too. Collecting its pages below would race with the end of the
        # loop device, which stops the mount, and the cancellation would be reported as a loss.
        await _stop_block_stack(fs, mountpoint, cache, daemons)
    # The mount must still be serving to receive the kernel's dirty pages.
    collect = partial(_collect_last_pages, fs, mountpoint, transport, cache)
    collected = False
    uploading = fs.files.uploads.is_progressing
    try:
        # Programs can prolong this commit for ever, and `finish` completes it in any case.
        with move_on_unless_starved(FLUSH_TIMEOUT, daemons, lambda: not collected and uploading()):
            if not (fs.read_only or is_image):
                await collect()
                collected = True
            await fs.shut_down()
    except DfsError as e:
        log.warning("not everything is committed: %s", e)
    # Programs have kept writing into the kernel's cache while the commit waited for the cluster.
    if collected and cache.possibly_dirty():
        with move_on_unless_starved(FLUSH_TIMEOUT, daemons, uploading):
            await collect()
    transport.stop()


async def _stop_block_stack(
    fs: FileSystem, mountpoint: str, cache: KernelCache, daemons: Pids
) -> None:
    """Write out the file system above an image mount, and report a loss if that fails."""
    for stack in filter(None, (stack_over(mount.device) for mount in mounts_at(mountpoint))):
        images = list(cache.open_inodes.all())
        why = f"no progress for {FLUSH_TIMEOUT:g} s"
        with (
            using_reserve(fs.chunk_store, LAST_WRITES_SHARE),
            move_on_unless_starved(FLUSH_TIMEOUT, daemons, is_self_uploading),
        ):
            why = await run_visitor(
                sys.executable, "-P", "-m", "dfs.block.stopping", stack.image_device
            )
        if why and not fs.read_only:
            fs.files.errors.report_losses(images, f"its file system was not written out: {why}")


async def _outlive_containers(
    signals: AsyncIterator[int], mountpoint: str, transport: FuseTransport, cache: KernelCache
) -> int:
    """Serve until no container has the mount, or another signal comes. Return the one to obey."""

    def containers() -> list[int]:
        for mount in mounts_at(mountpoint)[-1:]:
            if stack := stack_over(mount.device):
                return containers_with_stack(stack)
            return containers_with(mount.device, mountpoint)
        return []

    async def wait_for_containers() -> None:
        while processes := await trio.to_thread.run_sync(containers):
            while namespace_of(processes[0]):  # The search is too costly to repeat while it runs.
                if cache.possibly_dirty():  # SIGKILL may end the wait, and would lose these pages.
                    await collect_dirty_pages(mountpoint, transport, cache)
                await trio.sleep(CONTAINER_POLL)
        nursery.cancel_scope.cancel()

    log.info("SIGTERM: serving until no container has the mount")
    obeyed: int = signal.SIGTERM
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait_for_containers)
        while waits_for_containers(obeyed):
            obeyed = await anext(signals)
        nursery.cancel_scope.cancel()
    return obeyed


async def _exit_for_upgrade(fs: FileSystem, handoff: HandoffLog | None) -> None:
    """Commit and die for an upgrade; the next process finds the rest in the handoff log."""
    log.info("handing the mount over to a new process")
    try:
        with trio.move_on_after(FLUSH_TIMEOUT):
            await fs.shut_down()
    except DfsError as e:
        log.warning("not everything is committed: %s", e)
    if handoff is not None:
        handoff.leave_slabs()
        handoff.slabs.shrink(0)  # COMPAT(0.6): it would never free them.
    os.kill(os.getpid(), signal.SIGKILL)


async def until_lost(fs: FileSystem, transport: FuseTransport) -> None:
    """Stop an exclusive mount when its session has ended for good."""
    lost = trio.Event()

    def note_loss(_discard: bool, _inos: set[int]) -> None:
        if fs.session.has_ended:
            lost.set()

    fs.session.on_fenced(note_loss)
    if not fs.session.has_ended:
        await lost.wait()
    if not fs.session.gave_up:
        log.error("unmounting: %s", eviction_of(fs.session))
    transport.stop()


async def end_hard_mount(
    fs: FileSystem, transport: FuseTransport, serving: trio.CancelScope, daemons: Pids
) -> None:
    """Limit the waits after an unmount, because the transport serves until its handlers return."""
    while not (is_disconnected(transport.device) or fs.session.gave_up):  # noqa: ASYNC110 - the transport waits on the device
        await trio.sleep(UNMOUNT_POLL)
    fs.outages.limit_waiting()
    # Reads of `.snapshots` wait in sessions of their own, which do not give up.
    if not fs.session.gave_up:
        with move_on_unless_starved(DEADLINE, daemons):
            await trio.sleep_forever()
    serving.relative_deadline = UNMOUNT_POLL


async def collect_dirty_pages(
    mountpoint: str, transport: FuseTransport, cache: KernelCache
) -> None:
    """Collect the pages that are dirty now, even if programs keep the mount from becoming idle."""
    limit = trio.move_on_after(HAND_OVER)

    async def wait() -> None:
        with limit:
            await transport.wait_idle()

    has_pages = bool(cache.possibly_dirty())
    if not await write_back(mountpoint, wait, has_pages=has_pages) or limit.cancelled_caught:
        for ino in cache.possibly_dirty():  # This is the last resort, as it drops clean pages too.
            await cache.invalidator.wait_inode(ino, inf)


async def _collect_last_pages(
    fs: FileSystem, mountpoint: str, transport: FuseTransport, cache: KernelCache
) -> None:
    """Collect all of the kernel's dirty pages, and report their loss if the caller gives up."""
    try:
        while not await write_back(
            mountpoint,
            transport.wait_idle,
            cache.drop_open_pages,
            has_pages=bool(cache.possibly_dirty()),
        ):
            if not cache.possibly_dirty():
                break
    except trio.Cancelled:
        if not is_disconnected(transport.device):  # An unmount has written them.
            fs.files.errors.report_losses(cache.possibly_dirty(), KERNEL_HOLDS_WRITES)
        raise
