"""Makes it known that a mount has lost changes or locks to another client, or has died."""

import logging
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

import trio

from dfs.client.filesystem import FileSystem
from dfs.client.session.naming import make_session_name
from dfs.client.session.session import open_session
from dfs.disk.sharedfile import replace_file
from dfs.errors import DfsError, Forbidden, NotFound
from dfs.mounts import client_note
from dfs.mounts.conflict_sessions import ConflictReport
from dfs.mounts.fence_note import FenceNote
from dfs.mounts.mount_users import describe_process, pids
from dfs.mountservice.targets.dead_mounts import uses_dead_mount
from dfs.system.systemd import notify, status
from dfs.system.vfs import pathcheck
from dfs.system.vfs.mountinfo import mounts_at

log = logging.getLogger(__name__)

POLL = 0.25  # seconds between the checks whether a fenced mount has been replaced
RETRY = 5.0  # seconds between the attempts to open the session that reports a conflict
REOPENED_REPORT = 3600.0  # seconds for which a mount that continues reports its conflict
_in_thread = partial(trio.to_thread.run_sync, abandon_on_cancel=True)


def _add_device(file: Path, device: str) -> set[str]:
    """Add a mount's device number to a file, and return those of its predecessors."""
    earlier = {*file.read_text().split()} - {device} if pathcheck.exists(file) else set()
    replace_file(file, " ".join([*earlier, device]).encode(), secret=True)
    return earlier


class ConflictReporter:
    """Reports the conflicts of one mount to this machine's commands and to the cluster."""

    def __init__(self, fs: FileSystem, mountpoint: str, device: str) -> None:
        """A fence that this process has inherited is published at once, before any request."""
        self._fs = fs
        self._mountpoint = mountpoint
        self._device = device
        self._note = FenceNote(device)
        self._changed = trio.Event()
        self._on_change()
        fs.crashes.listeners.append(self._on_change)

    def _on_change(self) -> None:
        self._note.set(self._fs.session.fence_reason)
        if self._fs.crashes.message:
            notify(status(self._fs.crashes.message))
            self._changed.set()

    def close(self) -> None:
        """Stop publishing."""
        self._fs.crashes.listeners.remove(self._on_change)
        self._note.close()

    async def run(self, on_replaced: Callable[[], None]) -> None:
        """Report to the cluster until cancelled. `on_replaced` is for a fenced mount only."""
        async with trio.open_nursery() as nursery:
            if note := os.environ.get(client_note.VARIABLE):
                nursery.start_soon(self._report_stranded, Path(note).with_suffix(".devices"))
            await self._report_conflicts(on_replaced)
            nursery.cancel_scope.cancel()

    async def _report_stranded(self, file: Path) -> None:
        """Report the programs that still use a mount which systemd has replaced after a crash."""

        def first_stranded() -> int | None:
            return next((pid for pid in pids() if uses_dead_mount(pid, earlier)), None)

        try:
            earlier = await trio.to_thread.run_sync(_add_device, file, self._device)
        except OSError as e:
            log.warning("`dfs health` cannot report the users of a mount that has died: %s", e)
            return
        while earlier and (pid := await _in_thread(first_stranded)):
            what = f"{ConflictReport.FENCED.value}mount of process {describe_process(pid)}"
            name = make_session_name(what, self._fs.session.cluster.clock.time_ns())
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._keep_named_session, name)
                while await _in_thread(uses_dead_mount, pid, earlier):  # noqa: ASYNC110 - another process has the files
                    await trio.sleep(RETRY)
                nursery.cancel_scope.cancel()

    async def _report_conflicts(self, on_replaced: Callable[[], None]) -> None:
        while not self._fs.session.fence_reason:
            await self._changed.wait()
            self._changed = trio.Event()
            if not self._fs.session.fence_reason:
                with trio.move_on_after(REOPENED_REPORT):
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(self.keep_report, ConflictReport.REOPENED)
                        await self._changed.wait()
                        nursery.cancel_scope.cancel()
        async with trio.open_nursery() as nursery:
            if self._note.service_file is None:  # Otherwise the service reports, and for longer.
                nursery.start_soon(self.keep_report, ConflictReport.FENCED)
            while not self.is_replaced():  # noqa: ASYNC110 - another process replaces it
                await trio.sleep(POLL)
            on_replaced()
            nursery.cancel_scope.cancel()

    def is_replaced(self) -> bool:
        """Whether the mount is fenced, and is no longer at its mount point."""
        if not self._fs.session.fence_reason:
            return False
        return all(mount.device != self._device for mount in mounts_at(self._mountpoint))

    async def keep_report(self, report: ConflictReport) -> None:
        """Show a report in `dfs health` until cancelled."""
        await self._keep_named_session(report.session_name(self._fs.session.name))

    async def _keep_named_session(self, name: str) -> None:
        mount = self._fs.session
        while mount.eviction is None:
            try:
                async with open_session(mount.cluster, mount.volume, mode="ro", name=name) as idle:
                    idle.set_open_orphans_source(tuple)  # It keeps no deleted file alive.
                    idle.follow_on_demand(lambda: False)
                    await trio.sleep_forever()
            except (Forbidden, NotFound) as e:
                log.warning("`dfs health` cannot report the state of this mount: %s", e)
                return
            except DfsError as e:
                log.info("`dfs health` does not report the state of this mount yet: %s", e)
            await trio.sleep(RETRY)
