"""What a mount process does for the stack above its image, through `dfs.block.upkeep`.

A freeze always ends:

| What fails | Who thaws |
|---|---|
| The client that wants the snapshot | The child as usual, because no step waits for that client. |
| The leader or the network | The child, after `MAX_FREEZE` at the latest. |
| The mount process | The child, whose standard input ends. |
| The child | A second child. |
| Both | A child of the next mount process. |
| The supervisor too | The front end that removes the dead stack. |
"""

import contextlib
import logging
import socket
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from itertools import count
from pathlib import Path

import trio

from dfs.base.backoff import backoff
from dfs.block import lifetime
from dfs.block.holding import is_held
from dfs.block.stack import BlockStack, stack_over
from dfs.block.upkeep import UpkeepAction, upkeep_command
from dfs.client.filesystem import FileSystem
from dfs.errors import DfsError
from dfs.fuse.image.fullness import KeepReport, report_fullness
from dfs.mounts.upload_note import UploadNote, is_self_uploading
from dfs.system.vfs.mountinfo import has_source
from dfs.volume.items import QUOTA_KEY

log = logging.getLogger(__name__)

POLL = 0.5  # seconds between two looks at the stack
HOLDER_POLLS = 10  # of those for each look at the holder, which reads all locks of the machine
TRIM_DELAY = 60.0  # seconds; programs that recover from a crash come first
RETRY_PAUSE = (1.0, 60.0)  # seconds after a failed action: the first and the longest


class ImageDuties:
    """The background work of one image mount, whose FUSE file system has the number `device`."""

    def __init__(
        self, fs: FileSystem, mountpoint: str, device: str, keep_report: KeepReport
    ) -> None:
        self._fs = fs
        self._keep_report = keep_report
        self._point = Path(mountpoint)
        self._device = device
        self._size_changed = trio.Event()
        self._freeze_lock = trio.Lock()
        if not fs.read_only:
            fs.session.set_freezer(self._frozen)
            fs.session.set_upload_probe(is_self_uploading)
            fs.session.on_change(self._note_change)

    async def run(self, stop: Callable[[], Awaitable[None]], *, has_predecessor: bool) -> None:
        """Look after the stack, and call `stop` when it is gone."""
        async with trio.open_nursery() as nursery:
            if has_predecessor:
                nursery.start_soon(self._thaw_for_predecessor)
                self._size_changed.set()
            while lifetime.is_reserved(self._point):  # noqa: ASYNC110 - another process has the lock
                await trio.sleep(POLL)
            if stack := stack_over(self._device):
                if has_source(stack.raw_source):
                    nursery.start_soon(self._keep_held, stack)
                if not self._fs.read_only:
                    if has_predecessor:  # COMPAT(0.6): it has left the kernel's settings.
                        nursery.start_soon(self._perform, UpkeepAction.TUNE)
                    nursery.start_soon(self._follow_size)
                    nursery.start_soon(self._trim)
                    nursery.start_soon(self._show_progress, stack)
                    nursery.start_soon(report_fullness, stack, self._keep_report)
                await self._wait_until_unused(stack)
            nursery.cancel_scope.cancel()
        log.info("no loop device uses the image: unmounting")
        await stop()

    async def _keep_held(self, stack: BlockStack) -> None:
        """Restore what `dfs.block.holding` has set up for a raw device."""
        for poll in count():
            lacks_holder = not poll % HOLDER_POLLS and not is_held(stack)
            if (lacks_holder or stack.loop.setting("autoclear")) and has_source(stack.raw_source):
                await self._perform(UpkeepAction.HOLD)
            await trio.sleep(POLL)

    async def _wait_until_unused(self, stack: BlockStack) -> None:
        while stack.is_attached():
            if lifetime.awaits_release(stack):
                await self._perform(UpkeepAction.RELEASE)
            await trio.sleep(POLL)

    async def _show_progress(self, stack: BlockStack) -> None:
        """The kernel may have gigabytes to write, which takes long even if no upload is slow."""
        before = None
        with contextlib.closing(UploadNote()) as note:
            while stack.is_attached():
                finished = stack.loop.finished_writes()
                if before not in (None, finished):
                    note.renew()
                before = finished
                await trio.sleep(POLL)

    def _note_change(self, keys: Sequence[bytes] | None) -> None:
        if keys is None or QUOTA_KEY in keys:
            self._size_changed.set()

    async def _follow_size(self) -> None:
        while True:
            await self._size_changed.wait()
            self._size_changed = trio.Event()
            await self._perform(UpkeepAction.GROW)

    async def _trim(self) -> None:
        await trio.sleep(TRIM_DELAY)
        await self._perform(UpkeepAction.TRIM)

    async def _thaw_for_predecessor(self) -> None:
        async with self._freeze_lock:
            await self._perform(UpkeepAction.THAW)

    @contextlib.asynccontextmanager
    async def _frozen(self) -> AsyncIterator[None]:
        """Keep the file system frozen for the block. Raises `DfsError`."""
        async with self._freeze_lock:
            ours, theirs = socket.socketpair()
            with trio.socket.from_stdlib_socket(ours) as channel:
                with theirs:
                    child = await self._start(UpkeepAction.FREEZE, theirs.fileno())
                try:
                    # A child that finds no stack succeeds without a line.
                    if not await channel.recv(64) and await child.wait():
                        raise DfsError("the file system of the block volume could not be frozen")
                    yield
                finally:
                    channel.close()
                    if await child.wait():
                        await self._perform(UpkeepAction.THAW)

    async def _perform(self, action: UpkeepAction) -> None:
        """Repeat an action until it succeeds. A cancellation leaves the child to finish."""
        for attempt in count():
            try:
                child = await self._start(action, subprocess.DEVNULL)
                if not await child.wait():
                    return
            except DfsError as e:
                log.warning("%s", e)
            await trio.sleep(backoff(attempt, *RETRY_PAUSE))

    async def _start(self, action: UpkeepAction, channel: int) -> trio.Process:
        try:
            return await trio.lowlevel.open_process(
                upkeep_command(action, self._device, self._point),
                stdin=channel,
                stdout=channel,
                cwd="/",
                start_new_session=True,
            )
        except OSError as e:
            raise DfsError(f"no process could be started to {action} the block volume: {e}") from e
